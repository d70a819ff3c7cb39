//! Black-box tests of the `helenus` binary, as a process and through real drivers.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]
#![expect(clippy::print_stderr, reason = "node logs are printed with the failing test")]
#![expect(clippy::disallowed_methods, reason = "black-box tests bypass the platform traits")]

mod admin;
mod advice;
mod altered_columns;
mod auth;
mod authorization;
mod backup;
mod bad_frames;
mod bad_statements;
mod canary_client;
mod cdc;
mod certificates;
mod client_pool;
mod cluster;
mod cluster_admin;
mod cluster_failures;
mod compactions;
mod compression;
mod conformance;
mod console;
mod copy;
mod corruption;
mod data_directory;
mod demo;
mod descriptors;
mod dialects;
mod encryption;
mod ephemeral;
mod expensive;
mod explain;
mod full_disk;
mod guardrails;
mod indexes;
mod layouts;
mod limits;
mod node_names;
mod nodetool;
mod panics;
mod peer_authentication;
mod recovery;
mod reload;
mod remote_admin;
mod repair;
mod restore_access;
mod scylla_driver;
#[cfg(target_os = "linux")]
mod seed_addresses;
mod shell;
mod short_pages;
mod single_copy;
mod startup;
mod streaming;
mod sweep;
mod tasks;
mod tls;
mod topology;
mod transactions;
mod upgrade;
