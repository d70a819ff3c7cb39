//! The nodes of the session's data center, and the tokens that they own.

use std::net::IpAddr;

use cql_lite::types::Value;
use cql_lite::wire::ErrorKind;
use helenus_client::Endpoint;
use helenus_client::terminal::Host;

use crate::error::ShellError;
use crate::schema::value_as_text;
use crate::session::Session;

/// The index of the session's own node, which can coordinate any write.
pub(super) const CONTACT: usize = 0;

/// A node that rows can be sent to.
pub(super) struct Member {
    pub(super) endpoint: Endpoint,
    /// What it must prove to be. From this machine, its address may lead to another cluster.
    pub(super) host_id: Option<Value>,
}

pub(super) struct Ring {
    pub(super) members: Vec<Member>,
    /// Sorted, each with the index of its member.
    tokens: Vec<(i64, usize)>,
}

impl Ring {
    /// Returns a ring in which the session's node owns everything.
    pub(super) fn of_contact(session: &Session) -> Ring {
        let contact = Member { endpoint: session.endpoint.clone(), host_id: None };
        Ring { members: vec![contact], tokens: Vec::new() }
    }

    /// Asks the session's node for its peers. Those in other data centers would change the meaning of
    /// a local consistency level.
    pub(super) fn discover(session: &mut Session) -> Result<Ring, ShellError> {
        let mut ring = Ring::of_contact(session);
        let Some(connection) = session.connection_args.clone() else { return Ok(ring) };
        let local = session.query_all("SELECT data_center, tokens FROM system.local")?;
        let select =
            "SELECT data_center, tokens, host_id, native_address, native_port FROM system.peers_v2";
        let peers = match session.query_all(select) {
            Err(ShellError::Server(error)) if error.kind == ErrorKind::Invalid => Vec::new(),
            result => result?,
        };
        let Some([data_center, tokens]) =
            local.first().map(Vec::as_slice).filter(|_| !peers.is_empty())
        else {
            return Ok(ring);
        };
        ring.add_tokens(tokens, CONTACT);
        for peer in &peers {
            let [
                peer_center,
                tokens,
                host_id @ Some(_),
                Some(Value::Inet(address)),
                Some(Value::Int(port)),
            ] = peer.as_slice()
            else {
                continue;
            };
            if peer_center != data_center || IpAddr::is_unspecified(address) {
                continue;
            }
            let endpoint =
                connection.endpoint(&Host { name: address.to_string(), port: *port as u16 })?;
            ring.add_tokens(tokens, ring.members.len());
            ring.members.push(Member { endpoint, host_id: host_id.clone() });
        }
        ring.tokens.sort_unstable();
        Ok(ring)
    }

    fn add_tokens(&mut self, tokens: &Option<Value>, member: usize) {
        let Some(Value::Set(tokens)) = tokens else { return };
        let tokens = tokens.iter().filter_map(|token| value_as_text(token)?.parse().ok());
        self.tokens.extend(tokens.map(|token| (token, member)));
    }

    /// Returns the index of the range that contains `token`. All of a range has the same replicas.
    pub(super) fn range_of(&self, token: i64) -> usize {
        self.tokens.partition_point(|(end, _)| *end < token)
    }

    /// Returns the members in the order in which a row should try them. The first is a replica under
    /// every strategy that stores the row in this data center, and the next usually are.
    pub(super) fn candidates(&self, token: i64) -> impl Iterator<Item = usize> {
        let (before, after) = self.tokens.split_at(self.range_of(token));
        after.iter().chain(before).map(|(_, member)| *member).chain([CONTACT])
    }
}
