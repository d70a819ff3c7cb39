//! Native protocol versions, and the error message that drivers use for version negotiation.

use std::fmt;

/// A supported native protocol version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum ProtocolVersion {
    /// Version 3: Cassandra 2.1.
    V3 = 3,
    /// Version 4: Cassandra 2.2.
    V4 = 4,
    /// Version 5: Cassandra 4.0; checksummed segments around the frames.
    V5 = 5,
}

impl ProtocolVersion {
    /// All versions, oldest first.
    pub const ALL: [ProtocolVersion; 3] =
        [ProtocolVersion::V3, ProtocolVersion::V4, ProtocolVersion::V5];
    /// The newest version.
    pub const LATEST: ProtocolVersion = ProtocolVersion::V5;

    /// Returns the version with this number, if supported.
    pub fn from_number(number: u8) -> Option<Self> {
        ProtocolVersion::ALL.into_iter().find(|version| version.number() == number)
    }

    /// Returns the version number: the low seven bits of a frame's first byte.
    pub fn number(self) -> u8 {
        self as u8
    }

    /// Returns whether frames are wrapped in checksummed segments after STARTUP.
    pub fn has_segments(self) -> bool {
        self >= ProtocolVersion::V5
    }
}

/// Formats the version as listed in SUPPORTED: `4/v4`.
impl fmt::Display for ProtocolVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{0}/v{0}", self.number())
    }
}

/// Returns Cassandra's message for an unsupported version. Drivers match on its text.
pub fn unsupported_version_message(number: u8) -> String {
    let supported = ProtocolVersion::ALL.map(|version| version.to_string()).join(", ");
    format!(
        "Invalid or unsupported protocol version ({number}); supported versions are ({supported})"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_version_message_matches_cassandra() {
        assert_eq!(
            unsupported_version_message(66),
            "Invalid or unsupported protocol version (66); \
             supported versions are (3/v3, 4/v4, 5/v5)"
        );
    }
}
