//! Requests of the multi-partition workload: their CQL, and the meaning of their results.

use std::fmt;

use cql_lite::types::serialization::list_elements;
use cql_lite::wire::Rows;

use crate::cluster::serializability::TransactionId;
use crate::cluster::transaction::applied_flag;
use crate::cluster::workload::bigint;

/// The names of the tables, and their `transactional_mode`.
pub(super) const TABLES: [(&str, &str); 3] =
    [("sim.lists", "full"), ("sim.mixed", "mixed_reads"), ("second.lists", "full")];
pub(super) const COLUMNS: &str =
    "p bigint, c bigint, l list<bigint>, balance bigint, PRIMARY KEY (p, c)";

/// Identifies a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    /// An index into [`TABLES`].
    pub(super) table: usize,
    pub(super) partition: u64,
    pub(super) row: u64,
}

impl Key {
    fn table_name(self) -> &'static str {
        TABLES[self.table].0
    }

    fn restriction(self) -> String {
        format!("WHERE p = {} AND c = {}", self.partition, self.row)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}/{}", self.table_name(), self.partition, self.row)
    }
}

/// The contents of a row. An absent row has the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Row {
    /// The transactions that have written the row.
    pub(super) list: Vec<TransactionId>,
    pub(super) balance: Option<i64>,
}

impl Row {
    pub(super) fn decode(list: Option<&[u8]>, balance: Option<&[u8]>) -> Option<Row> {
        let mut row = Row { list: Vec::new(), balance: bigint(balance).map(u64::cast_signed) };
        if let Some(list) = list {
            for element in list_elements(list).ok()? {
                row.list.push(bigint(element.ok())? as usize);
            }
        }
        Some(row)
    }
}

/// A write to one row. Each also appends the transaction's id to the row's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Append,
    SetBalance(i64),
    AddToBalance(i64),
}

/// A condition on the first row that a request reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    ListEquals(Vec<TransactionId>),
    BalanceAtLeast(i64),
}

impl Condition {
    pub(super) fn holds(&self, row: &Row) -> bool {
        match self {
            Condition::ListEquals(list) => row.list == *list,
            Condition::BalanceAtLeast(amount) => row.balance >= Some(*amount),
        }
    }
}

/// The kind of statement that a request is sent as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// `BEGIN TRANSACTION`.
    Transaction,
    /// A `SELECT` of the same row in one or more partitions of one table.
    Select,
    /// An `UPDATE` of the same row in one or more partitions of one table.
    Update,
    /// An `UPDATE` of one row with [`Condition::ListEquals`].
    ConditionalUpdate,
    LoggedBatch,
    UnloggedBatch,
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) form: Form,
    pub(super) reads: Vec<Key>,
    pub(super) condition: Option<Condition>,
    pub(super) writes: Vec<(Key, Change)>,
}

impl Request {
    /// Returns an unconditional request.
    pub(super) fn new(form: Form, reads: &[Key], appends: &[Key]) -> Request {
        let writes = appends.iter().map(|key| (*key, Change::Append)).collect();
        Request { form, reads: reads.to_vec(), condition: None, writes }
    }

    pub(super) fn written_keys(&self) -> Vec<Key> {
        self.writes.iter().map(|(key, _)| *key).collect()
    }

    pub(super) fn cql(&self, id: TransactionId) -> String {
        let update = |(key, change): &(Key, Change)| {
            let balance = match *change {
                Change::Append => String::new(),
                Change::SetBalance(amount) => format!(", balance = {amount}"),
                Change::AddToBalance(amount @ ..0) => format!(", balance -= {}", -amount),
                Change::AddToBalance(amount) => format!(", balance += {amount}"),
            };
            format!("UPDATE {} SET l += [{id}]{balance} {}", key.table_name(), key.restriction())
        };
        let updates: String = self.writes.iter().map(|write| update(write) + "; ").collect();
        match self.form {
            Form::Transaction => self.transaction_cql(&updates),
            Form::Select => {
                let table = self.reads[0].table_name();
                format!("SELECT p, l, balance FROM {table} {}", restriction(&self.reads))
            }
            Form::Update => {
                let keys = self.written_keys();
                format!("UPDATE {} SET l += [{id}] {}", keys[0].table_name(), restriction(&keys))
            }
            Form::ConditionalUpdate => {
                let expected = match &self.condition {
                    Some(Condition::ListEquals(list)) if !list.is_empty() => format!("{list:?}"),
                    _ => "null".to_owned(),
                };
                format!("{} IF l = {expected}", update(&self.writes[0]))
            }
            Form::LoggedBatch => format!("BEGIN BATCH {updates}APPLY BATCH"),
            Form::UnloggedBatch => format!("BEGIN UNLOGGED BATCH {updates}APPLY BATCH"),
        }
    }

    fn transaction_cql(&self, updates: &str) -> String {
        let mut text = "BEGIN TRANSACTION ".to_owned();
        let mut selectors = Vec::new();
        for (index, key) in self.reads.iter().enumerate() {
            let table = key.table_name();
            text += &format!("LET r{index} = (SELECT * FROM {table} {}); ", key.restriction());
            selectors.push(format!("r{index}.l, r{index}.balance"));
        }
        if !selectors.is_empty() {
            text += &format!("SELECT {}; ", selectors.join(", "));
        }
        let condition = match &self.condition {
            None => return format!("{text}{updates}COMMIT TRANSACTION"),
            Some(Condition::ListEquals(list)) if list.is_empty() => "r0.l IS NULL".to_owned(),
            Some(Condition::ListEquals(list)) => format!("r0.l = {list:?}"),
            Some(Condition::BalanceAtLeast(amount)) => format!("r0.balance >= {amount}"),
        };
        format!("{text}IF {condition} THEN {updates}END IF COMMIT TRANSACTION")
    }

    /// Returns one row for each of [`Self::reads`], or `None` if the result is malformed.
    pub(super) fn decode(&self, result: &Rows) -> Option<Vec<Row>> {
        if self.reads.is_empty() {
            return result.is_empty().then(Vec::new);
        }
        if self.form == Form::Select {
            let mut rows = vec![Row::default(); self.reads.len()];
            for cells in result.iter() {
                let [partition, list, balance] = cells[..] else { return None };
                let partition = bigint(partition)?;
                let index = self.reads.iter().position(|key| key.partition == partition)?;
                rows[index] = Row::decode(list, balance)?;
            }
            return Some(rows);
        }
        let cells = result.iter().next()?;
        if self.form == Form::ConditionalUpdate {
            let Some(Condition::ListEquals(expected)) = &self.condition else { return None };
            if applied_flag(result)? {
                return Some(vec![Row { list: expected.clone(), balance: None }]);
            }
            let row = Row::decode(cells.get(1).copied().flatten(), None)?;
            return (row.list != *expected).then(|| vec![row]);
        }
        if result.len() != 1 || cells.len() != 2 * self.reads.len() {
            return None;
        }
        cells.chunks(2).map(|pair| Row::decode(pair[0], pair[1])).collect()
    }
}

/// Returns the `WHERE` clause for keys that differ only in their partition.
fn restriction(keys: &[Key]) -> String {
    if let [key] = keys {
        return key.restriction();
    }
    let partitions: Vec<String> = keys.iter().map(|key| key.partition.to_string()).collect();
    format!("WHERE p IN ({}) AND c = {}", partitions.join(", "), keys[0].row)
}
