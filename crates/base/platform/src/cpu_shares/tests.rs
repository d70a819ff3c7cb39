//! Runs closed-loop clients on a model of an executor, in simulated time.

use std::collections::VecDeque;

use super::*;
use crate::clock::ManualClock;
use crate::runtime::SimRuntime;

const CORES: usize = 2;
const STEP: Duration = Duration::from_micros(100);
const STEPS: u32 = 100_000;

/// The clients of one level. Each repeats a request of `cost` steps after `pause` steps.
#[derive(Clone, Copy)]
struct Load {
    shares: u16,
    clients: usize,
    cost: u32,
    pause: u32,
    /// Whether the pause is a wait for a replica.
    is_remote: bool,
}

const GOLD: Load = Load { shares: 1000, clients: 2, cost: 20, pause: 1, is_remote: false };
const BRONZE: Load = Load { shares: 100, clients: 20, ..GOLD };

struct Client {
    level: LevelId,
    load: Load,
    ticket: Option<Ticket>,
    demand: Option<Demand>,
    next_at: u32,
    requests: u32,
    in_flight: usize,
}

/// A machine on which threads get the CPU for one part in `contention` of their time.
struct ContendedClock {
    elapsed: Arc<ManualClock>,
    contention: u32,
    busy_time: Mutex<Duration>,
}

impl Clock for ContendedClock {
    fn wall_micros(&self) -> i64 {
        self.elapsed.wall_micros()
    }

    fn monotonic(&self) -> Duration {
        self.elapsed.monotonic()
    }

    fn thread_time(&self) -> Duration {
        self.monotonic() / self.contention
    }

    fn cpu_times(&self) -> Option<CpuTimes> {
        let process = *self.busy_time.lock() / self.contention;
        Some(CpuTimes { process, idle: (self.contention > 1).then_some(Duration::ZERO) })
    }
}

fn run<const N: usize>(loads: [Load; N]) -> [f64; N] {
    run_contended(loads, 1)
}

/// Returns the part of the machine that each load gets.
fn run_contended<const N: usize>(loads: [Load; N], contention: u32) -> [f64; N] {
    let clock = Arc::new(ManualClock::new(0));
    let busy_time = Mutex::default();
    let contended = Arc::new(ContendedClock { elapsed: clock.clone(), contention, busy_time });
    let runtime = Arc::new(SimRuntime::new(1, clock.clone()));
    let shares = CpuShares::new(runtime, contended.clone(), CORES);
    let levels: [_; N] = std::array::from_fn(|i| (LevelId(i as u8 + 1), loads[i].shares));
    shares.configure(1, &levels);
    let mut clients = Vec::new();
    for ((level, _), load) in levels.into_iter().zip(loads) {
        for _ in 0..load.clients {
            clients.push(Client {
                level,
                load,
                ticket: None,
                demand: None,
                next_at: 0,
                requests: 0,
                in_flight: 0,
            });
        }
    }
    let mut runnable = VecDeque::new();
    let mut cores: [Option<(usize, u32, Charge<'_>)>; CORES] = Default::default();
    for now in 0..STEPS {
        for (index, client) in clients.iter_mut().enumerate() {
            let in_flight = usize::from(client.load.is_remote && now < client.next_at);
            if in_flight != client.in_flight {
                shares.update_in_flight(client.level, client.in_flight, in_flight);
                client.in_flight = in_flight;
            }
            let is_in_line = client.ticket.as_ref().is_some_and(|ticket| {
                shares.state.0.lock().levels[ticket.level.index()].line.contains_key(&ticket.number)
            });
            if client.demand.is_none() && now >= client.next_at && !is_in_line {
                client.demand = Some(Demand::new(shares.clone().into(), client.level, CORES));
                runnable.push_back(index);
            }
        }
        for core in &mut cores {
            if let Some((index, ..)) = core.take_if(|(_, ends_at, _)| now >= *ends_at) {
                let client: &mut Client = &mut clients[index];
                client.demand = None;
                client.next_at = now + client.load.pause;
                client.requests += 1;
            }
            while core.is_none()
                && let Some(index) = runnable.pop_front()
            {
                let client = &mut clients[index];
                if shares.try_admit(client.level, &mut client.ticket, Waker::noop()) {
                    *core = Some((index, now + client.load.cost, shares.charge(client.level)));
                } else {
                    client.demand = None;
                }
            }
        }
        *contended.busy_time.lock() += STEP * cores.iter().flatten().count() as u32;
        clock.advance(STEP);
        shares.tick(&mut shares.state.0.lock(), clock.monotonic());
    }
    assert!(clients.iter().all(|client| client.requests > 1), "a client has starved");
    let capacity = STEP * STEPS * CORES as u32;
    levels.map(|(level, _)| shares.stats(level).cpu_time.div_duration_f64(capacity))
}

#[test]
fn saturating_levels_get_their_shares_whatever_their_clients_and_requests() {
    for (gold, bronze) in [
        (GOLD, BRONZE),
        (Load { cost: 1, clients: 4, ..GOLD }, Load { cost: 1, clients: 40, ..BRONZE }),
        (Load { cost: 2, clients: 4, ..GOLD }, Load { cost: 200, ..BRONZE }),
        (Load { shares: 10, ..GOLD }, Load { shares: 1, ..BRONZE }),
    ] {
        let [gold, bronze] = run([gold, bronze]);
        assert!((7.0..12.0).contains(&(gold / bronze)) && gold + bronze > 0.9, "{gold} {bronze}");
    }
}

#[test]
fn shares_hold_when_other_processes_take_most_of_the_cpu() {
    let [gold, bronze] = run_contended([Load { pause: 7, ..GOLD }, BRONZE], 4);
    assert!(gold > 5.0 * bronze, "{gold} {bronze}");
}

#[test]
fn requests_in_flight_are_demand_only_while_the_cores_are_saturated() {
    let remote = Load { clients: 4, cost: 2, pause: 18, is_remote: true, ..GOLD };
    let loads = [remote, Load { shares: 100, clients: 40, ..remote }];
    let [gold, bronze] = run_contended(loads, 3);
    assert!(gold > 5.0 * bronze, "{gold} {bronze}");
    let [gold, bronze] = run(loads);
    assert!(gold > 0.15 && bronze > 0.5, "{gold} {bronze}");
}

#[test]
fn requests_that_wait_for_a_distant_replica_reserve_little() {
    let distant = Load { clients: 4, cost: 1, pause: 2000, is_remote: true, ..GOLD };
    let [_, bronze] = run_contended([distant, Load { clients: 2, ..BRONZE }], 2);
    assert!(bronze > 0.3, "{bronze}");
}

#[test]
fn unused_time_goes_to_the_other_levels_by_their_shares() {
    let light = Load { clients: 1, cost: 1, pause: 500, ..GOLD };
    let [alone] = run([BRONZE]);
    assert!(alone > 0.99, "{alone}");
    let [_, bronze] = run([light, BRONZE]);
    assert!(bronze > 0.85, "{bronze}");
    let [_, silver, bronze] = run([light, Load { shares: 500, ..GOLD }, BRONZE]);
    assert!((4.0..6.0).contains(&(silver / bronze)) && silver > 0.75, "{silver} {bronze}");
}

#[test]
fn long_request_does_not_stall_a_level_with_one_share_for_minutes() {
    // `run` fails unless each client completes two requests.
    let [gold, _] = run([GOLD, Load { shares: 1, clients: 1, cost: 1000, ..BRONZE }]);
    assert!(gold > 0.85, "{gold}");
}

#[test]
fn delays_of_peers_are_bounded_in_number_and_time() {
    let clock = Arc::new(ManualClock::new(0));
    let runtime = SimRuntime::new(1, clock.clone());
    let shares = CpuShares::new(Arc::new(runtime.clone()), clock.clone(), 1);
    shares.configure(1, &[(LevelId(1), 1000), (LevelId(2), 100)]);
    let wait_max = Duration::from_millis(100);
    let delay = || shares.delay(LevelId(2), wait_max);
    assert!(delay().is_none());
    let _demand = Demand::new(shares.clone().into(), LevelId(1), 1);
    for _ in 0..2 {
        shares.run(LevelId(2), || clock.advance(Duration::from_secs(1)));
    }
    let mut waits: Vec<_> = (0..1000).filter_map(|_| delay()).collect();
    assert_eq!(waits.len(), PEER_LINE_MAX);
    let ends_at = clock.monotonic() + wait_max;
    runtime.block_on(1_000_000, waits.remove(0)).unwrap();
    assert!((ends_at..ends_at + wait_max).contains(&clock.monotonic()));
    assert!(delay().is_some());
}
