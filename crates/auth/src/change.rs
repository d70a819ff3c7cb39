//! Changes to roles and their encoding in the metadata log, which `docs/format/metadata-log.md`
//! specifies.
#![cfg_attr(not(test), deny(clippy::indexing_slicing))]

use std::collections::BTreeSet;
use std::fmt;

use helenus_common::identity::RoleId;
use helenus_platform::codec::{CodecError, Put, Reader};

use crate::role::TEXT_BYTES_MAX;
use crate::{PermissionSet, Resource};

/// The encoding version of a [`RoleChange`].
pub const CHANGE_VERSION: u8 = 1;

const PUT: u8 = 1;
const DROP: u8 = 2;
const SET_MEMBERSHIP: u8 = 3;
const SET_PERMISSIONS: u8 = 4;
const SET_IDENTITY: u8 = 5;
const RESERVE_IDS: u8 = 6;

/// The attributes of a role that `CREATE ROLE` and `ALTER ROLE` set. `Debug` omits the hash.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct RoleOptions {
    /// `SUPERUSER`
    pub superuser: bool,
    /// `LOGIN`
    pub login: bool,
    /// The bcrypt hash of the password.
    pub password_hash: Option<String>,
    /// `ACCESS TO DATACENTERS`, or `None` for all.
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoleChange {
    /// Creates a role or replaces its options.
    Put {
        /// The id of the existing role, or [`Roles::next_id`](crate::Roles::next_id).
        id: RoleId,
        /// The role name.
        name: String,
        /// The complete options.
        options: RoleOptions,
    },
    /// Drops a role with its memberships, its identities and all permissions on it.
    Drop {
        /// The role name.
        name: String,
    },
    /// Grants a role to another role, or revokes it.
    SetMembership {
        /// The role that is granted or revoked.
        role: String,
        /// The role that receives or loses it.
        member: String,
        /// Whether this is a grant.
        is_member: bool,
    },
    /// Replaces the permissions of a role on one resource.
    SetPermissions {
        /// The role name.
        role: String,
        /// The resource.
        resource: Resource,
        /// The complete set, which may be empty.
        permissions: PermissionSet,
    },
    /// Maps a certificate identity to a role, or removes the mapping.
    SetIdentity {
        /// The URI in the certificate's subject alternative name.
        identity: String,
        /// The role name.
        role: Option<String>,
    },
    /// Marks ids as used, so that a snapshot does not free those of dropped roles.
    ReserveIds {
        /// The highest used id.
        last: RoleId,
    },
}

impl RoleChange {
    /// Plans the grant of all applicable permissions on a new resource to the role that created it.
    pub fn grant_to_creator(role: &str, resource: Resource) -> RoleChange {
        let permissions = resource.applicable_permissions();
        RoleChange::SetPermissions { role: role.to_owned(), resource, permissions }
    }

    /// Appends the encoded change to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(CHANGE_VERSION);
        match self {
            RoleChange::Put { id, name, options } => {
                out.put_u8(PUT);
                out.put_varint(id.0);
                put_text(out, name);
                out.put_u8(options.superuser.into());
                out.put_u8(options.login.into());
                put_optional_text(out, options.password_hash.as_deref());
                out.put_u8(options.datacenters.is_some().into());
                if let Some(datacenters) = &options.datacenters {
                    out.put_varint(datacenters.len() as u64);
                    for name in datacenters.iter() {
                        put_text(out, name);
                    }
                }
            }
            RoleChange::Drop { name } => {
                out.put_u8(DROP);
                put_text(out, name);
            }
            RoleChange::SetMembership { role, member, is_member } => {
                out.put_u8(SET_MEMBERSHIP);
                put_text(out, role);
                put_text(out, member);
                out.put_u8((*is_member).into());
            }
            RoleChange::SetPermissions { role, resource, permissions } => {
                out.put_u8(SET_PERMISSIONS);
                put_text(out, role);
                put_text(out, &resource.name());
                out.put_u16_le(permissions.bits());
            }
            RoleChange::SetIdentity { identity, role } => {
                out.put_u8(SET_IDENTITY);
                put_text(out, identity);
                put_optional_text(out, role.as_deref());
            }
            RoleChange::ReserveIds { last } => {
                out.put_u8(RESERVE_IDS);
                out.put_varint(last.0);
            }
        }
    }

    /// Decodes one change.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are malformed or their version is not [`CHANGE_VERSION`].
    pub fn decode(reader: &mut Reader<'_>) -> Result<RoleChange, CodecError> {
        let unknown = reader.error("role change version and tag");
        Ok(match reader.array()? {
            [CHANGE_VERSION, PUT] => RoleChange::Put {
                id: RoleId(reader.varint()?),
                name: read_text(reader)?,
                options: RoleOptions {
                    superuser: read_bool(reader)?,
                    login: read_bool(reader)?,
                    password_hash: read_optional(reader, read_text)?,
                    datacenters: read_optional(reader, |reader| {
                        (0..reader.varint()?).map(|_| read_text(reader)).collect()
                    })?,
                },
            },
            [CHANGE_VERSION, DROP] => RoleChange::Drop { name: read_text(reader)? },
            [CHANGE_VERSION, SET_MEMBERSHIP] => RoleChange::SetMembership {
                role: read_text(reader)?,
                member: read_text(reader)?,
                is_member: read_bool(reader)?,
            },
            [CHANGE_VERSION, SET_PERMISSIONS] => RoleChange::SetPermissions {
                role: read_text(reader)?,
                resource: Resource::from_name(&read_text(reader)?)
                    .ok_or_else(|| reader.error("resource name"))?,
                permissions: PermissionSet::from_bits(reader.u16_le()?)
                    .ok_or_else(|| reader.error("permissions"))?,
            },
            [CHANGE_VERSION, SET_IDENTITY] => RoleChange::SetIdentity {
                identity: read_text(reader)?,
                role: read_optional(reader, read_text)?,
            },
            [CHANGE_VERSION, RESERVE_IDS] => {
                RoleChange::ReserveIds { last: RoleId(reader.varint()?) }
            }
            _ => return Err(unknown),
        })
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
        }
    }
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    out.put_bytes_varint(text.as_bytes());
}

fn put_optional_text(out: &mut Vec<u8>, text: Option<&str>) {
    out.put_u8(text.is_some().into());
    if let Some(text) = text {
        put_text(out, text);
    }
}

fn read_text(reader: &mut Reader<'_>) -> Result<String, CodecError> {
    let error = reader.error("text");
    String::from_utf8(reader.bytes_varint(TEXT_BYTES_MAX)?.to_vec()).map_err(|_| error)
}

fn read_bool(reader: &mut Reader<'_>) -> Result<bool, CodecError> {
    let error = reader.error("boolean");
    match reader.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(error),
    }
}

fn read_optional<T>(
    reader: &mut Reader<'_>,
    read: impl FnOnce(&mut Reader<'_>) -> Result<T, CodecError>,
) -> Result<Option<T>, CodecError> {
    read_bool(reader)?.then(|| read(reader)).transpose()
}
