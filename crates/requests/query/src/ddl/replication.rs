//! The `replication` option of a keyspace.

use std::collections::BTreeMap;

use cql_lite::types::names::maybe_quote;
use helenus_cluster::ring::{STRATEGY_PACKAGE, StrategyError, parse_replication_factor};
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_schema::print::string_literal;

use super::DdlContext;
use crate::guardrails::definition::DefinitionGuard;

const SIMPLE: &str = "SimpleStrategy";
const NETWORK_TOPOLOGY: &str = "NetworkTopologyStrategy";
const EVERYWHERE: &str = "EverywhereStrategy";
const LOCAL: &str = "LocalStrategy";
const REPLICATION_FACTOR: &str = "replication_factor";
const DEFAULT_REPLICATION_FACTOR: &str = "1";
/// The replicas in each data center of a keyspace that is created without the option.
const AUTOMATIC_FACTOR: usize = 3;

/// Returns the option for a `CREATE KEYSPACE` that omits it. No factor exceeds the number of nodes,
/// so that every quorum is reachable.
pub(super) fn automatic(
    context: &DdlContext<'_>,
    keyspace: &str,
    guard: &mut DefinitionGuard<'_>,
) -> Result<BTreeMap<String, String>> {
    let mut options = BTreeMap::from([("class".to_owned(), NETWORK_TOPOLOGY.to_owned())]);
    for (datacenter, &nodes) in context.datacenters {
        if nodes < AUTOMATIC_FACTOR {
            guard.warn(format!(
                "Keyspace {keyspace} has replication factor {nodes} in data center {datacenter}, \
                 which has fewer than {AUTOMATIC_FACTOR} nodes. After adding nodes, raise it with \
                 ALTER KEYSPACE"
            ));
        }
        options.insert(datacenter.clone(), nodes.min(AUTOMATIC_FACTOR).to_string());
    }
    normalize(context, keyspace, &options, None, guard)
}

/// Returns the stored form of the option: a fully qualified class and explicit data centers. For an
/// ALTER, `previous` is the keyspace's current option.
pub(super) fn normalize(
    context: &DdlContext<'_>,
    keyspace: &str,
    specified_options: &BTreeMap<String, String>,
    previous: Option<&BTreeMap<String, String>>,
    guard: &mut DefinitionGuard<'_>,
) -> Result<BTreeMap<String, String>> {
    let mut options = specified_options.clone();
    let class = options.remove("class").ok_or(StrategyError::MissingClass)?;
    let short_name = class.strip_prefix(STRATEGY_PACKAGE).unwrap_or(&class).to_owned();
    if options.is_empty() && [SIMPLE, NETWORK_TOPOLOGY].contains(&short_name.as_str()) {
        let previous_factor = previous.and_then(|previous| previous.get(REPLICATION_FACTOR));
        let factor = previous_factor.map_or(DEFAULT_REPLICATION_FACTOR, String::as_str);
        options.insert(REPLICATION_FACTOR.to_owned(), factor.to_owned());
        if short_name == NETWORK_TOPOLOGY {
            keep_factors(context, &mut options, previous);
        }
    }
    match short_name.as_str() {
        SIMPLE => {
            guard.check_simple_strategy()?;
            validate_simple(context, keyspace, &options, guard)?;
        }
        NETWORK_TOPOLOGY => options = expand_topology(context, keyspace, options, previous, guard)?,
        EVERYWHERE => check_known_options(&options, &[], EVERYWHERE, keyspace)?,
        LOCAL => {
            return Err(Error::invalid(
                "Unable to use given strategy class: LocalStrategy is reserved for internal use.",
            ));
        }
        _ => {
            let name =
                if class.contains('.') { class } else { format!("{STRATEGY_PACKAGE}{class}") };
            return Err(StrategyError::UnknownClass(name).into());
        }
    }
    options.insert("class".to_owned(), format!("{STRATEGY_PACKAGE}{short_name}"));
    Ok(options)
}

fn validate_simple(
    context: &DdlContext<'_>,
    keyspace: &str,
    options: &BTreeMap<String, String>,
    guard: &mut DefinitionGuard<'_>,
) -> Result<()> {
    check_known_options(options, &[REPLICATION_FACTOR], SIMPLE, keyspace)?;
    let factor = parse_replication_factor(
        options.get(REPLICATION_FACTOR).ok_or(StrategyError::MissingReplicationFactor)?,
    )?;
    guard.check_replication_factor(keyspace, factor)?;
    let nodes: usize = context.datacenters.values().sum();
    if factor > nodes && !context.is_single_copy {
        guard.warn(format!(
            "Your replication factor {factor} for keyspace {keyspace} is higher than the number \
             of nodes {nodes}"
        ));
    }
    Ok(())
}

fn expand_topology(
    context: &DdlContext<'_>,
    keyspace: &str,
    mut options: BTreeMap<String, String>,
    previous: Option<&BTreeMap<String, String>>,
    guard: &mut DefinitionGuard<'_>,
) -> Result<BTreeMap<String, String>> {
    // `replication_factor` is the default for data centers that are not listed.
    if let Some(text) = options.remove(REPLICATION_FACTOR) {
        let factor = parse_replication_factor(&text)?;
        let is_added = |name: &String| {
            let is_replicated = options.get(name).is_none_or(|factor| factor != "0");
            is_replicated && previous.is_some_and(|previous| !previous.contains_key(name))
        };
        let adds_datacenter = context.datacenters.keys().any(is_added);
        let mut kept = options.clone();
        keep_factors(context, &mut kept, previous);
        if context.dialect == Dialect::Cassandra5 {
            options.clone_from(&kept);
        } else if let Some(simple) = previous.and_then(|all| all.get(REPLICATION_FACTOR)) {
            for name in context.datacenters.keys() {
                kept.entry(name.clone()).or_insert_with(|| simple.clone());
            }
        } else if adds_datacenter {
            for (name, kept) in &kept {
                if options.insert(name.clone(), kept.clone()).is_none() && *kept != text {
                    guard.warn(format!(
                        "Keyspace {keyspace} keeps replication factor {kept} in data center {name}, \
                         because the statement adds a data center. Name it to change its factor"
                    ));
                }
            }
        }
        let is_lowered = |(name, kept): &(&String, &String)| {
            !options.contains_key(*name) && parse_replication_factor(kept).is_ok_and(|f| f > factor)
        };
        let lowered = kept.iter().find(is_lowered);
        for name in context.datacenters.keys() {
            options.entry(name.clone()).or_insert_with(|| text.clone());
        }
        if let Some((name, kept)) = lowered {
            return Err(refuse_lower_factor(keyspace, name, kept, &options));
        }
    }
    options.retain(|_, factor| factor != "0");
    if options.is_empty() {
        return Err(Error::config("Configuration for at least one datacenter must be present"));
    }
    if !context.is_single_copy {
        let datacenter_names: Vec<&str> = context.datacenters.keys().map(String::as_str).collect();
        let available = datacenter_names.join(", ");
        let explain = |Error { message, .. }| {
            Error::config(format!("{message}: the data centers of this cluster are {available}"))
        };
        check_known_options(&options, &datacenter_names, NETWORK_TOPOLOGY, keyspace)
            .map_err(explain)?;
    }
    for (datacenter, text) in &options {
        let factor = parse_replication_factor(text)?;
        guard.check_replication_factor(keyspace, factor)?;
        let nodes = context.datacenters.get(datacenter).copied().unwrap_or_default();
        if factor > nodes && !context.is_single_copy {
            guard.warn(format!(
                "Your replication factor {factor} for keyspace {keyspace} is higher than the \
                 number of nodes {nodes} for datacenter {datacenter}"
            ));
        }
    }
    Ok(options)
}

/// Gives each data center that `options` does not list its `previous` factor, if it had one.
fn keep_factors(
    context: &DdlContext<'_>,
    options: &mut BTreeMap<String, String>,
    previous: Option<&BTreeMap<String, String>>,
) {
    for name in context.datacenters.keys() {
        if let Some(factor) = previous.and_then(|previous| previous.get(name)) {
            options.entry(name.clone()).or_insert_with(|| factor.clone());
        }
    }
}

/// Replicas are removed only from data centers that the statement names.
fn refuse_lower_factor(
    keyspace: &str,
    datacenter: &str,
    current_factor: &str,
    factors: &BTreeMap<String, String>,
) -> Error {
    let entries =
        factors.iter().map(|(name, factor)| format!("{}: {factor}", string_literal(name)));
    let entries: Vec<String> = entries.collect();
    Error::config(format!(
        "replication_factor would remove replicas of keyspace {keyspace}, which has \
         {current_factor} in data center {datacenter}. If you mean that, name each data center: \
         ALTER KEYSPACE {} WITH replication = {{'class': '{NETWORK_TOPOLOGY}', {}}}",
        maybe_quote(keyspace),
        entries.join(", ")
    ))
}

fn check_known_options(
    options: &BTreeMap<String, String>,
    known_options: &[&str],
    strategy: &str,
    keyspace: &str,
) -> Result<()> {
    match options.keys().find(|name| !known_options.contains(&name.as_str())) {
        Some(name) => Err(Error::config(format!(
            "Unrecognized strategy option {{{name}}} passed to {strategy} for keyspace {keyspace}"
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::meter::Meter;
    use helenus_request::guardrails::GuardrailConfig;

    use super::*;

    #[test]
    fn automatic_replication_has_up_to_three_replicas_per_data_center() {
        let nodes = [("a", 2), ("b", 3), ("c", 7)].map(|(name, count)| (name.to_owned(), count));
        let context = DdlContext {
            schema: &helenus_schema::Schema::default(),
            keyspace: None,
            now: 0,
            uuid: [0; 16],
            datacenters: &BTreeMap::from(nodes),
            is_single_copy: false,
            limits: &GuardrailConfig::default(),
            dialect: Default::default(),
            meter: &Meter::unlimited(),
        };
        let mut guard = DefinitionGuard::new(context.limits);
        let options = automatic(&context, "ks", &mut guard).unwrap();
        assert_eq!(["a", "b", "c"].map(|name| options[name].as_str()), ["2", "3", "3"]);
        let warnings = guard.into_warnings();
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].contains("factor 2 in data center a"), "{warnings:?}");
    }
}
