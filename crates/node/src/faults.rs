//! What follows when the disk fails the node, beyond that reads and writes which need it are
//! refused: `disk_failure_policy` and `commit_failure_policy`.

use std::sync::OnceLock;
use std::time::Duration;

use helenus_platform::signal::Signal;
use helenus_storage::ErrorKind;

use super::Node;
use super::background::wait;
use helenus_common::config::{CommitFailurePolicy, Config, DiskFailurePolicy};

/// How often the node looks at its disk.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// What the policies have come to.
#[derive(Debug, Default)]
pub(super) struct Faults {
    /// The process must end, for this reason.
    fatal: OnceLock<String>,
    /// The node serves nobody any more, for this reason.
    stopped: OnceLock<String>,
    moved: Signal,
}

impl Faults {
    /// Why the process must end, if it must.
    pub(super) fn fatal(&self) -> Option<&str> {
        self.fatal.get().map(String::as_str)
    }

    /// Why the node serves nobody, if that is because of its disk.
    pub(super) fn stopped(&self) -> Option<&str> {
        self.stopped.get().map(String::as_str)
    }

    /// Moves when it must.
    pub(super) fn moved(&self) -> &Signal {
        &self.moved
    }
}

/// How far the node goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// It serves nobody any more, and can be looked at.
    Stop,
    /// The process ends.
    Die,
}

/// Whether any failure can ask for more than that requests are refused.
pub(super) fn is_watched(config: &Config) -> bool {
    config.disk_failure_policy != DiskFailurePolicy::Ignore
        || config.commit_failure_policy != CommitFailurePolicy::StopCommit
}

impl Node {
    /// Looks at the disk until it has failed in a way that a policy names, or the node stops.
    pub(super) async fn watch_disk(self) {
        let stopped = &self.shared.stopped;
        loop {
            let epoch = stopped.epoch();
            if self.is_stopping() {
                return;
            }
            match self.disk_failure() {
                Some((Step::Die, why)) => {
                    drop(self.shared.faults.fatal.set(why));
                    self.shared.faults.moved.notify_all();
                    return;
                }
                Some((Step::Stop, why)) => {
                    tracing::error!(
                        "the node serves nobody until it is restarted, as its policy for \
                         failures of the disk says: {why}"
                    );
                    drop(self.shared.faults.stopped.set(why));
                    self.engine().drain();
                    self.retire().await;
                    return;
                }
                None => {}
            }
            wait(self.world().runtime.as_ref(), LOOK_EVERY, stopped, epoch).await;
        }
    }

    /// The failure that asks for most, and for what.
    fn disk_failure(&self) -> Option<(Step, String)> {
        let (config, engine) = (self.config(), self.engine());
        let of_commit = match config.commit_failure_policy {
            CommitFailurePolicy::StopCommit => None,
            CommitFailurePolicy::Stop => Some(Step::Stop),
            CommitFailurePolicy::Die => Some(Step::Die),
        };
        let of_damage = |kind| match config.disk_failure_policy {
            DiskFailurePolicy::Ignore => None,
            DiskFailurePolicy::Stop => (kind == ErrorKind::Io).then_some(Step::Stop),
            DiskFailurePolicy::StopParanoid => Some(Step::Stop),
            DiskFailurePolicy::Die => Some(Step::Die),
        };
        let commit = of_commit.and_then(|step| Some((step, engine.failure()?.to_string())));
        let damages = engine.damages().into_iter().filter_map(|damage| {
            let why = format!("{}: {}", damage.path.display(), damage.why);
            Some((of_damage(damage.kind)?, why))
        });
        commit.into_iter().chain(damages).max_by_key(|(step, _)| *step)
    }
}
