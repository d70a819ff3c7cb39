//! Workload in which all clients contend for the same keys.

use cql_lite::wire::{Consistency, Rows};
use helenus_platform::clock::Clock;

use super::{ClientTask, Inspector, QueryError, QueryParams};
use crate::workload::locked;

/// Period for which all clients contend for one key.
const KEY_PERIOD_MILLIS: u128 = 250;

/// Returns the `[applied]` flag and the `owner` column of a result.
fn read_claim(rows: &Rows) -> Option<(bool, Option<String>)> {
    let row = rows.iter().next()?;
    let applied = row.first().copied().flatten()? == [1];
    let owner = rows.metadata.columns.iter().flatten().position(|column| column.name == "owner");
    let owner = owner.and_then(|index| row.get(index).copied().flatten());
    Some((applied, owner.map(|text| String::from_utf8_lossy(text).into_owned())))
}

impl ClientTask {
    pub(super) async fn claim(&mut self) {
        let key = (self.context.clock.monotonic().as_millis() / KEY_PERIOD_MILLIS) as u64;
        self.write_count += 1;
        let claimant = format!("c{}w{}", self.number, self.write_count);
        locked(&self.context.oracle).claims.begin(key, &claimant);
        let text =
            format!("INSERT INTO one.claims (k, owner) VALUES ({key}, '{claimant}') IF NOT EXISTS");
        let result = self.execute(&text, QueryParams::new(Consistency::Quorum)).await;
        let mut oracle = locked(&self.context.oracle);
        let violation = match result {
            Ok(rows) => match read_claim(&rows) {
                Some((true, _)) => oracle.claims.observe_owner(key, &claimant),
                Some((false, Some(owner))) => oracle.claims.observe_owner(key, &owner),
                _ => Some(format!(
                    "key {key}: result has neither a true [applied] flag nor an owner"
                )),
            },
            Err(QueryError::Rejected(_)) => {
                oracle.claims.reject(key, &claimant);
                None
            }
            Err(_) => None,
        };
        if let Some(message) = violation {
            oracle.record_violation(format!("client {}: {message}", self.number));
        } else {
            oracle.record_check();
        }
    }
}

impl Inspector {
    /// Returns the owner of `key`.
    pub(crate) async fn owner(&mut self, key: u64) -> Result<Option<String>, String> {
        let text = format!("SELECT owner FROM one.claims WHERE k = {key}");
        let rows = self.execute(&text, Consistency::One).await?;
        let owner = rows.iter().next().and_then(|row| row.first().copied().flatten());
        Ok(owner.map(|text| String::from_utf8_lossy(text).into_owned()))
    }
}
