//! Checks feature isolation: `cluster` does not compile the database, and `embedded` does not
//! compile the network driver, the simulator or the HTTP server.
#![expect(clippy::unwrap_used, reason = "tests report failure by panicking")]

use std::process::Command;

/// Returns the crates that are compiled when only `feature` is enabled, and their features as
/// `crate/feature`.
fn crates(feature: &str) -> Vec<String> {
    let arguments = ["tree", "--offline", "--locked", "-e", "normal", "--prefix", "none"];
    let mut tree = Command::new(env!("CARGO"));
    tree.args(arguments).args(["--format", "{p}|{f}"]);
    tree.args(["--no-default-features", "--features", feature]);
    // Resolve features as a dependent crate would, without the other workspace members.
    tree.env_remove("CARGO_RESOLVER_FEATURE_UNIFICATION");
    let output = tree.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    let mut crates = Vec::new();
    for line in text.lines() {
        let name = line.split(' ').next().unwrap();
        let features = line.trim_end_matches(" (*)").rsplit('|').next().unwrap();
        crates.push(name.to_owned());
        crates.extend(features.split(',').map(|feature| format!("{name}/{feature}")));
    }
    crates
}

#[test]
fn features_do_not_pull_in_unrelated_dependencies() {
    let (embedded, cluster) = (crates("embedded"), crates("cluster"));
    let has = |crates: &[String], name: &str| crates.iter().any(|candidate| candidate == name);
    assert!(has(&embedded, "helenus-node") && has(&cluster, "scylla"));
    assert!(!has(&embedded, "scylla"), "`embedded` depends on the network driver");
    assert!(!has(&embedded, "scylla-cql"), "`embedded` depends on the network driver");
    for cli_crate in ["clap", "reedline"] {
        assert!(!has(&embedded, cli_crate), "`embedded` depends on {cli_crate}");
    }
    assert!(has(&embedded, "helenus-driver/embedded"), "features are missing from the listing");
    for excluded in [
        "chrono",
        "helenus-admin",
        "helenus-backup/s3",
        "helenus-platform/simulation",
        "helenus-telemetry/exporter",
        "httparse",
        "hyper",
        "rust_decimal",
        "scylla-cql-core",
        "time",
        "prometheus-client",
    ] {
        assert!(!has(&embedded, excluded), "`embedded` depends on {excluded}");
    }
    assert!(!has(&cluster, "rustls") && has(&crates("tls"), "rustls"));
    for database_crate in ["helenus-node", "helenus-storage", "cql-lite"] {
        assert!(!has(&cluster, database_crate), "`cluster` depends on {database_crate}");
    }
}
