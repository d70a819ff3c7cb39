//! Formats gossip application states with Cassandra's names, for `helenus gossipinfo` and
//! `system_views.gossip_info`.

use cql_lite::types::text::{hex, print_uuid};
use helenus_cluster::health::Conditions;
use helenus_gossip::state::{Status, decode_address, decode_u64};
use helenus_gossip::{EndpointView, StateKey};

use helenus_cluster::state::ClusterState;

/// A formatted gossip application state.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ApplicationState {
    /// Cassandra's name, where one exists.
    pub name: String,
    /// The version assigned by the publishing node.
    pub version: u64,
    /// The formatted value.
    pub value: String,
}

/// Returns the schema version at the given metadata epoch, or `None` if the epoch is outside the
/// range that the local schema covers.
pub fn schema_version_at(state: &ClusterState, epoch: u64) -> Option<String> {
    let epochs = state.schema.epoch..=state.epoch;
    epochs.contains(&epoch).then(|| print_uuid(&state.schema.schema_version))
}

/// Returns all application states of `node`, in version order.
pub fn application_states(node: &EndpointView, state: &ClusterState) -> Vec<ApplicationState> {
    let mut states = Vec::new();
    let is_stopping = node.values.iter().any(|entry| entry.key == StateKey::SHUTDOWN);
    for entry in &node.values {
        let mut add = |name: &str, value: String| {
            states.push(ApplicationState { name: name.to_owned(), version: entry.version, value });
        };
        let value: &[u8] = &entry.value;
        let text = || String::from_utf8_lossy(value).into_owned();
        let number =
            |suffix: &str| decode_u64(value).map_or_default(|number| format!("{number}{suffix}"));
        match entry.key {
            StateKey::STATUS => {
                let status = format_status(node, state, value, is_stopping);
                add("STATUS", status.clone());
                add("STATUS_WITH_PORT", status);
            }
            StateKey::ADDRESS => {
                let address = decode_address(value);
                let ip = address.map(|address| address.ip().to_string());
                add("INTERNAL_IP", ip.unwrap_or_default());
                let address = address.map(|address| address.to_string());
                add("INTERNAL_ADDRESS_AND_PORT", address.unwrap_or_default());
            }
            StateKey::CLIENT_ADDRESS => {
                let address = decode_address(value);
                // A drained node withdraws its address.
                add("RPC_READY", address.is_some().to_string());
                if let Some(address) = address {
                    add("RPC_ADDRESS", address.ip().to_string());
                    add("NATIVE_ADDRESS_AND_PORT", address.to_string());
                }
            }
            StateKey::LOAD => add("LOAD", number(".0")),
            StateKey::METADATA_EPOCH => {
                let schema = decode_u64(value).and_then(|epoch| schema_version_at(state, epoch));
                add("SCHEMA", schema.unwrap_or_default());
                add("METADATA_VERSION", number(""));
            }
            StateKey::REQUIRED_EPOCH => add("NEEDED_VERSION", number("")),
            StateKey::FEATURE_LEVEL => add("FEATURE_LEVEL", number("")),
            StateKey::CONDITIONS => {
                add("CONDITIONS", Conditions(node.conditions).names().join(","))
            }
            StateKey::SHUTDOWN => add("STOPPING", "true".to_owned()),
            StateKey::DATA_CENTER => add("DC", text()),
            StateKey::RACK => add("RACK", text()),
            StateKey::RELEASE_VERSION => add("RELEASE_VERSION", text()),
            StateKey(key) => add(&format!("KEY_{key}"), hex(value)),
        }
    }
    states
}

/// Formats the status and first token, such as `NORMAL,-9182736455463728190`.
fn format_status(
    node: &EndpointView,
    state: &ClusterState,
    value: &[u8],
    is_stopping: bool,
) -> String {
    if is_stopping {
        return "shutdown,true".to_owned();
    }
    let name = match Status::from_value(value) {
        None => return hex(value),
        Some(Status::Joining) => "BOOT",
        Some(Status::Normal) => "NORMAL",
        Some(Status::Leaving) => "LEAVING",
        Some(Status::Left) => "LEFT",
        Some(Status::Removed) => "removed",
    };
    let member = state.members.get(&node.host);
    match member.and_then(|member| member.tokens.first()) {
        Some(token) => format!("{name},{token}"),
        None => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use helenus_gossip::state::{encode_address, encode_u64};
    use helenus_gossip::{Config, Generation, Gossiper, HostId, LocalNode};
    use helenus_platform::random::SeededRandom;

    use super::*;

    #[test]
    fn states_use_cassandra_names() {
        let values = vec![
            (StateKey::STATUS, Status::Normal.to_value()),
            (StateKey::DATA_CENTER, Arc::from(&b"dc1"[..])),
            (StateKey::LOAD, encode_u64(1234)),
            (StateKey::METADATA_EPOCH, encode_u64(0)),
            (StateKey::CLIENT_ADDRESS, encode_address("10.0.0.1:9042".parse().unwrap())),
            (StateKey(77), Arc::from([0xab_u8])),
        ];
        let address = "10.0.0.1:7000".parse().unwrap();
        let local =
            LocalNode { host: HostId::from_u128(5), generation: Generation(9), address, values };
        let random = Arc::new(SeededRandom::new(1));
        let config = Config::new("c");
        let mut gossip = Gossiper::new(config, local, &[], random, std::time::Duration::ZERO);
        let view = gossip.as_mut().unwrap().view();
        let state = ClusterState::empty();
        let states = application_states(view.get(HostId::from_u128(5)).unwrap(), &state);
        let lookup = |name: &str| {
            let entry = states.iter().find(|entry| entry.name == name);
            entry.map(|entry| (entry.version, entry.value.as_str()))
        };
        assert_eq!(lookup("INTERNAL_ADDRESS_AND_PORT"), Some((1, "10.0.0.1:7000")));
        assert_eq!(lookup("STATUS_WITH_PORT"), Some((2, "NORMAL")));
        assert_eq!(lookup("DC"), Some((3, "dc1")));
        assert_eq!(lookup("LOAD"), Some((4, "1234.0")));
        let schema = print_uuid(&state.schema.schema_version);
        assert_eq!(lookup("SCHEMA"), Some((5, schema.as_str())));
        assert_eq!(lookup("RPC_READY"), Some((6, "true")));
        assert_eq!(lookup("NATIVE_ADDRESS_AND_PORT"), Some((6, "10.0.0.1:9042")));
        assert_eq!(lookup("KEY_77"), Some((7, "ab")));
        assert_eq!(schema_version_at(&state, state.epoch + 1), None);
    }
}
