//! Service levels, their attachments to roles, and the rules by which they are merged.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use helenus_platform::cpu_shares::{LEVELS_MAX, LevelId, SHARES_MAX};
use helenus_platform::encoding;
use helenus_request::service_level::{EffectiveLevel, WorkloadType};
use minicbor::{Decode, Encode};

use crate::role::{TEXT_BYTES_MAX, check_length};
use crate::{ROLE_NAME_BYTES_MAX, RoleChange, RoleError};

/// The name of the level of clients that have no other.
pub const DEFAULT_LEVEL_NAME: &str = "default";

/// The definition of a service level.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ServiceLevel {
    /// The case-sensitive name.
    #[cbor(n(0), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
    pub name: String,
    /// The number of its [`LevelId`], which is reused after the level is dropped.
    #[n(1)]
    pub id: u8,
    /// `shares`, from 1 to 1,000.
    #[n(2)]
    pub shares: u16,
    /// `timeout`, in milliseconds.
    #[n(3)]
    pub timeout_millis: Option<u64>,
    /// `workload_type`
    #[cbor(n(4), decode_with = "encoding::strict")]
    pub workload_type: Option<WorkloadType>,
}

/// The level from which a role takes each option.
#[derive(Clone, Copy, Debug)]
pub struct LevelSources<'a> {
    /// The one with the shortest timeout.
    pub timeout: &'a ServiceLevel,
    /// A batch level if there is one, or else an interactive one.
    pub workload_type: &'a ServiceLevel,
    /// The one with the fewest shares.
    pub shares: &'a ServiceLevel,
}

impl LevelSources<'_> {
    /// Returns the values of the options.
    pub fn effective(self) -> EffectiveLevel {
        EffectiveLevel {
            id: LevelId(self.shares.id),
            timeout: self.timeout.timeout_millis.map(Duration::from_millis),
            workload_type: self.workload_type.workload_type,
        }
    }
}

/// All service levels and their attachments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceLevels {
    by_name: BTreeMap<String, ServiceLevel>,
    /// The name of the level that is attached to each role.
    attachments: BTreeMap<String, String>,
}

impl ServiceLevels {
    /// Looks up a level by name.
    pub fn get(&self, name: &str) -> Option<&ServiceLevel> {
        self.by_name.get(name)
    }

    /// Iterates over the levels, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = &ServiceLevel> {
        self.by_name.values()
    }

    /// Returns the level that is attached directly to `role`.
    pub fn attached_to(&self, role: &str) -> Option<&ServiceLevel> {
        self.get(self.attachments.get(role)?)
    }

    /// Iterates over the ids for new levels. Applying a change fails once they exceed the limit.
    pub fn unused_ids(&self) -> impl Iterator<Item = u8> {
        (1..=u8::MAX).filter(|id| self.iter().all(|level| level.id != *id))
    }

    /// Returns the shares of each level.
    pub fn shares(&self) -> Vec<(LevelId, u16)> {
        self.iter().map(|level| (LevelId(level.id), level.shares)).collect()
    }

    /// Merges the levels of `roles`, if they have any. The first one wins a tie.
    pub(crate) fn merge<'a>(
        &self,
        roles: impl Iterator<Item = &'a str>,
    ) -> Option<LevelSources<'_>> {
        let attached: Vec<_> = roles.filter_map(|role| self.attached_to(role)).collect();
        let levels = || attached.iter().copied();
        Some(LevelSources {
            timeout: levels().min_by_key(|level| level.timeout_millis.unwrap_or(u64::MAX))?,
            workload_type: levels().min_by_key(|level| Reverse(level.workload_type))?,
            shares: levels().min_by_key(|level| level.shares)?,
        })
    }

    pub(crate) fn as_changes(&self) -> impl Iterator<Item = RoleChange> {
        let levels = self.iter().map(|level| RoleChange::PutServiceLevel { level: level.clone() });
        levels.chain(self.attachments.iter().map(|(role, level)| RoleChange::SetServiceLevel {
            role: role.clone(),
            level: Some(level.clone()),
        }))
    }

    pub(crate) fn put(&mut self, level: &ServiceLevel) -> Result<(), RoleError> {
        check_length("the service level name", &level.name, ROLE_NAME_BYTES_MAX)?;
        if usize::from(level.id) >= LEVELS_MAX {
            return Err(RoleError::TooManyServiceLevels);
        }
        let conflicts = |other: &ServiceLevel| (other.id == level.id) != (other.name == level.name);
        if level.id == 0 || self.iter().any(conflicts) || !(1..=SHARES_MAX).contains(&level.shares)
        {
            return Err(RoleError::InvalidServiceLevel(level.name.clone()));
        }
        self.by_name.insert(level.name.clone(), level.clone());
        Ok(())
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.by_name.remove(name);
        self.attachments.retain(|_, level| level != name);
    }

    pub(crate) fn attach(&mut self, role: &str, level: &str) -> Result<(), RoleError> {
        if self.get(level).is_none() {
            return Err(RoleError::UnknownServiceLevel(level.to_owned()));
        }
        self.attachments.insert(role.to_owned(), level.to_owned());
        Ok(())
    }

    pub(crate) fn detach(&mut self, role: &str) {
        self.attachments.remove(role);
    }
}
