//! Load generator: many connections, each either closed-loop (fixed concurrency) or open-loop
//! (fixed rate).

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::client::{ResponseHeader, execute, startup};

/// The workload of one connection.
#[derive(Clone)]
pub(crate) struct Workload {
    pub(crate) startup: &'static [u8],
    /// The id of a prepared statement that binds one key.
    pub(crate) id: Arc<Vec<u8>>,
    pub(crate) keys: u64,
    /// Maximum requests in flight.
    pub(crate) slots: usize,
    /// Offered requests per second; `None` runs closed-loop.
    pub(crate) rate: Option<f64>,
    pub(crate) duration: Duration,
}

/// Responses slower than this count as late. Matches the Java driver's default timeout.
pub(crate) const DEADLINE: Duration = Duration::from_secs(2);

/// Request outcomes.
#[derive(Default)]
pub(crate) struct LoadStats {
    pub(crate) succeeded: AtomicU64,
    pub(crate) late: AtomicU64,
    pub(crate) errors: AtomicU64,
    /// Not sent because the client was at its in-flight limit.
    pub(crate) shed: AtomicU64,
    /// Total latency of successful requests.
    pub(crate) nanos: AtomicU64,
}

/// Connects and completes STARTUP.
pub(crate) async fn open(address: SocketAddr, body: &[u8]) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    stream.write_all(&startup(body)).await?;
    let mut ready = [0; 9];
    stream.read_exact(&mut ready).await?;
    Ok(stream)
}

/// Runs one connection and returns its number of successful requests.
pub(crate) async fn connection(
    address: SocketAddr,
    number: u64,
    workload: Workload,
    stats: Arc<LoadStats>,
) -> std::io::Result<u64> {
    let stream = open(address, workload.startup).await?;
    let (mut sent_at, mut free) =
        (vec![None; workload.slots], (0..workload.slots).collect::<Vec<_>>());
    let (mut input, mut output) = (Vec::new(), Vec::new());
    let (mut key, mut succeeded, mut offered) = (number * 7919, 0, 0.0);
    let mut buffer = vec![0; 64 << 10];
    let start = Instant::now();
    while start.elapsed() < workload.duration {
        let due = match workload.rate {
            None => free.len(),
            Some(rate) => {
                let total_due = start.elapsed().as_secs_f64() * rate;
                let due = (total_due - offered) as usize;
                offered += due as f64;
                due
            }
        };
        // Stop queueing while the node is not reading the output.
        let capacity = if output.len() < 64 << 10 { free.len() } else { 0 };
        stats.shed.fetch_add(due.saturating_sub(capacity) as u64, Ordering::Relaxed);
        for _ in 0..due.min(capacity) {
            let Some(slot) = free.pop() else { break };
            key += 1;
            sent_at[slot] = Some(Instant::now());
            let request =
                execute(&workload.id, slot as u16, &[&(key % workload.keys).to_be_bytes()]);
            output.extend_from_slice(&request);
        }
        tokio::select! {
            biased;
            read = stream.readable() => {
                read?;
                match stream.try_read(&mut buffer) {
                    Ok(0) => return Err(std::io::ErrorKind::ConnectionReset.into()),
                    Ok(read) => input.extend_from_slice(&buffer[..read]),
                    Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
            written = stream.writable(), if !output.is_empty() => {
                written?;
                match stream.try_write(&output) {
                    Ok(written) => drop(output.drain(..written)),
                    Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
            () = tokio::time::sleep(Duration::from_millis(1)) => {}
        }
        let mut sent = 0;
        while let Some(response) = ResponseHeader::parse(&input[sent..]) {
            sent += response.end;
            let slot = usize::from(response.stream);
            let latency =
                sent_at[slot].take().map_or(Duration::ZERO, |sent: Instant| sent.elapsed());
            free.push(slot);
            let counter = match (response.is_error, latency > DEADLINE) {
                (true, _) => &stats.errors,
                (false, true) => &stats.late,
                (false, false) => {
                    succeeded += 1;
                    stats.nanos.fetch_add(latency.as_nanos() as u64, Ordering::Relaxed);
                    &stats.succeeded
                }
            };
            counter.fetch_add(1, Ordering::Relaxed);
        }
        input.drain(..sent);
    }
    Ok(succeeded)
}

/// Runs `connections` connections and returns each one's successes and the overall stats.
pub(crate) fn generate_load(
    runtime: &tokio::runtime::Runtime,
    address: SocketAddr,
    connections: u64,
    workload: &Workload,
) -> (Vec<u64>, Arc<LoadStats>) {
    let stats = Arc::new(LoadStats::default());
    let tasks: Vec<_> = (0..connections)
        .map(|number| runtime.spawn(connection(address, number, workload.clone(), stats.clone())))
        .collect();
    let successes = runtime.block_on(async {
        let mut successes = Vec::new();
        for task in tasks {
            successes.push(task.await.unwrap().unwrap());
        }
        successes
    });
    (successes, stats)
}
