//! The requirement that a feature level places on a binary.
//!
//! A binary cannot know the releases that follow it. The cluster state, the data directory and each
//! backup therefore record the level together with the first release that supports it.

use helenus_platform::encoding;
use minicbor::{Decode, Encode};

use crate::change::Change;

/// The first release that supports each feature level. No release was at level 1.
const FIRST_RELEASES: &[(u32, &str)] = &[(2, "0.9.0"), (3, "0.10.0"), (4, "0.11.0"), (5, "0.12.0")];
/// Maximum length of a release's version.
pub(crate) const RELEASE_BYTES_MAX: usize = 64;

/// A feature level that a binary must support.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RequiredLevel {
    /// The feature level.
    #[n(0)]
    pub level: u32,
    /// The version of the first release that supports it.
    #[cbor(n(1), decode_with = "encoding::bounded::<RELEASE_BYTES_MAX, _>")]
    pub release: Option<String>,
}

impl RequiredLevel {
    /// Returns the requirement of a level that this build supports.
    pub fn new(level: u32) -> RequiredLevel {
        let first = FIRST_RELEASES.iter().find(|(first_level, _)| *first_level == level);
        RequiredLevel { level, release: first.map(|(_, release)| (*release).to_owned()) }
    }

    /// Checks a binary whose highest level is `supported`.
    ///
    /// # Errors
    ///
    /// Fails if that is too low.
    pub fn check(&self, supported: u32) -> Result<(), UnsupportedLevel> {
        if self.level > supported {
            return Err(UnsupportedLevel { required: self.clone(), supported });
        }
        Ok(())
    }
}

impl From<RequiredLevel> for Change {
    fn from(required: RequiredLevel) -> Change {
        Change::FeatureLevel(required.level, required.release)
    }
}

/// A binary is too old for a cluster, a data directory or a backup. The message follows its name.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, thiserror::Error)]
#[error(
    "is at feature level {}, but this binary supports only level {supported}: use {}",
    .required.level,
    describe_release(.required.release.as_deref())
)]
pub struct UnsupportedLevel {
    /// The level that is needed.
    #[n(0)]
    pub required: RequiredLevel,
    /// The highest level of the binary.
    #[n(1)]
    pub supported: u32,
}

/// Names the releases that support a level, given the first of them.
pub fn describe_release(release: Option<&str>) -> String {
    match release {
        Some(release) => format!("Helenus {release} or later"),
        None => "a newer release".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::FEATURE_LEVEL;

    #[test]
    fn newest_level_names_its_release() {
        assert!(RequiredLevel::new(FEATURE_LEVEL).release.is_some(), "add it to FIRST_RELEASES");
    }
}
