//! How many replicas the clients' rows have, and an operator who changes that while they are at
//! work.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_cluster::ring::Strategy;
use helenus_platform::net::SimNetwork;
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::{Runtime, SimRuntime};

use super::client::{Client, How};
use super::log::Log;
use super::machine::{self, FAR, Machine, NEAR};
use super::{Cluster, MOVES_MAX};
use crate::workload::locked;

/// How often the operator tries again, and how often the harness looks whether all is done.
const PAUSE: Duration = Duration::from_millis(500);
/// How long the operator waits for an answer: longer than a node may stand still and then need. So
/// he knows what became of a statement before he executes the next one, unless its node has died.
const PATIENCE: Duration = Duration::from_secs(60);

/// What the operator is to do about the keyspace's replication.
#[derive(Debug, Default)]
pub(crate) struct Orders {
    /// Statements that he has not executed yet, in their order. There is an operator as long as
    /// there are any.
    waiting: VecDeque<String>,
    /// How many replicas the last one gives to rows.
    last: Option<usize>,
}

/// An operator, as long as he has something to do.
struct Operator {
    orders: Arc<Mutex<Orders>>,
    random: SeededRandom,
    runtime: SimRuntime,
    network: SimNetwork,
    log: Log,
    /// Machines, whether a node serves there or not.
    nodes: usize,
}

impl Operator {
    fn ordered(&self) -> Option<String> {
        locked(&self.orders).waiting.front().cloned()
    }

    async fn work(self) {
        while let Some(text) = self.ordered() {
            let node = usize::try_from(self.random.below(self.nodes as u64)).unwrap_or(0);
            let answer = self.execute(node, &text).await;
            self.log.say(&format!("operator -> node {node}: {text}: {answer:?}"));
            if answer.is_err() {
                self.runtime.sleep(PAUSE).await;
                continue;
            }
            locked(&self.orders).waiting.pop_front();
        }
    }

    /// Executes a statement at a machine itself: no fault of the network is in the way.
    async fn execute(&self, node: usize, text: &str) -> Result<(), String> {
        let host = self.network.host(machine::ip(node));
        let address = SocketAddr::new(machine::ip(node), machine::CQL_PORT);
        let runtime: Arc<dyn Runtime> = Arc::new(self.runtime.clone());
        let client = Client::connect(&host, runtime, address).await?;
        let mut client = client.with_patience(PATIENCE);
        let answer = client.query(text, How::at(Consistency::Quorum)).await;
        answer.map(drop).map_err(|failed| failed.to_string())
    }
}

impl Cluster {
    /// How many of so many replicas are in each data centre, where the keyspace says that. The only
    /// node of the near one has all rows, so that writes through it are passed on in the far one.
    fn replicas_by_data_center(&self, replicas: usize) -> Vec<(&'static str, usize)> {
        let far = if self.options.far { replicas.saturating_sub(1) } else { 0 };
        let both = [(NEAR, replicas.saturating_sub(far)), (FAR, far)];
        both.into_iter().filter(|(_, replicas)| *replicas > 0).collect()
    }

    /// The replication of a keyspace with so many replicas of each row.
    pub(super) fn replication(&self, replicas: usize) -> String {
        if !self.options.by_data_center {
            return format!("{{'class': 'SimpleStrategy', 'replication_factor': {replicas}}}");
        }
        let each = self.replicas_by_data_center(replicas).into_iter();
        let each: Vec<String> = each.map(|(name, count)| format!("'{name}': {count}")).collect();
        format!("{{'class': 'NetworkTopologyStrategy', {}}}", each.join(", "))
    }

    /// The same, as nodes know it.
    fn strategy(&self, replicas: usize) -> Strategy {
        if !self.options.by_data_center {
            return Strategy::Simple { factor: replicas };
        }
        let each = self.replicas_by_data_center(replicas).into_iter();
        let factors = each.map(|(name, count)| (name.to_owned(), count)).collect();
        Strategy::NetworkTopology { factors }
    }

    /// Whether these machines are enough for the most replicas that rows have.
    pub(super) fn can_have_all_replicas(&self, machines: &[&Machine]) -> bool {
        let in_place = |name: &str| machines.iter().filter(|m| m.data_center == name).count();
        let each = self.replicas_by_data_center(self.replicas());
        machines.len() >= self.replicas()
            && (!self.options.by_data_center
                || each.into_iter().all(|(name, count)| in_place(name) >= count))
    }

    /// Has an operator change how many replicas rows have, as soon as that is possible.
    pub(super) fn let_replicate(&self, replicas: usize) {
        let replication = self.replication(replicas);
        let text = format!("ALTER KEYSPACE sim WITH replication = {replication}");
        let mut orders = locked(&self.orders);
        let is_alone = orders.waiting.is_empty();
        orders.waiting.push_back(text);
        orders.last = Some(replicas);
        drop(orders);
        if !is_alone {
            return;
        }
        let operator = Operator {
            orders: self.orders.clone(),
            random: SeededRandom::new(self.options.seed ^ 0x9e7a_7045),
            runtime: self.runtime.clone(),
            network: self.network.clone(),
            log: self.log.clone(),
            nodes: self.machines.len(),
        };
        self.runtime.spawn("operator", Box::pin(operator.work()));
    }

    /// Waits until rows have the replicas that the operator wanted last, and all members know it.
    pub(super) fn await_replicated(&self) -> Result<(), String> {
        let end = self.now() + MOVES_MAX;
        let wanted = locked(&self.orders).last.unwrap_or_else(|| self.replicas());
        let strategy = self.strategy(wanted);
        let moves = |machine: &Machine| {
            machine.node().is_none_or(|node| {
                let state = node.metadata().state();
                !state.moving.is_empty() || state.handover.is_some()
            })
        };
        let differs = |machine: &Machine| {
            machine.node().is_some_and(|node| {
                let state = node.metadata().state();
                let keyspace = state.schema.keyspace("sim");
                let found = keyspace.map(|known| Strategy::parse(&known.options.replication));
                found != Some(Ok(strategy.clone()))
            })
        };
        loop {
            let is_idle = locked(&self.orders).waiting.is_empty();
            let (waiting, differing) = (self.members_where(moves), self.members_where(differs));
            if is_idle && waiting.is_empty() && differing.is_empty() {
                return Ok(());
            }
            if self.now() > end {
                let orders = locked(&self.orders);
                return Err(format!(
                    "after {MOVES_MAX:?} data is still on the move as nodes {waiting:?} have it, \
                     and nodes {differing:?} have another replication than {strategy:?}: {orders:?}"
                ));
            }
            if is_idle && !differing.is_empty() {
                // Of a statement whose node died meanwhile nobody knows when it comes through:
                // perhaps after the last one.
                self.let_replicate(wanted);
            }
            self.run_for(PAUSE)?;
        }
    }
}
