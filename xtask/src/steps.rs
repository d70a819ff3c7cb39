//! The steps of CI and of the extended tier. docs/testing.md describes the suites.

use std::io;

/// Bash commands that run in the root of the repository, until one fails.
pub(crate) struct Step {
    pub(crate) name: &'static str,
    pub(crate) summary: &'static str,
    /// Earlier steps that must pass first.
    pub(crate) needs: &'static [&'static str],
    /// Earlier steps that must pass first if they were selected, so that cheap failures come first.
    pub(crate) after: &'static [&'static str],
    pub(crate) commands: &'static [&'static str],
}

/// Makes `cargo test` print the time of each test.
const TIME_TESTS: &str = "host=$(rustc --print host-tuple | tr a-z- A-Z_); export CARGO_TARGET_${host}_RUNNER=$PWD/xtask/timed-test";

/// After the build, the longest steps come first. Those that cannot time out run with `nice`, in the
/// time that the others spend waiting.
pub(crate) const CI: &[Step] = &[
    Step {
        name: "format",
        summary: "Formatting",
        needs: &[],
        after: &[],
        commands: &["cargo fmt --all --check"],
    },
    Step {
        name: "dependencies",
        summary: "Licences, bans, sources and features of the dependencies",
        needs: &[],
        after: &["format"],
        commands: &[
            "tests/harness/cargo-deny --locked check licenses bans sources",
            "tests/harness/features/check",
        ],
    },
    Step {
        name: "packages",
        summary: "Installs what the other suites need",
        needs: &[],
        after: &["dependencies"],
        commands: &[
            "tests/harness/install-packages",
            // Concurrent Maven processes can corrupt the plugins that both download.
            "tests/harness/cassandra fetch",
            // The Python suites would otherwise wait for this, each in one of the job slots.
            "tests/harness/environment",
        ],
    },
    Step {
        name: "lint",
        summary: "The linters of Python, shell, Go and JavaScript, and Python's type checker",
        needs: &["packages"],
        after: &[],
        commands: &["tests/lint/run"],
    },
    Step {
        name: "binaries",
        summary: "Compiles and lints the libraries and programs",
        needs: &[],
        after: &["format"],
        commands: &[
            // The container image needs a static binary.
            "export RUSTC_WRAPPER=$PWD/tests/distribution/containers/rustc-static",
            // Selecting a test gives the dependencies the same features as in `cargo test`.
            "cargo build --workspace --bins --test tidy --locked --keep-going --timings",
            "cp target/cargo-timings/cargo-timing.html target/xtask/timings/binaries.html",
        ],
    },
    Step {
        name: "build",
        summary: "Compiles and lints the tests, examples and benchmarks",
        needs: &["binaries"],
        after: &[],
        commands: &[
            "nice cargo build --workspace --all-targets --locked --keep-going --timings",
            "cp target/cargo-timings/cargo-timing.html target/xtask/timings/build.html",
        ],
    },
    Step {
        name: "tests",
        summary: "The README's test command",
        needs: &["build"],
        after: &[],
        commands: &[TIME_TESTS, "cargo test --workspace --locked --no-fail-fast"],
    },
    Step {
        name: "seeds",
        summary: "The further seeds of each simulation",
        needs: &["build"],
        after: &[],
        commands: &[
            TIME_TESTS,
            "nice cargo test --workspace --locked --test it -- --ignored more_seeds",
        ],
    },
    Step {
        name: "drivers",
        summary: "Python, Java, Go and Node.js drivers, and cqlsh",
        needs: &["packages", "binaries"],
        after: &[],
        commands: &["tests/run drivers target/debug/helenus"],
    },
    Step {
        name: "conformance",
        summary: "Comparison with a running Cassandra",
        needs: &["packages", "binaries"],
        after: &[],
        commands: &["BINARIES=target/debug tests/compatibility/conformance/run ci"],
    },
    Step {
        name: "containers",
        summary: "The image, Compose and Testcontainers",
        needs: &["packages", "binaries"],
        after: &[],
        commands: &[
            "compose='node3-node1-node2 or by_name or no_row_is_lost or wiped or secure'",
            "image='test_image or testcontainers or discover'",
            "tests/run containers target/debug/helenus -k \"$compose or $image\"",
        ],
    },
    Step {
        name: "migration",
        summary: "Migration and import from Cassandra",
        needs: &["packages", "binaries"],
        after: &[],
        commands: &["tests/run migration target/debug/helenus"],
    },
    Step {
        name: "cdc",
        summary: "Change data capture with Kafka",
        needs: &["packages", "binaries"],
        after: &[],
        commands: &["tests/run cdc target/debug/helenus"],
    },
    Step {
        name: "console",
        summary: "The web console in Chromium",
        needs: &["packages", "binaries"],
        after: &[],
        commands: &["tests/run console target/debug/helenus"],
    },
    Step {
        name: "site",
        summary: "The documentation's links and examples",
        needs: &["packages", "binaries"],
        after: &[],
        commands: &["tests/run site target/debug/helenus"],
    },
    Step {
        name: "monitoring",
        summary: "Alerts and dashboards with Prometheus",
        needs: &["packages", "binaries"],
        after: &[],
        commands: &["tests/run monitoring target/debug/helenus"],
    },
    Step {
        name: "linearizability",
        summary: "Lightweight transactions under faults",
        needs: &["packages", "binaries"],
        after: &[],
        commands: &[
            "tests/faults/linearizability/run target/debug/helenus --duration 30s --seed 1",
        ],
    },
    Step {
        name: "gray",
        summary: "Three gray failures on real processes",
        needs: &["packages", "binaries"],
        after: &[],
        commands: &[
            "tests/run gray target/debug/helenus -k 'failed_disk or cut_link or rolled_back'",
            "tests/run gray target/debug/helenus -k erased_seed",
        ],
    },
    Step {
        name: "attacks",
        summary: "Statements that try to hold a node's threads",
        needs: &["packages", "binaries"],
        after: &[],
        commands: &["tests/run attacks target/debug/helenus"],
    },
    Step {
        name: "model",
        summary: "The protocol of transactions in the model checker Spin",
        needs: &["packages"],
        after: &[],
        commands: &["tests/simulation/model/run"],
    },
    Step {
        name: "wheel",
        summary: "The wheel and its pytest fixtures",
        needs: &["packages", "binaries"],
        after: &[],
        commands: &["tests/run wheel target/debug/helenus"],
    },
    Step {
        name: "s3",
        summary: "Backups to an S3 server",
        needs: &["packages", "build"],
        after: &[],
        commands: &[
            "tests/harness/with-s3 cargo test --workspace --locked --test it -- --ignored ::s3_",
        ],
    },
    Step {
        name: "privileged",
        summary: "Tests that mount file systems, create networks or run OpenSSL",
        needs: &["packages", "build"],
        after: &[],
        commands: &[
            "others='--skip ::s3_ --skip object_stores:: --skip mixed:: --skip more_seeds'",
            "cargo test --workspace --locked --test it -- --ignored $others",
            // Root ignores permissions, so the step `tests` may not have seen the rejection.
            "runner=\"target.'cfg(unix)'.runner='setpriv --bounding-set -dac_override'\"",
            "cargo test --workspace --locked --config \"$runner\" --test suite read_only_directory",
        ],
    },
    // Kubernetes takes a large share of the CPU, which tests with time limits would notice.
    Step {
        name: "kubernetes",
        summary: "Installs the Helm chart, and loses a volume",
        needs: &["packages", "binaries"],
        after: &["tests"],
        commands: &[
            "if [ ! -d /sys/fs/cgroup/memory ]; then echo 'skipped: needs cgroup v1'; exit; fi",
            "tests/run kubernetes target/debug/helenus",
        ],
    },
    Step {
        name: "embedded",
        summary: "The embedded driver alone",
        needs: &[],
        after: &["binaries"],
        commands: &[
            // The extended suite `features` lints it.
            "unset RUSTC_WORKSPACE_WRAPPER",
            // In the shared directory, `cargo test` would wait for its lock.
            "export CARGO_TARGET_DIR=target/embedded",
            "nice cargo check --package helenus-driver --no-default-features --features embedded --locked",
        ],
    },
];

pub(crate) const EXTENDED: &[Step] = &[
    Step {
        name: "packages",
        summary: "Installs what the other suites need",
        needs: &[],
        after: &[],
        commands: &["tests/harness/install-packages"],
    },
    Step {
        name: "build",
        summary: "The optimized binary",
        needs: &[],
        after: &[],
        commands: &["cargo build --release --locked"],
    },
    Step {
        name: "advisories",
        summary: "Known vulnerabilities of the dependencies",
        needs: &[],
        after: &[],
        commands: &["tests/harness/cargo-deny --locked check advisories"],
    },
    Step {
        name: "features",
        summary: "Clippy on each half of the driver",
        needs: &[],
        after: &[],
        commands: &[
            "driver='--package helenus-driver --no-default-features --locked'",
            "cargo clippy $driver --features embedded -- -D warnings",
            "cargo clippy $driver --features cluster -- -D warnings",
        ],
    },
    Step {
        name: "files",
        summary: "COPY against the files of PostgreSQL, pandas, DuckDB and pyarrow",
        needs: &[],
        after: &[],
        commands: &[
            "cargo clippy --package helenus-shell --features parquet --locked -- -D warnings",
            "cargo build --features parquet --locked",
            "tests/harness/install-packages --postgresql",
            "tests/run files target/debug/helenus",
        ],
    },
    Step {
        name: "emulators",
        summary: "Backups to emulators of Azure's and Google's object stores",
        needs: &[],
        after: &[],
        commands: &[
            "tests='cargo test --workspace --locked --test it -- --ignored'",
            "tests/harness/with-azurite $tests object_stores::azure_",
            "tests/harness/with-gcs $tests object_stores::google_emulator",
            "tests/harness/with-s3 --anonymous $tests object_stores::google_client",
        ],
    },
    Step {
        name: "windows",
        summary: "The driver's tests for Windows, under Wine",
        needs: &[],
        after: &[],
        commands: &["tests/distribution/platforms/run windows"],
    },
    Step {
        name: "arm",
        summary: "Storage, the driver and three nodes for ARM Linux, under QEMU",
        needs: &[],
        after: &[],
        commands: &["tests/distribution/platforms/run arm"],
    },
    Step {
        name: "macos",
        summary: "Type-checks all targets for macOS, and links the binary",
        needs: &[],
        after: &[],
        commands: &["tests/distribution/platforms/run macos"],
    },
    Step {
        name: "loom",
        summary: "The lock-free code in the model checker loom",
        needs: &[],
        after: &[],
        commands: &[
            "cargo test --locked --manifest-path tests/simulation/loom/Cargo.toml --target-dir target/loom",
        ],
    },
    Step {
        name: "seeds",
        summary: "Each simulation on $SIM_SEEDS (20) fresh seeds",
        needs: &[],
        after: &[],
        commands: &[
            "export SIM_FIRST=${SIM_FIRST:-$(date +%s)} SIM_SEEDS=${SIM_SEEDS:-20}",
            "cargo test --profile sim --package helenus-sim --test it -- --show-output",
        ],
    },
    Step {
        name: "mixed",
        summary: "The mixed simulation on $MIXED_SEEDS (200) fresh seeds, and its rare bugs",
        needs: &[],
        after: &[],
        commands: &[
            "cargo test --profile sim --package helenus-sim --test it mixed_seeds_ -- --ignored --nocapture",
            // That has built the binary. `cargo run` would select other features, and build again.
            "target/sim/helenus-sim ${SIM_FIRST:-$(date +%s)} --seeds ${MIXED_SEEDS:-200} --mixed",
        ],
    },
    Step {
        name: "scale",
        summary: "A simulation of $SIM_NODES (200) nodes with $SIM_TABLES (2000) tables",
        needs: &[],
        after: &[],
        commands: &[
            "export SIM_NODES=${SIM_NODES:-200} SIM_TABLES=${SIM_TABLES:-2000}",
            "cargo test --profile sim --package helenus-sim --test it node::scale -- --nocapture",
        ],
    },
    Step {
        name: "fuzz",
        summary: "Each fuzz target for $FUZZ_SECONDS (60)",
        needs: &[],
        after: &[],
        commands: &["tests/faults/fuzz/run ${FUZZ_SECONDS:-60}"],
    },
    Step {
        name: "attacks",
        summary: "Generated statements, for work that is undercharged or holds a thread",
        needs: &["build"],
        after: &[],
        commands: &["tests/run attacks target/release/helenus search"],
    },
    Step {
        name: "load",
        summary: "The load tests at full size",
        needs: &["build"],
        after: &[],
        commands: &["cargo test --workspace --test load -- --full --binary target/release/helenus"],
    },
    Step {
        name: "threads",
        summary: "The tests of the server, with 16 and 64 request threads",
        needs: &[],
        after: &[],
        commands: &[
            "HELENUS_WORKER_THREADS=16 cargo test --locked --package helenus --test it --test load",
            "HELENUS_WORKER_THREADS=64 cargo test --locked --package helenus --test it --test load",
        ],
    },
    Step {
        name: "differential",
        summary: "Comparison with Cassandra: the recorded cases, permissions, and a fresh seed",
        needs: &["packages"],
        after: &[],
        commands: &[
            "tests/compatibility/conformance/run verify",
            "CASSANDRA_VERSION=6.0-alpha2 tests/compatibility/conformance/run verify",
            "tests/compatibility/conformance/run permissions",
            "differential=\"tests/compatibility/conformance/run differential --seed $(date +%s)\"",
            "$differential --statements 10000",
            "NODES=3 $differential --module lwt --statements 3000",
            "CASSANDRA_VERSION=6.0-alpha2 $differential --module cassandra6 --statements 4000",
        ],
    },
    Step {
        name: "columns",
        summary: "Comparison with Cassandra on 50,000 statements, with column blocks forced",
        needs: &["packages"],
        after: &[],
        commands: &[
            "differential=\"tests/compatibility/conformance/run differential --seed $(date +%s)\"",
            "COLUMN_BLOCKS=1 $differential --statements 50000",
        ],
    },
    Step {
        name: "dialect",
        summary: "The dialect cassandra-5: 50,000 statements, the drivers and the applications",
        needs: &["packages", "build"],
        after: &[],
        commands: &[
            "differential=\"tests/compatibility/conformance/run differential --seed $(date +%s)\"",
            "STRICT=1 $differential --statements 50000",
            "export HELENUS_CQL_DIALECT=cassandra-5",
            // These test extensions.
            "others='not test_transactions and not test_upgrade and not test_aggregates'",
            "tests/run drivers target/release/helenus -k \"$others\"",
            "tests/run applications target/release/helenus -k \"$others\"",
        ],
    },
    Step {
        name: "upgrade",
        summary: "A rolling upgrade from the previous release, built from its commit",
        needs: &["packages", "build"],
        after: &[],
        commands: &["tests/run upgrade target/release/helenus"],
    },
    Step {
        name: "failover",
        summary: "Twenty node failures, with limits on the recovery time",
        needs: &["packages", "build"],
        after: &[],
        commands: &["CLUSTER_FAILURES=20 tests/run drivers target/release/helenus -k cluster"],
    },
    Step {
        name: "gray",
        summary: "Sick disks, links and clocks on real processes",
        needs: &["packages", "build"],
        after: &[],
        commands: &["tests/run gray target/release/helenus"],
    },
    Step {
        name: "expiry",
        summary: "The disk use of a time series on three nodes with fast clocks",
        needs: &["packages", "build"],
        after: &[],
        commands: &["tests/run expiry target/release/helenus"],
    },
    Step {
        name: "routing",
        summary: "Token-aware drivers through a join and weight changes",
        needs: &["packages", "build"],
        after: &[],
        commands: &[
            "cargo build --workspace --locked --example routing",
            "export RUST_ROUTING_CLIENT=$PWD/target/debug/examples/routing",
            "tests/run drivers target/release/helenus -k test_routing",
        ],
    },
    Step {
        name: "write-order",
        summary: "10,000 alternations of plain and conditional writes",
        needs: &["packages", "build"],
        after: &[],
        commands: &["ALTERNATIONS=10000 tests/run drivers target/release/helenus -k write_order"],
    },
    Step {
        name: "linearizability",
        summary: "Five minutes of each kind of transaction under faults",
        needs: &["packages", "build"],
        after: &[],
        commands: &[
            "tests/faults/linearizability/run target/release/helenus --duration 5m",
            "tests/faults/linearizability/run target/release/helenus --transactions --duration 5m",
        ],
    },
    Step {
        name: "model",
        summary: "The protocol of transactions in Spin, with the large scenarios",
        needs: &["packages"],
        after: &[],
        commands: &["tests/simulation/model/run --extended"],
    },
    Step {
        name: "applications",
        summary: "Temporal, Zipkin, Spring, Spark and others",
        needs: &["packages", "build"],
        after: &[],
        commands: &["tests/run applications target/release/helenus"],
    },
    Step {
        name: "integrations",
        summary: "DuckDB, Trino, LangChain, Airflow and the MCP Toolbox",
        needs: &["packages", "build"],
        after: &[],
        commands: &["tests/run integrations target/release/helenus"],
    },
    Step {
        name: "site",
        summary: "The examples in five languages, and the site in Chromium",
        needs: &["packages", "build"],
        after: &[],
        commands: &["tests/run site target/release/helenus --extended"],
    },
    Step {
        name: "junit",
        summary: "The JUnit example of an ephemeral node",
        needs: &["packages", "build"],
        after: &[],
        commands: &["EPHEMERAL_JUNIT=1 tests/run drivers target/release/helenus -k test_junit"],
    },
    Step {
        name: "jaeger",
        summary: "Traces in Jaeger",
        needs: &["packages", "build"],
        after: &[],
        commands: &["tests/harness/with-jaeger tests/run drivers target/release/helenus -k jaeger"],
    },
    Step {
        name: "cdc",
        summary: "Change data capture while nodes and Kafka fail",
        needs: &["packages", "build"],
        after: &[],
        commands: &["tests/run cdc target/release/helenus --extended"],
    },
    Step {
        name: "migration",
        summary: "Migration of a million rows; migration and import from Cassandra 6 and 3 nodes",
        needs: &["packages", "build"],
        after: &[],
        commands: &["tests/run migration target/release/helenus --extended"],
    },
    Step {
        name: "containers",
        summary: "All container tests, and the Helm chart",
        needs: &["packages", "build"],
        after: &[],
        commands: &["CLUSTER_FAILURES=20 tests/run containers target/release/helenus --extended"],
    },
    Step {
        name: "kubernetes",
        summary: "The Helm chart on a real Kubernetes: faults, scaling and upgrades under load",
        needs: &["packages", "build"],
        after: &[],
        commands: &["tests/run kubernetes target/release/helenus --extended"],
    },
    Step {
        name: "dockerfile",
        summary: "Builds the whole Dockerfile, and tests its image",
        needs: &["packages"],
        after: &[],
        commands: &["tests/distribution/containers/dockerfile"],
    },
];

/// Returns the named steps of `tier` and those that they need, or all steps if none is named.
pub(crate) fn select<'a>(tier: &'a [Step], names: &[&str]) -> io::Result<Vec<&'a Step>> {
    for name in names {
        if !tier.iter().any(|step| step.name == *name) {
            return Err(io::Error::other(format!(
                "unknown step '{name}'; `cargo xtask` lists them"
            )));
        }
    }
    let mut selected: Vec<&Step> = Vec::new();
    for step in tier.iter().rev() {
        let is_needed = selected.iter().any(|later| later.needs.contains(&step.name));
        if names.is_empty() || names.contains(&step.name) || is_needed {
            selected.push(step);
        }
    }
    selected.reverse();
    Ok(selected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_refer_to_earlier_steps() {
        for tier in [CI, EXTENDED, crate::dist::STEPS] {
            for (index, step) in tier.iter().enumerate() {
                select(&tier[..index], step.needs).unwrap();
                select(&tier[..index], step.after).unwrap();
            }
        }
    }

    #[test]
    fn selection_adds_only_the_needed_steps() {
        let steps = select(CI, &["console"]).unwrap();
        let names: Vec<&str> = steps.iter().map(|step| step.name).collect();
        assert_eq!(names, ["packages", "binaries", "console"]);
    }
}
