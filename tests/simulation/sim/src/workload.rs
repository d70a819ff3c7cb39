//! The single-node workload.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helenus_driver::value::Counter;
use helenus_driver::{Error, Prepared, Session};
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::{Runtime, SimRuntime};
use parking_lot::{Mutex, MutexGuard};

use crate::oracle::{Oracle, Value};

/// Number of keys that only one client writes.
pub(crate) const KEYS_PER_CLIENT: u64 = 8;
/// Rows share partitions, so that there are slices to read.
const ROWS_PER_PARTITION: u64 = 4;
const COUNTERS: u64 = 3;
/// Registers, which conditional writes increment, are tracked as oracle counters from this id on.
const FIRST_REGISTER: u64 = 1000;
const REGISTERS: u64 = 2;

/// Schema of the workload.
pub(crate) const SCHEMA: &[&str] = &[
    "CREATE KEYSPACE sim WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}",
    "CREATE TABLE sim.rows (p bigint, c bigint, v text, PRIMARY KEY (p, c))",
    "CREATE TABLE sim.counts (k bigint PRIMARY KEY, n counter)",
    "CREATE TABLE sim.registers (k bigint PRIMARY KEY, n bigint)",
];

/// The workload's prepared statements.
#[derive(Clone)]
pub(crate) struct Statements {
    insert: Prepared,
    delete: Prepared,
    insert_if_absent: Prepared,
    select: Prepared,
    select_slice: Prepared,
    increment_counter: Prepared,
    select_counter: Prepared,
    select_register: Prepared,
    update_register: Prepared,
    create_register: Prepared,
}

impl Statements {
    pub(crate) async fn prepare(session: &Session) -> Result<Self, Error> {
        Ok(Self {
            insert: session.prepare("INSERT INTO sim.rows (p, c, v) VALUES (?, ?, ?)").await?,
            delete: session.prepare("DELETE FROM sim.rows WHERE p = ? AND c = ?").await?,
            insert_if_absent: session
                .prepare("INSERT INTO sim.rows (p, c, v) VALUES (?, ?, ?) IF NOT EXISTS")
                .await?,
            select: session.prepare("SELECT v FROM sim.rows WHERE p = ? AND c = ?").await?,
            select_slice: session.prepare("SELECT c, v FROM sim.rows WHERE p = ?").await?,
            increment_counter: session
                .prepare("UPDATE sim.counts SET n = n + 1 WHERE k = ?")
                .await?,
            select_counter: session.prepare("SELECT n FROM sim.counts WHERE k = ?").await?,
            select_register: session.prepare("SELECT n FROM sim.registers WHERE k = ?").await?,
            update_register: session
                .prepare("UPDATE sim.registers SET n = ? WHERE k = ? IF n = ?")
                .await?,
            create_register: session
                .prepare("INSERT INTO sim.registers (k, n) VALUES (?, 1) IF NOT EXISTS")
                .await?,
        })
    }
}

fn primary_key(key: u64) -> (i64, i64) {
    let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    (signed(key / ROWS_PER_PARTITION), signed(key % ROWS_PER_PARTITION))
}

/// The in-flight batch of each client.
pub(crate) type Batches = BTreeMap<u64, Vec<(u64, Value)>>;

/// State shared by all clients.
#[derive(Clone)]
pub(crate) struct WorkloadContext {
    pub(crate) session: Session,
    pub(crate) statements: Statements,
    pub(crate) oracle: Arc<Mutex<Oracle>>,
    /// In-flight batches, verified after a crash.
    pub(crate) batches: Arc<Mutex<Batches>>,
    pub(crate) runtime: SimRuntime,
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// A client that writes its own keys and reads all keys.
pub(crate) struct ClientTask {
    pub(crate) number: u64,
    pub(crate) clients: u64,
    pub(crate) random: SeededRandom,
    pub(crate) context: WorkloadContext,
}

impl ClientTask {
    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        loop {
            let think_time = Duration::from_micros(self.random.below(2_000));
            self.context.runtime.sleep(think_time).await;
            let result = match self.random.below(100) {
                0..40 => self.write_row().await,
                40..50 => self.write_batch().await,
                50..60 => self.write_if_absent().await,
                60..65 => self.increment().await,
                65..70 => self.increment_register().await,
                70..90 => self.read_row().await,
                _ => self.read_slice().await,
            };
            // A failed statement means that the node is going down.
            if result.is_err() {
                return;
            }
        }
    }

    fn own_key(&self) -> u64 {
        self.number * KEYS_PER_CLIENT + self.random.below(KEYS_PER_CLIENT)
    }

    fn new_value(&self) -> String {
        let padding = "-".repeat(usize::try_from(self.random.below(400)).unwrap_or(0));
        format!("{:016x}{padding}", self.random.next_u64())
    }

    async fn write_row(&self) -> Result<(), Error> {
        let WorkloadContext { session, statements, .. } = &self.context;
        let key = self.own_key();
        let (p, c) = primary_key(key);
        let value = self.random.next_bool(0.8).then(|| self.new_value());
        let writes = [(key, value.clone())];
        locked(&self.context.oracle).begin(&writes);
        match &value {
            Some(value) => session.execute(&statements.insert, (p, c, value)).await?,
            None => session.execute(&statements.delete, (p, c)).await?,
        };
        locked(&self.context.oracle).acknowledge(&writes);
        Ok(())
    }

    async fn write_batch(&self) -> Result<(), Error> {
        let first = self.number * KEYS_PER_CLIENT;
        let writes: Vec<(u64, Value)> =
            [0, 3, 5].map(|i| (first + i, Some(self.new_value()))).into();
        let mut text = String::from("BEGIN BATCH ");
        for (key, value) in &writes {
            let (p, c) = primary_key(*key);
            let value = value.as_deref().unwrap_or_default();
            text += &format!("INSERT INTO sim.rows (p, c, v) VALUES ({p}, {c}, '{value}'); ");
        }
        text += "APPLY BATCH";
        locked(&self.context.oracle).begin(&writes);
        locked(&self.context.batches).insert(self.number, writes.clone());
        self.context.session.query(&text, ()).await?;
        locked(&self.context.batches).remove(&self.number);
        locked(&self.context.oracle).acknowledge(&writes);
        Ok(())
    }

    async fn write_if_absent(&self) -> Result<(), Error> {
        let WorkloadContext { session, statements, .. } = &self.context;
        let key = self.own_key();
        let (p, c) = primary_key(key);
        let value = self.new_value();
        let writes = [(key, Some(value.clone()))];
        locked(&self.context.oracle).begin(&writes);
        let rows = session.execute(&statements.insert_if_absent, (p, c, value)).await?;
        let mut oracle = locked(&self.context.oracle);
        if rows.applied()? {
            oracle.acknowledge(&writes);
        } else {
            oracle.reject(&writes);
        }
        Ok(())
    }

    async fn increment(&self) -> Result<(), Error> {
        let WorkloadContext { session, statements, .. } = &self.context;
        let counter = self.random.below(COUNTERS);
        locked(&self.context.oracle).begin_increment(counter);
        session
            .execute(&statements.increment_counter, (primary_key(counter * ROWS_PER_PARTITION).0,))
            .await?;
        locked(&self.context.oracle).acknowledge_increment(counter);
        Ok(())
    }

    /// Increments a contended register with a conditional write. Only applied writes count.
    async fn increment_register(&self) -> Result<(), Error> {
        let WorkloadContext { session, statements, .. } = &self.context;
        let register = FIRST_REGISTER + self.random.below(REGISTERS);
        let k = primary_key(register * ROWS_PER_PARTITION).0;
        let current_value =
            session.execute(&statements.select_register, (k,)).await?.first::<(i64,)>()?;
        locked(&self.context.oracle).begin_increment(register);
        let rows = match current_value {
            Some((n,)) => session.execute(&statements.update_register, (n + 1, k, n)).await?,
            None => session.execute(&statements.create_register, (k,)).await?,
        };
        let mut oracle = locked(&self.context.oracle);
        if rows.applied()? {
            oracle.acknowledge_increment(register);
        } else {
            oracle.reject_increment(register);
        }
        Ok(())
    }

    async fn read_row(&self) -> Result<(), Error> {
        let is_own_key = self.random.next_bool(0.5);
        let client = if is_own_key { self.number } else { self.random.below(self.clients) };
        let key = client * KEYS_PER_CLIENT + self.random.below(KEYS_PER_CLIENT);
        let value = self.context.read(key).await?;
        let mut oracle = locked(&self.context.oracle);
        if client == self.number {
            oracle.observe(key, &value);
        } else {
            oracle.observe_from_other_client(key, &value);
        }
        Ok(())
    }

    async fn read_slice(&self) -> Result<(), Error> {
        let WorkloadContext { session, statements, .. } = &self.context;
        let first = self.number * KEYS_PER_CLIENT;
        let rows = session.execute(&statements.select_slice, (primary_key(first).0,)).await?;
        let mut values = BTreeMap::new();
        for row in rows.iter::<(i64, Option<String>)>()? {
            let (c, value) = row?;
            values.insert(c, value);
        }
        let mut oracle = locked(&self.context.oracle);
        for key in first..first + ROWS_PER_PARTITION {
            let value = values.get(&primary_key(key).1).cloned().flatten();
            oracle.observe(key, &value);
        }
        Ok(())
    }
}

impl WorkloadContext {
    /// Reads the value of `key`.
    pub(crate) async fn read(&self, key: u64) -> Result<Value, Error> {
        let (p, c) = primary_key(key);
        let rows = self.session.execute(&self.statements.select, (p, c)).await?;
        Ok(rows.first::<(Option<String>,)>()?.and_then(|(value,)| value))
    }

    /// Verifies every key, counter and batch after a restart.
    pub(crate) async fn verify(&self) -> Result<(), Error> {
        let mut actual = BTreeMap::new();
        let keys = locked(&self.oracle).keys();
        for key in keys {
            let value = self.read(key).await?;
            actual.insert(key, value);
        }
        let batches = std::mem::take(&mut *locked(&self.batches));
        for batch in batches.values() {
            locked(&self.oracle).observe_batch(batch, &actual);
        }
        for (key, value) in &actual {
            locked(&self.oracle).observe(*key, value);
        }
        let counters = locked(&self.oracle).counters();
        for counter in counters {
            let k = primary_key(counter * ROWS_PER_PARTITION).0;
            let is_register = counter >= FIRST_REGISTER;
            let Statements { select_register: register, select_counter: count, .. } =
                &self.statements;
            let select = if is_register { register } else { count };
            let rows = self.session.execute(select, (k,)).await?;
            let actual = if is_register {
                rows.first::<(i64,)>()?.map(|(n,)| n)
            } else {
                rows.first::<(Counter,)>()?.map(|(n,)| n.0)
            };
            locked(&self.oracle).observe_counter(counter, actual.unwrap_or(0));
        }
        Ok(())
    }
}
