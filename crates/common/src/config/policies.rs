//! What a node does when its disk fails it, under Cassandra's names.

use super::key::{Key, Range};

/// What follows when an SSTable is damaged or cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFailurePolicy {
    /// Reads that need it fail, everything else is served.
    Ignore,
    /// If the disk refused to read it, the node serves nobody any more.
    Stop,
    /// The same also if it was read and is damaged.
    StopParanoid,
    /// In both cases the process ends.
    Die,
}

/// What follows when the commit log or the manifest cannot be written or synced. Whatever it is,
/// no write is taken from then on until a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitFailurePolicy {
    /// Reads are served.
    StopCommit,
    /// The node serves nobody any more.
    Stop,
    /// The process ends.
    Die,
}

const DISK: [(&str, DiskFailurePolicy); 5] = [
    ("best_effort", DiskFailurePolicy::Ignore),
    ("ignore", DiskFailurePolicy::Ignore),
    ("stop", DiskFailurePolicy::Stop),
    ("stop_paranoid", DiskFailurePolicy::StopParanoid),
    ("die", DiskFailurePolicy::Die),
];

const COMMIT: [(&str, CommitFailurePolicy); 3] = [
    ("stop_commit", CommitFailurePolicy::StopCommit),
    ("stop", CommitFailurePolicy::Stop),
    ("die", CommitFailurePolicy::Die),
];

fn of<T: Copy>(words: &[(&str, T)], text: &str) -> Option<T> {
    words.iter().find(|(word, _)| *word == text).map(|(_, policy)| *policy)
}

fn word<T: PartialEq>(words: &[(&'static str, T)], policy: &T) -> String {
    words.iter().find(|(_, other)| other == policy).map_or("", |(word, _)| *word).to_owned()
}

pub(super) const DISK_FAILURE_POLICY: Key = Key {
    name: "disk_failure_policy",
    help: "What follows when an SSTable is damaged or cannot be read. best_effort, or ignore: \
           reads that need it fail, everything else is served. stop: if the disk refuses to read \
           it, the node serves nobody and says goodbye to the others, but can be looked at. \
           stop_paranoid: also if it is damaged. die: in both cases the process ends.",
    range: Range::Choice(&["best_effort", "ignore", "stop", "stop_paranoid", "die"]),
    set: |config, text| {
        config.disk_failure_policy = of(&DISK, text)?;
        Some(())
    },
    show: |config| word(&DISK, &config.disk_failure_policy),
};

pub(super) const COMMIT_FAILURE_POLICY: Key = Key {
    name: "commit_failure_policy",
    help: "What follows when the commit log cannot be written or synced: no write is taken until \
           a restart, and, stop_commit: reads are served; stop: the node serves nobody and says \
           goodbye to the others, but can be looked at; die: the process ends. A full disk is no \
           such failure: writes go on when there is room.",
    range: Range::Choice(&["stop_commit", "stop", "die"]),
    set: |config, text| {
        config.commit_failure_policy = of(&COMMIT, text)?;
        Some(())
    },
    show: |config| word(&COMMIT, &config.commit_failure_policy),
};
