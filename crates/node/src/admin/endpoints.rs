//! Which nodes have a partition (`getendpoints`).

use cql_lite::types::partition_key::compose;
use cql_lite::types::text::{parse, print_uuid};
use helenus_platform::murmur3;
use serde::{Deserialize, Serialize};

use super::commands::table_of;
use crate::Node;
use helenus_common::error::{Error, Result};
use helenus_schema::Table;

/// A node that has a partition, or is about to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// Where other nodes reach it.
    pub address: String,
    /// The port there.
    pub port: u16,
    /// Its id.
    pub host_id: String,
    /// It is being sent the partition, and is not read from yet.
    pub pending: bool,
}

/// The components of a key as nodetool takes it: between colons, of which `\:` is none.
fn components(text: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        let last = parts.last_mut();
        match c {
            '\\' if chars.peek() == Some(&':') => {
                last.into_iter().for_each(|part| part.push(':'));
                chars.next();
            }
            ':' => parts.push(String::new()),
            c => last.into_iter().for_each(|part| part.push(c)),
        }
    }
    parts
}

/// The partition key that `text` means.
fn key_of(table: &Table, text: &str) -> Result<Vec<u8>> {
    let columns = &table.partition_key;
    // A key of one column may have colons in it, as a timestamp or an address does.
    let parts = if columns.len() == 1 { vec![text.to_owned()] } else { components(text) };
    if parts.len() != columns.len() {
        let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
        return Err(Error::invalid(format!(
            "the key of {}.{} has {} components ({}), and {} were given: put a colon between them, \
             and \\: for a colon in one of them",
            table.keyspace,
            table.name,
            columns.len(),
            names.join(":"),
            parts.len()
        )));
    }
    let values = columns.iter().zip(&parts).map(|(column, part)| {
        parse(&column.ty, part)
            .map_err(|error| Error::invalid(format!("{} of the key: {error}", column.name)))
    });
    let values = values.collect::<Result<Vec<_>>>()?;
    let borrowed: Vec<&[u8]> = values.iter().map(Vec::as_slice).collect();
    compose(&borrowed).map_err(|error| Error::invalid(error.to_string()))
}

impl Node {
    /// The replicas of a partition, then those that are about to be.
    pub(super) fn endpoints(
        &self,
        keyspace: &str,
        table: &str,
        key: &str,
    ) -> Result<Vec<Endpoint>> {
        let state = self.metadata().state();
        let table = table_of(&state.schema, keyspace, table)?;
        let token = murmur3::token(&key_of(&table, key)?);
        let found = state.schema.keyspace(keyspace);
        let id = found.ok_or_else(|| super::commands::no_keyspace(keyspace))?.id;
        let placement = self.services().coordinator.placement(&state, id)?;
        let replicas = placement.replicas(token);
        let natural = replicas.natural.iter().map(|number| (number, false));
        let is_new = |number: &u16| !replicas.natural.contains(number);
        let receiving: Vec<_> = replicas.receiving().filter(is_new).collect();
        let pending = receiving.iter().map(|number| (number, true));
        let endpoint = |(number, pending): (&u16, bool)| {
            let node = placement.node(*number)?;
            Some(Endpoint {
                address: node.target.address.ip().to_string(),
                port: node.target.address.port(),
                host_id: print_uuid(&node.host_id),
                pending,
            })
        };
        Ok(natural.chain(pending).filter_map(endpoint).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_taken_apart_at_colons() {
        assert_eq!(components("a:b"), ["a", "b"]);
        assert_eq!(components(r"10\:30:x"), ["10:30", "x"]);
        assert_eq!(components(r"a\b:"), [r"a\b", ""]);
        assert_eq!(components(""), [""]);
    }
}
