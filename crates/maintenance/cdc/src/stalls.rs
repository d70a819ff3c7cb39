//! Explains why queues are not being processed, as one wait for the whole node.

use std::collections::BTreeMap;
use std::time::Duration;

use helenus_jobs::Wait;
use helenus_jobs::task::TaskRegistry;
use helenus_platform::runtime::Runtime;
use helenus_platform::signal::Signal;
use helenus_replica::outbox::QueueId;
use parking_lot::Mutex;

/// A shorter stall is not reported, and a shorter recovery does not end the wait.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const REMEDY: &str = "captured changes are kept until they are published. To discard those of a \
                      table, run ALTER TABLE ... WITH cdc = false";

/// The queues whose last attempt has failed, with the reasons.
#[derive(Default)]
pub(crate) struct Stalls {
    reasons: Mutex<BTreeMap<QueueId, String>>,
    signal: Signal,
}

impl Stalls {
    pub(crate) fn set(&self, queue: QueueId, reason: String) {
        self.reasons.lock().insert(queue, reason);
        self.signal.notify_all();
    }

    pub(crate) fn clear(&self, queue: QueueId) {
        self.reasons.lock().remove(&queue);
    }

    fn describe(&self) -> Option<String> {
        let reasons = self.reasons.lock();
        let first = reasons.values().next()?;
        Some(match reasons.len() - 1 {
            0 => first.clone(),
            others => format!("{first} (and {others} more)"),
        })
    }

    /// Shows a task while any queue is stalled. Never completes.
    pub(crate) async fn report(&self, registry: &TaskRegistry, runtime: &dyn Runtime) {
        loop {
            self.signal.wait_until(|| !self.reasons.lock().is_empty()).await;
            runtime.sleep(CHECK_INTERVAL).await;
            let Some(reason) = self.describe() else { continue };
            let description = "publish captured changes".to_owned();
            let mut wait = Wait::start(registry, "change capture", description, REMEDY.to_owned());
            wait.set_reason(reason);
            loop {
                let version = self.signal.version();
                runtime.sleep(CHECK_INTERVAL).await;
                match self.describe() {
                    Some(reason) => wait.set_reason(reason),
                    None if self.signal.version() == version => break,
                    None => {}
                }
            }
            wait.finish(serde_json::Value::Null);
        }
    }
}
