//! Parsing, validation and documentation of the composed configuration.

use std::collections::BTreeSet;
use std::sync::Arc;

use cql_lite::wire::Consistency;
use helenus_config::units::{GIB, MIB};
use helenus_config::{Section, Settings};
use parking_lot::Mutex;

use super::{Config, Seed};

fn settings(config: &Config) -> std::vec::IntoIter<(&'static str, String)> {
    config.clone().keys().values().into_iter()
}

#[test]
fn options_and_environment_set_same_keys() {
    let mut config = Config::default();
    config.keys().set_option("memtable.flush_size=1_000_000").unwrap();
    assert_eq!(config.memtable.flush_size.bytes, 1_000_000);
    config.keys().set_option("memtable.flush_size = 32 MiB").unwrap();
    assert_eq!(config.memtable.flush_size.bytes, 32 << 20);
    assert!(config.keys().set_option("memtable.flush_size").is_err());
    let error = config.keys().set_option("memtable.flush_siz=1MiB").unwrap_err().to_string();
    assert!(error.contains("--set: unknown key 'memtable.flush_siz'"), "{error}");
    assert!(error.ends_with("the closest match is 'memtable.flush_size'"), "{error}");
    config.keys().set_option("memtable.heap_space=1MiB").unwrap();
    assert!(config.validate().unwrap_err().contains("(32MiB) exceeds"));
    config.keys().set_option("memtable.flush_size=1MiB").unwrap();
    config.validate().unwrap();
    config.keys().set_option("limits.max_frame_size=200MiB").unwrap();
    config.validate().unwrap();
    config.keys().set_option("limits.max_frame_size=256MiB").unwrap();
    assert_eq!(
        config.validate().unwrap_err(),
        "limits.bytes_in_flight (512MiB) must be at least 513MiB: 16KiB for each of \
         limits.max_concurrent_connections (16384), plus the larger of \
         limits.max_frame_size (256MiB) \
         and limits.bytes_in_flight_per_connection (32MiB)"
    );
    config.keys().set_option("limits.max_frame_size=16MiB").unwrap();
    config.keys().set_option("limits.max_concurrent_connections=100_000").unwrap();
    assert!(config.validate().unwrap_err().contains("limits.max_concurrent_connections (100000)"));
    let variables = [("HELENUS_CACHE_FILE_CACHE_SIZE", "77"), ("PATH", "x")];
    let variables = variables.map(|(k, v)| (k.to_string(), v.to_string()));
    config.keys().set_environment(variables.into_iter()).unwrap();
    assert_eq!(config.cache.file_cache_size.bytes, 77);
    let misspelled = [("HELENUS_CACHE_FILE_CACH_SIZE".to_string(), "77".to_string())];
    let warnings = config.keys().set_environment(misspelled.into_iter()).unwrap();
    assert!(warnings[0].ends_with("match is HELENUS_CACHE_FILE_CACHE_SIZE"), "{warnings:?}");
    let http_port = |value: &str| [("HELENUS_HTTP_PORT".into(), value.into())].into_iter();
    assert_eq!(config.keys().set_environment(http_port("tcp://10.0.0.1:80")).unwrap().len(), 1);
    assert!(config.keys().set_environment(http_port("eighty")).is_err());
}

#[test]
fn keys_are_unique() {
    let names: Vec<_> = settings(&Config::default()).map(|(name, _)| name).collect();
    assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
}

#[test]
fn only_valid_changes_of_mutable_keys_are_applied() {
    let applied = Arc::new(Mutex::new(Vec::new()));
    let rates = applied.clone();
    let apply = move |config: &Config| {
        rates.lock().push(config.compaction.throughput);
        Ok(())
    };
    let settings = Settings::new(Config::default(), apply);
    settings.set("compaction.throughput", "1048576").unwrap();
    assert!(settings.set("compaction.throughput", "2TiB").unwrap_err().contains("is not a rate"));
    assert!(settings.set("compaction.rate", "1").unwrap_err().starts_with("unknown key"));
    assert!(settings.set("rack", "other").unwrap_err().contains("cannot be changed"));
    let inverted = settings.set("guardrails.batch_size_fail_threshold", "1KiB");
    assert!(inverted.unwrap_err().contains("should be lower"));
    assert_eq!(*applied.lock(), [MIB]);
    assert_eq!(settings.current().compaction.throughput, MIB);
    assert_eq!(settings.current().rack, "rack1");
}

const SHIPPED_CONFIG: &str = include_str!("../../../../../config/helenus.toml");

#[test]
fn shipped_file_matches_generated_defaults() {
    let mut config = Config { cluster_name: "other".into(), ..Config::default() };
    config.limits.frame_bytes_max = 1;
    config.keys().set_file("config/helenus.toml", SHIPPED_CONFIG).unwrap();
    assert!(settings(&config).eq(settings(&Config::for_server())));
    let document = Config::for_server().to_toml();
    let first_difference =
        SHIPPED_CONFIG.lines().zip(document.lines()).find(|(actual, expected)| actual != expected);
    assert!(
        SHIPPED_CONFIG == document,
        "a key has changed: run `cargo run -- config > config/helenus.toml`; {first_difference:?}"
    );
}

#[test]
fn generated_file_round_trips() {
    let mut config = Config::default();
    config.set("cluster_name", "it's \"quoted\" \\ here").unwrap();
    config.set("commit_log.sync_period", "1500ms").unwrap();
    config.set("cache.file_cache_size", "0").unwrap();
    config.set("compaction.throughput", "1025KiB/s").unwrap();
    config.set("cluster.internode_compression", "all").unwrap();
    let mut reparsed = Config::default();
    reparsed.keys().set_file("x", &config.to_toml()).unwrap();
    assert!(settings(&config).eq(settings(&reparsed)));
}

#[test]
fn errors_report_file_and_line() {
    let error_for =
        |text| Config::default().keys().set_file("a.toml", text).unwrap_err().to_string();
    assert_eq!(
        error_for("[listen]\n\nnative_transport_prt = 1\n"),
        "a.toml:3: unknown key 'listen.native_transport_prt'; the closest match is 'listen.native_transport_port'"
    );
    assert_eq!(
        error_for("\nlisten.native_transport_port = 70000\n"),
        "a.toml:2: listen.native_transport_port: '70000' is not an integer from 0 to 65535"
    );
    assert_eq!(
        error_for("[cache]\nfile_cache_size = '64MB'\n"),
        "a.toml:2: cache.file_cache_size: '64MB' is not a size from 0 to 256GiB \
         (B, KiB, MiB, GiB, TiB), or auto"
    );
    assert_eq!(
        error_for("[limits]\nstartup_timeout = 30\n"),
        "a.toml:2: limits.startup_timeout: '30' is not a duration from 100ms to 1h \
         (ns, us, ms, s, m, h, d)"
    );
    assert!(error_for("\n[listen\n").starts_with("a.toml:2: "), "{}", error_for("\n[listen\n"));
    assert!(error_for("rack = 'a'\nrack = 'b'\n").starts_with("a.toml:2: duplicate key"));
    assert!(
        error_for("[listen.deep]\nnative_transport_port = 1\n")
            .contains("unknown key 'listen.deep'")
    );
    assert!(error_for("rack = ['a']\n").contains("rack: array is not 1 to 255"));
    assert!(error_for("[[rack]]\nx = 1\n").starts_with("a.toml:1: "));
}

/// Returns the cache, total memtable and flush sizes in MiB.
fn sizes(memory_bytes: u64, options: &[&str]) -> [usize; 3] {
    let mut config = Config::for_server();
    for option in options.iter() {
        config.keys().set_option(option).unwrap();
    }
    let config = config.sized_for(memory_bytes);
    config.validate().unwrap();
    // The purge delay follows the timeouts and the clocks while the node runs.
    let unresolved = settings(&config).filter(|(_, value)| value == "auto");
    let unresolved: Vec<_> = unresolved.map(|(key, _)| key).collect();
    assert_eq!(unresolved, ["compaction.purge_delay"]);
    [
        config.cache.file_cache_size.bytes,
        config.memtable.heap_space.bytes,
        config.memtable.flush_size.bytes,
    ]
    .map(|bytes| bytes >> 20)
}

#[test]
fn network_buffers_follow_the_memory_within_their_bounds() {
    let sizes = |memory_bytes, option| {
        let mut config = Config::for_server();
        config.keys().set_option(option).unwrap();
        let config = config.sized_for(memory_bytes);
        config.validate().unwrap();
        [config.limits.bytes_in_flight_max.bytes >> 20, config.cluster.send_queue.bytes >> 20]
    };
    assert_eq!(sizes(64 * MIB, "limits.bytes_in_flight=auto"), [288, 136]);
    assert_eq!(sizes(GIB, "limits.bytes_in_flight=auto"), [384, 136]);
    assert_eq!(sizes(64 * GIB, "cluster.send_queue=auto"), [512, 256]);
    assert_eq!(sizes(GIB, "limits.max_concurrent_connections=1024"), [144, 136]);
    assert_eq!(sizes(256 * MIB, "limits.max_frame_size=128MiB"), [385, 136]);
    assert_eq!(sizes(GIB, "limits.bytes_in_flight=1GiB"), [1024, 136]);
}

#[test]
fn auto_sizes_follow_the_memory_and_explicit_settings() {
    assert_eq!(sizes(64 * MIB, &[]), [8, 16, 4]);
    assert_eq!(sizes(GIB, &[]), [128, 128, 32]);
    assert_eq!(sizes(64 * GIB, &[]), [8192, 2048, 64]);
    assert_eq!(sizes(GIB, &["cache.file_cache_size=0", "memtable.heap_space=8MiB"]), [0, 8, 2]);
    assert_eq!(sizes(GIB, &["memtable.flush_size=200MiB"]), [128, 400, 200]);
    let reverted = ["cache.file_cache_size=0", "cache.file_cache_size=auto"];
    assert_eq!(sizes(GIB, &reverted), sizes(GIB, &[]));
}

#[test]
fn parses_addresses_and_names_with_optional_port() {
    let seed = |text| Seed::parse(text, 7000);
    let address = |text: &str| Some(Seed::Address(text.parse().unwrap()));
    let name = |host: &str, port| Some(Seed::Name(host.to_owned(), port));
    assert_eq!(seed("10.0.0.1"), address("10.0.0.1:7000"));
    assert_eq!(seed("10.0.0.1:7001"), address("10.0.0.1:7001"));
    assert_eq!(seed("::1"), address("[::1]:7000"));
    assert_eq!(seed("[::1]"), address("[::1]:7000"));
    assert_eq!(seed("[::1]:7001"), address("[::1]:7001"));
    assert_eq!(seed("node-1.example"), name("node-1.example", 7000));
    assert_eq!(seed("node_1:99"), name("node_1", 99));
    for invalid in ["", ":7000", "a b", "a:b", "a:0", "10.0.0.1:0", "a:70000", "http://a"] {
        assert_eq!(seed(invalid), None, "{invalid}");
    }
    let mut config = Config::default();
    config.set("cluster.seeds", " a, b:1 ,a, [::1]:7 ").unwrap();
    assert_eq!(config.cluster.seeds, ["a", "b:1", "[::1]:7"]);
    assert_eq!(config.parsed_seeds().count(), 3);
    assert!(config.set("cluster.seeds", "a b").unwrap_err().contains("host names"));
    config.set("cluster.seeds", "").unwrap();
    assert!(config.cluster.seeds.is_empty());
    let too_many_seeds: Vec<String> = (0..65).map(|number| format!("n{number}")).collect();
    assert!(config.set("cluster.seeds", &too_many_seeds.join(",")).is_err());
}

#[test]
fn seeds_require_fixed_ports() {
    let mut config = Config::default();
    config.set("listen.address", "0.0.0.0").unwrap();
    config.validate().unwrap();
    config.set("cluster.seeds", "10.0.0.1").unwrap();
    config.validate().unwrap();
    config.set("listen.storage_port", "0").unwrap();
    assert!(config.validate().unwrap_err().contains("listen.storage_port is 0"));
}

#[test]
fn password_is_never_displayed() {
    let mut config = Config::default();
    config.set("auth.superuser_password", "hunter2").unwrap();
    assert_eq!(config.auth.superuser_password.as_ref().unwrap().expose(), "hunter2");
    let printed = config.to_toml();
    assert!(!format!("{config:?}{printed}").contains("hunter2"));
    assert!(Config::default().keys().set_file("printed.toml", &printed).is_err());

    for malformed in ["hunter2", "\"hunter2", "'a' hunter2", "['hunter2']"] {
        let text = format!("[auth]\nsuperuser_password = {malformed}\n");
        let error = Config::default().keys().set_file("a.toml", &text).unwrap_err().to_string();
        assert!(error.starts_with("a.toml:2") && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn incomplete_tls_settings_are_rejected() {
    let mut config = Config::default();
    let mut error_after = |key, value| {
        config.set(key, value).unwrap();
        config.validate().err().unwrap_or_default()
    };
    assert!(error_after("tls.internode", "required").contains("tls.certificate_file"));
    assert!(error_after("tls.certificate_file", "node.pem").contains("tls.key_file"));
    assert!(error_after("tls.key_file", "node.key").contains("tls.ca_file"));
    assert_eq!(error_after("tls.ca_file", "ca.pem"), "");
    assert!(error_after("tls.require_client_auth", "true").contains("tls.client = required"));
}

#[test]
fn thresholds_parse_units_and_can_be_disabled() {
    let mut config = Config::default();
    config.set("guardrails.tables_fail_threshold", "12").unwrap();
    config.set("guardrails.batch_size_warn_threshold", "-1").unwrap();
    config.set("guardrails.maximum_timestamp_warn_threshold", "1d").unwrap();
    assert!(
        config.guardrails.tables.is_exceeded_by(13) && !config.guardrails.tables.is_exceeded_by(12)
    );
    assert_eq!(config.guardrails.batch_size.warn(), u64::MAX);
    assert_eq!(config.guardrails.maximum_timestamp.warn(), 86_400_000_000);
    let value_of = |name| settings(&config).find(|(key, _)| *key == name).unwrap().1;
    assert_eq!(value_of("guardrails.batch_size_warn_threshold"), "-1");
    assert_eq!(value_of("guardrails.batch_size_fail_threshold"), "50KiB");
    assert_eq!(value_of("guardrails.maximum_timestamp_warn_threshold"), "1d");
    let error = config.set("guardrails.tables_fail_threshold", "0").unwrap_err();
    assert!(error.ends_with("'0' is not an integer from 1 to 2147483647, or -1 to disable"));
    assert!(config.set("guardrails.coordinator_read_size_fail_threshold", "-1").is_err());
}

#[test]
fn lists_are_comma_separated() {
    let mut config = Config::default();
    config.set("guardrails.read_consistency_levels_disallowed", "all, LOCAL_ONE").unwrap();
    let levels = &config.guardrails.read_consistency_levels_disallowed;
    assert_eq!(levels, &[Consistency::All, Consistency::LocalOne]);
    config.set("guardrails.table_properties_ignored", "comment").unwrap();
    assert_eq!(config.guardrails.table_properties_ignored, ["comment"]);
    config.set("guardrails.table_properties_ignored", " ").unwrap();
    assert!(config.guardrails.table_properties_ignored.is_empty());
    for invalid in ["all,,one", "most", "all,"] {
        assert!(config.set("guardrails.read_consistency_levels_warned", invalid).is_err());
    }
}

#[test]
fn warn_threshold_beyond_fail_threshold_is_rejected() {
    let mut config = Config::default();
    config.set("guardrails.tables_warn_threshold", "50").unwrap();
    config.validate().unwrap();
    config.set("guardrails.tables_fail_threshold", "30").unwrap();
    let message = "The warn threshold 50 for tables_warn_threshold should be lower than the \
                    fail threshold 30";
    assert!(config.validate().unwrap_err().ends_with(message));
    let mut config = Config::default();
    config.set("guardrails.minimum_replication_factor_warn_threshold", "2").unwrap();
    config.set("guardrails.minimum_replication_factor_fail_threshold", "3").unwrap();
    assert!(config.validate().unwrap_err().contains("should be greater than"));
}

#[test]
fn too_little_memory_is_rejected_with_the_minimum() {
    let check = |available_bytes, option| {
        let mut config = Config::for_server();
        config.keys().set_option(option).unwrap();
        config.sized_for(available_bytes).check_memory()
    };
    check(256 * MIB, "memory_limit=auto").unwrap();
    for (available_bytes, option) in [
        (200 * MIB, "memory_limit=auto"),
        (200 * MIB, "memory_limit=1GiB"),
        (GIB, "memory_limit=200MiB"),
    ] {
        let error = check(available_bytes, option).unwrap_err();
        assert!(error.contains("at least 256MiB of memory, but is limited to 200MiB"), "{error}");
    }
    let error = check(GIB, "cache.file_cache_size=1GiB").unwrap_err();
    assert!(error.contains("at least 1280MiB"), "{error}");
}

#[test]
fn only_an_automatic_block_cache_grows() {
    let growth_mib = |option| {
        let mut config = Config::for_server();
        config.keys().set_option(option).unwrap();
        config.sized_for(64 * GIB).block_cache_growth / MIB
    };
    assert_eq!(growth_mib("memory_limit=1GiB"), 0);
    assert_eq!(growth_mib("memory_limit=2GiB"), 384);
    assert_eq!(growth_mib("cache.file_cache_size=1GiB"), 0);
    assert_eq!(growth_mib("memtable.heap_space=40GiB"), 0);
}
