//! Row-level visibility in the system tables that every client may read.

use std::collections::BTreeSet;

use helenus_auth::Permission;
use helenus_request::error::Result;
use helenus_request::identity::Identity;
use helenus_schema::Table;

use super::with_authorizer;
use crate::request::Request;
use crate::virtual_table::VirtualRow;

/// The highest owner tag. The UUID variant takes the other two bits of its four bytes.
const OWNER_TAG_MAX: u32 = (1 << 30) - 1;

/// Returns bytes 8 to 11 of the ids of the trace sessions that `identity` starts.
///
/// With the owner in the session id, a replica's events need no owner of their own, and the node
/// that serves a read decides alone. The tag is the role id plus one, or zero for anonymous
/// clients. Internal clients, and roles whose id does not fit, share a tag that only superusers see.
pub fn trace_owner_tag(identity: &Identity) -> [u8; 4] {
    owner_tag(identity).unwrap_or(OWNER_TAG_MAX).to_be_bytes()
}

/// Returns whether `identity` started the trace session with this id.
pub fn owns_trace(identity: &Identity, session_id: &[u8; 16]) -> bool {
    RowVisibility::OwnTraces(owner_tag(identity)).includes_partition(session_id)
}

fn owner_tag(identity: &Identity) -> Option<u32> {
    match identity {
        Identity::Anonymous => Some(0),
        Identity::Internal => None,
        Identity::Role { id, .. } => {
            u32::try_from(id.0).ok()?.checked_add(1).filter(|tag| *tag < OWNER_TAG_MAX)
        }
    }
}

/// The rows of a virtual table that a client may see.
#[derive(Default)]
pub(crate) enum RowVisibility {
    #[default]
    All,
    /// The traces with this owner tag, if the client has one.
    OwnTraces(Option<u32>),
    /// The rows whose first two columns name one of these keyspaces and tables.
    Tables(BTreeSet<(Vec<u8>, Vec<u8>)>),
}

impl RowVisibility {
    /// Returns the visibility of `table` for the request's client.
    pub(crate) fn new(request: &Request<'_>, table: &Table) -> Result<RowVisibility> {
        with_authorizer(request, |authorizer| {
            Ok(match (table.keyspace.as_str(), table.name.as_str()) {
                _ if authorizer.is_superuser() => RowVisibility::All,
                ("system_traces", _) => RowVisibility::OwnTraces(owner_tag(request.identity)),
                ("system", "size_estimates" | "table_estimates")
                | ("system_views", "statement_stats") => {
                    let tables = request.schema.tables().values();
                    let names = tables
                        .filter(|table| authorizer.may_access(Permission::Select, table))
                        .map(|table| (table.keyspace.clone().into(), table.name.clone().into()));
                    RowVisibility::Tables(names.collect())
                }
                _ => RowVisibility::All,
            })
        })
    }

    /// Returns whether the partition can have visible rows. Other nodes contribute only rows that
    /// this decides on.
    pub(crate) fn includes_partition(&self, key: &[u8]) -> bool {
        let RowVisibility::OwnTraces(owner) = self else { return true };
        let Ok(&[.., a, b, c, d, _, _, _, _]) = <&[u8; 16]>::try_from(key) else { return false };
        *owner == Some(u32::from_be_bytes([a, b, c, d]) & OWNER_TAG_MAX)
    }

    pub(crate) fn includes_row(&self, row: &VirtualRow) -> bool {
        match (self, row.as_slice()) {
            (RowVisibility::All, _) => true,
            (RowVisibility::OwnTraces(_), [Some(id), ..]) => self.includes_partition(id),
            (RowVisibility::Tables(names), [Some(keyspace), Some(table), ..]) => {
                names.contains(&(keyspace.clone(), table.clone()))
            }
            _ => false,
        }
    }
}
