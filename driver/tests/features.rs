//! Checks feature isolation: `cluster` does not compile the database, and `embedded` does not
//! compile the network driver.
#![expect(clippy::unwrap_used, reason = "tests report failure by panicking")]

use std::process::Command;

/// Returns the crates that are compiled when only `feature` is enabled.
fn crates(feature: &str) -> Vec<String> {
    let arguments = ["tree", "--offline", "--locked", "-e", "normal", "--prefix", "none"];
    let mut tree = Command::new(env!("CARGO"));
    tree.args(arguments).args(["--no-default-features", "--features", feature]);
    let output = tree.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
}

#[test]
fn features_do_not_pull_in_unrelated_dependencies() {
    let (embedded, cluster) = (crates("embedded"), crates("cluster"));
    let has = |crates: &[String], name: &str| crates.iter().any(|candidate| candidate == name);
    assert!(has(&embedded, "helenus-node") && has(&cluster, "scylla"));
    assert!(!has(&embedded, "scylla"), "`embedded` depends on the network driver");
    assert!(!has(&embedded, "scylla-cql"), "`embedded` depends on the network driver");
    for terminal in ["clap", "reedline"] {
        assert!(!has(&embedded, terminal), "`embedded` depends on {terminal}");
    }
    for database in ["helenus-node", "helenus-storage", "cql-lite"] {
        assert!(!has(&cluster, database), "`cluster` depends on {database}");
    }
}
