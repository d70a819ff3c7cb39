//! The bank workload: transfers between accounts, and audits of their total.
//!
//! Every write also appends to the account's list, so the cycle check covers transfers too, and
//! each balance can be checked against the transfers that led to it.

use std::collections::BTreeMap;

use helenus_platform::random::Random;

use super::request::{Change, Condition, Form, Key, Request, Row, TABLES};
use super::sample;
use crate::cluster::serializability::TransactionId;

const ACCOUNTS: u64 = 4;
const OPENING_BALANCE: i64 = 10;
/// Above the partitions of the list-append workload.
const FIRST_PARTITION: u64 = 1_000_000;
/// Number of transfers after which the clients move to new accounts, which keeps the lists short.
const TRANSFERS_MAX: u64 = 30;

#[derive(Debug, Default)]
pub(super) struct Bank {
    /// Whether the accounts avoid the last table, which is in another keyspace.
    pub(super) has_one_keyspace: bool,
    /// Identifies the current set of accounts.
    generation: u64,
    is_open: bool,
    transfers: u64,
    /// The amount that each transaction adds to each account.
    amounts: BTreeMap<(TransactionId, Key), i64>,
}

impl Bank {
    fn accounts(&self) -> Vec<Key> {
        let table_count = TABLES.len() - usize::from(self.has_one_keyspace);
        let account = |index: u64| {
            let partition = FIRST_PARTITION + self.generation * ACCOUNTS + index;
            Key { table: partition as usize % table_count, partition, row: 0 }
        };
        (0..ACCOUNTS).map(account).collect()
    }

    pub(super) fn generate(&mut self, random: &dyn Random) -> Request {
        if self.transfers >= TRANSFERS_MAX {
            self.generation += 1;
            self.is_open = false;
            self.transfers = 0;
        }
        let accounts = self.accounts();
        if !self.is_open {
            let open = |key: &Key| (*key, Change::SetBalance(OPENING_BALANCE));
            return Request {
                form: Form::Transaction,
                reads: vec![accounts[0]],
                condition: Some(Condition::ListEquals(Vec::new())),
                writes: accounts.iter().map(open).collect(),
            };
        }
        if random.next_bool(0.3) {
            return Request::new(Form::Transaction, &accounts, &[]);
        }
        let pair = sample(random, accounts, 2);
        let amount = 1 + random.below(OPENING_BALANCE as u64) as i64;
        Request {
            form: Form::Transaction,
            reads: pair[..=random.below(2) as usize].to_vec(),
            condition: Some(Condition::BalanceAtLeast(amount)),
            writes: vec![
                (pair[0], Change::AddToBalance(-amount)),
                (pair[1], Change::AddToBalance(amount)),
            ],
        }
    }

    pub(super) fn invoke(&mut self, id: TransactionId, request: &Request) {
        for (key, change) in &request.writes {
            if let Change::SetBalance(amount) | Change::AddToBalance(amount) = change {
                self.amounts.insert((id, *key), *amount);
            }
        }
    }

    /// Checks the rows that a successful request read. Returns whether it was a transfer or an
    /// audit, as an event name.
    pub(super) fn observe(
        &mut self,
        request: &Request,
        rows: &[Row],
    ) -> Result<Option<&'static str>, String> {
        for (key, row) in request.reads.iter().zip(rows) {
            let amounts = row.list.iter().filter_map(|id| self.amounts.get(&(*id, *key)));
            let expected: i64 = amounts.sum();
            if row.balance.unwrap_or(0) != expected || expected < 0 {
                return Err(format!("wrong balance: {key} is {row:?}, with a sum of {expected}"));
            }
        }
        let accounts = self.accounts();
        if request.reads == accounts && request.writes.is_empty() {
            let total: i64 = rows.iter().filter_map(|row| row.balance).sum();
            if total != OPENING_BALANCE * ACCOUNTS as i64 {
                return Err(format!("wrong total of {total}: {rows:?}"));
            }
            return Ok(Some("audits"));
        }
        match &request.condition {
            Some(Condition::ListEquals(_)) if request.reads[0] == accounts[0] => {
                self.is_open = true
            }
            Some(condition @ Condition::BalanceAtLeast(_)) if condition.holds(&rows[0]) => {
                self.transfers += 1;
                return Ok(Some("transfers"));
            }
            _ => {}
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::random::SeededRandom;

    use super::*;

    #[test]
    fn audit_rejects_a_torn_transfer_and_an_unexplained_balance() {
        let mut bank = Bank::default();
        let opening = bank.generate(&SeededRandom::new(0));
        bank.invoke(0, &opening);
        let accounts = bank.accounts();
        let mut transfer = Request::new(Form::Transaction, &[], &[]);
        transfer.writes.push((accounts[0], Change::AddToBalance(-3)));
        transfer.writes.push((accounts[1], Change::AddToBalance(3)));
        bank.invoke(1, &transfer);

        let audit = Request::new(Form::Transaction, &accounts, &[]);
        let mut rows = vec![Row { list: vec![0], balance: Some(10) }; accounts.len()];
        rows[0] = Row { list: vec![0, 1], balance: Some(7) };
        assert!(bank.observe(&audit, &rows).unwrap_err().starts_with("wrong total of 37"));
        rows[1].balance = Some(13);
        assert!(bank.observe(&audit, &rows).unwrap_err().starts_with("wrong balance"));
        rows[1].list.push(1);
        assert_eq!(bank.observe(&audit, &rows), Ok(Some("audits")));
    }
}
