//! What members say of themselves, in Cassandra's words: for `helenus gossipinfo` and
//! `system_views.gossip_info`.

use cql_lite::types::text::{hex, print_uuid};
use helenus_gossip::state::{Status, address_of, number_of};
use helenus_gossip::{Entry, Key, NodeView};

use helenus_cluster::state::ClusterState;

/// One thing that a node says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Said {
    /// Cassandra's name, if it has one for it.
    pub(super) name: String,
    /// When it was said, in the node's own counting.
    pub(super) version: u64,
    /// What.
    pub(super) value: String,
}

/// The id of the schema that a node has by its version of the metadata; none if that is older or
/// newer than what is known here.
pub(super) fn schema_of(state: &ClusterState, metadata_version: u64) -> Option<String> {
    let known = state.schema.version..=state.version;
    known.contains(&metadata_version).then(|| print_uuid(&state.schema.schema_version))
}

/// All that a node says, by its versions.
pub(super) fn said(node: &NodeView, state: &ClusterState) -> Vec<Said> {
    let mut said = Vec::new();
    let is_stopping = node.values.iter().any(|entry| entry.key == Key::STOPPING);
    for entry in &node.values {
        let mut add = |name: &str, value: String| {
            said.push(Said { name: name.to_owned(), version: entry.version, value });
        };
        let value: &[u8] = &entry.value;
        match entry.key {
            Key::STATUS => {
                let status = status(node, state, value, is_stopping);
                add("STATUS", status.clone());
                add("STATUS_WITH_PORT", status);
            }
            Key::ADDRESS => {
                let address = address_of(value);
                let ip = address.map(|address| address.ip().to_string());
                add("INTERNAL_IP", ip.unwrap_or_default());
                let address = address.map(|address| address.to_string());
                add("INTERNAL_ADDRESS_AND_PORT", address.unwrap_or_default());
            }
            Key::CLIENT_ADDRESS => {
                let address = address_of(value);
                // A node that is drained takes its address back.
                add("RPC_READY", address.is_some().to_string());
                if let Some(address) = address {
                    add("RPC_ADDRESS", address.ip().to_string());
                    add("NATIVE_ADDRESS_AND_PORT", address.to_string());
                }
            }
            Key::LOAD => add("LOAD", number(value, |bytes| format!("{bytes}.0"))),
            Key::METADATA_VERSION => {
                let schema = number_of(value).and_then(|version| schema_of(state, version));
                add("SCHEMA", schema.unwrap_or_default());
                add("METADATA_VERSION", number(value, |version| version.to_string()));
            }
            Key::NEEDED_VERSION => add("NEEDED_VERSION", number(value, |at| at.to_string())),
            Key::FEATURE_LEVEL => add("FEATURE_LEVEL", number(value, |level| level.to_string())),
            Key::STOPPING => add("STOPPING", "true".to_owned()),
            Key::DATA_CENTRE | Key::RACK | Key::RELEASE => {
                add(text_name(entry), String::from_utf8_lossy(value).into_owned());
            }
            Key(other) => add(&format!("KEY_{other}"), hex(value)),
        }
    }
    said
}

fn text_name(entry: &Entry) -> &'static str {
    match entry.key {
        Key::DATA_CENTRE => "DC",
        Key::RACK => "RACK",
        _ => "RELEASE_VERSION",
    }
}

fn number(value: &[u8], show: impl Fn(u64) -> String) -> String {
    number_of(value).map(show).unwrap_or_default()
}

/// `NORMAL,-9182736455463728190`: the state and the first token.
fn status(node: &NodeView, state: &ClusterState, value: &[u8], is_stopping: bool) -> String {
    if is_stopping {
        return "shutdown,true".to_owned();
    }
    let word = match Status::of(value) {
        None => return hex(value),
        Some(Status::Joining) => "BOOT",
        Some(Status::Normal) => "NORMAL",
        Some(Status::Leaving) => "LEAVING",
        Some(Status::Left) => "LEFT",
        Some(Status::Removed) => "removed",
    };
    let member = state.members.get(&node.host.0.to_be_bytes());
    match member.and_then(|member| member.tokens.first()) {
        Some(token) => format!("{word},{token}"),
        None => word.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use helenus_gossip::state::{address_value, number_value};
    use helenus_gossip::{Config, Generation, Gossip, HostId, Local};
    use helenus_platform::random::SeededRandom;

    use super::*;

    #[test]
    fn what_a_node_says_has_cassandras_names() {
        let values = vec![
            (Key::STATUS, Status::Normal.value()),
            (Key::DATA_CENTRE, Arc::from(&b"dc1"[..])),
            (Key::LOAD, number_value(1234)),
            (Key::METADATA_VERSION, number_value(0)),
            (Key::CLIENT_ADDRESS, address_value("10.0.0.1:9042".parse().unwrap())),
            (Key(77), Arc::from([0xab_u8])),
        ];
        let address = "10.0.0.1:7000".parse().unwrap();
        let local = Local { host: HostId(5), generation: Generation(9), address, values };
        let random = Arc::new(SeededRandom::new(1));
        let config = Config::new("c");
        let mut gossip = Gossip::new(config, local, &[], random, std::time::Duration::ZERO);
        let view = gossip.as_mut().unwrap().view();
        let state = ClusterState::empty().unwrap();
        let said = said(view.get(HostId(5)).unwrap(), &state);
        let shown = |name: &str| {
            let one = said.iter().find(|one| one.name == name);
            one.map(|one| (one.version, one.value.as_str()))
        };
        assert_eq!(shown("INTERNAL_ADDRESS_AND_PORT"), Some((1, "10.0.0.1:7000")));
        assert_eq!(shown("STATUS_WITH_PORT"), Some((2, "NORMAL")));
        assert_eq!(shown("DC"), Some((3, "dc1")));
        assert_eq!(shown("LOAD"), Some((4, "1234.0")));
        let schema = print_uuid(&state.schema.schema_version);
        assert_eq!(shown("SCHEMA"), Some((5, schema.as_str())));
        assert_eq!(shown("RPC_READY"), Some((6, "true")));
        assert_eq!(shown("NATIVE_ADDRESS_AND_PORT"), Some((6, "10.0.0.1:9042")));
        assert_eq!(shown("KEY_77"), Some((7, "ab")));
        assert_eq!(schema_of(&state, state.version + 1), None);
    }
}
