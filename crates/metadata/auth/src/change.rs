//! Changes to roles and their encoding in the metadata log, which `docs/format/metadata-log.md`
//! specifies.
#![cfg_attr(not(test), deny(clippy::indexing_slicing))]

use std::collections::BTreeSet;
use std::fmt;

use helenus_platform::encoding::{self as encoding, EncodeResult};
use helenus_request::identity::RoleId;
use minicbor::decode::Error;
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder};

use crate::role::TEXT_BYTES_MAX;
use crate::{PermissionSet, Resource, ServiceLevel};

/// The attributes of a role that `CREATE ROLE` and `ALTER ROLE` set. `Debug` omits the hash.
#[derive(Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct RoleOptions {
    /// `SUPERUSER`, of the role itself. See
    /// [`Privileges::is_superuser`](crate::Privileges::is_superuser).
    #[n(0)]
    pub superuser: bool,
    /// `LOGIN`
    #[n(1)]
    pub login: bool,
    /// The bcrypt hash of the password.
    #[cbor(n(2), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
    pub password_hash: Option<String>,
    /// `ACCESS TO DATACENTERS`, or `None` for all.
    #[cbor(n(3), decode_with = "encoding::bounded_text::<TEXT_BYTES_MAX, _>")]
    pub datacenters: Option<BTreeSet<String>>,
}

impl fmt::Debug for RoleOptions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        (formatter.debug_struct("RoleOptions").field("superuser", &self.superuser))
            .field("login", &self.login)
            .field("has_password", &self.password_hash.is_some())
            .field("datacenters", &self.datacenters)
            .finish()
    }
}

/// A change to the roles. `Display` describes it in one line, without the password hash.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RoleChange {
    /// Creates a role or replaces its options.
    #[n(0)]
    Put {
        /// The id of the existing role, or [`Roles::next_id`](crate::Roles::next_id).
        #[n(0)]
        id: RoleId,
        /// The role name.
        #[cbor(n(1), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        name: String,
        /// The complete options.
        #[n(2)]
        options: RoleOptions,
    },
    /// Drops a role with its memberships, its identities and all permissions on it.
    #[n(1)]
    Drop {
        /// The role name.
        #[cbor(n(0), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        name: String,
    },
    /// Grants a role to another role, or revokes it.
    #[n(2)]
    SetMembership {
        /// The role that is granted or revoked.
        #[cbor(n(0), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        role: String,
        /// The role that receives or loses it.
        #[cbor(n(1), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        member: String,
        /// Whether this is a grant.
        #[n(2)]
        is_member: bool,
    },
    /// Replaces the permissions of a role on one resource.
    #[n(3)]
    SetPermissions {
        /// The role name.
        #[cbor(n(0), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        role: String,
        /// The resource.
        #[n(1)]
        resource: Resource,
        /// The complete set, which may be empty.
        #[n(2)]
        permissions: PermissionSet,
    },
    /// Maps a certificate identity to a role, or removes the mapping.
    #[n(4)]
    SetIdentity {
        /// The URI in the certificate's subject alternative name.
        #[cbor(n(0), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        identity: String,
        /// The role name.
        #[cbor(n(1), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        role: Option<String>,
    },
    /// Marks ids as used, so that a snapshot does not free those of dropped roles.
    #[n(5)]
    ReserveIds {
        /// The highest used id.
        #[n(0)]
        last: RoleId,
    },
    /// Creates or replaces a service level.
    #[n(6)]
    PutServiceLevel {
        /// The complete definition.
        #[n(0)]
        level: ServiceLevel,
    },
    /// Drops a service level with its attachments.
    #[n(7)]
    DropServiceLevel {
        /// The name of the level.
        #[cbor(n(0), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        name: String,
    },
    /// Attaches a service level to a role in place of any other, or detaches it.
    #[n(8)]
    SetServiceLevel {
        /// The role name.
        #[cbor(n(0), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        role: String,
        /// The name of the level.
        #[cbor(n(1), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        level: Option<String>,
    },
}

impl RoleChange {
    /// Plans the grant of all applicable permissions on a new resource to the role that created it.
    pub fn grant_to_creator(role: &str, resource: Resource) -> RoleChange {
        let permissions = resource.applicable_permissions();
        RoleChange::SetPermissions { role: role.to_owned(), resource, permissions }
    }
}

impl fmt::Display for RoleChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RoleChange::Put { id, name, options } => {
                write!(f, "role {name} (id {}) {options:?}", id.0)
            }
            RoleChange::Drop { name } => write!(f, "drop role {name}"),
            RoleChange::SetMembership { role, member, is_member } => {
                if *is_member {
                    write!(f, "grant role {role} to {member}")
                } else {
                    write!(f, "revoke role {role} from {member}")
                }
            }
            RoleChange::SetPermissions { role, resource, permissions } => {
                write!(f, "permissions of {role} on {resource}: {permissions:?}")
            }
            RoleChange::SetIdentity { identity, role } => match role {
                Some(role) => write!(f, "add identity {identity} to role {role}"),
                None => write!(f, "drop identity {identity}"),
            },
            RoleChange::ReserveIds { last } => write!(f, "role ids used up to {}", last.0),
            RoleChange::PutServiceLevel { level } => write!(f, "{level:?}"),
            RoleChange::DropServiceLevel { name } => write!(f, "drop service level {name}"),
            RoleChange::SetServiceLevel { role, level } => match level {
                Some(level) => write!(f, "attach service level {level} to {role}"),
                None => write!(f, "detach service level from {role}"),
            },
        }
    }
}

impl<C> Encode<C> for Resource {
    fn encode<W: Write>(&self, encoder: &mut Encoder<W>, _: &mut C) -> EncodeResult<W> {
        encoder.str(&self.name())?.ok()
    }
}

impl<C> Decode<'_, C> for Resource {
    fn decode(decoder: &mut Decoder<'_>, _: &mut C) -> Result<Self, Error> {
        encoding::check_length(decoder, TEXT_BYTES_MAX)?;
        Resource::from_name(decoder.str()?).ok_or_else(|| Error::message("unknown resource"))
    }
}

impl<C> Encode<C> for PermissionSet {
    fn encode<W: Write>(&self, encoder: &mut Encoder<W>, _: &mut C) -> EncodeResult<W> {
        encoder.u16(self.bits())?.ok()
    }
}

impl<C> Decode<'_, C> for PermissionSet {
    fn decode(decoder: &mut Decoder<'_>, _: &mut C) -> Result<Self, Error> {
        PermissionSet::from_bits(decoder.u16()?).ok_or_else(|| Error::message("unknown permission"))
    }
}
