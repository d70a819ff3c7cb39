//! Closed-loop and open-loop load on one connection.

use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use helenus_client::raw::RawClient;

/// Keeps `in_flight` requests outstanding until `count` have completed.
pub(crate) fn run_pipelined(
    client: &mut RawClient,
    count: u64,
    in_flight: u64,
    mut request: impl FnMut(u64, &mut BytesMut),
) {
    let (mut sent, mut completed) = (0, 0);
    let mut output = BytesMut::new();
    while completed < count {
        while sent < count && sent - completed < in_flight {
            request(sent, &mut output);
            sent += 1;
        }
        client.send_raw(&output);
        output.clear();
        client.receive_results(|_| completed += 1);
    }
}

/// Sends `count` requests open-loop, `burst` per `interval`. Returns each request's latency,
/// measured from its scheduled send time. `request` receives the request number and stream id.
pub(crate) fn run_paced(
    mut client: RawClient,
    count: u64,
    burst: u64,
    interval: Duration,
    request: impl Fn(u64, i16, &mut BytesMut) + Sync,
) -> Vec<Duration> {
    const STREAMS: u64 = 1 << 15;
    let socket = client.socket();
    let start = Instant::now();
    let scheduled_time =
        |number: u64| interval.saturating_mul(u32::try_from(number / burst).unwrap());
    let completed = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let (completed, request, scheduled_time) = (&completed, &request, &scheduled_time);
        scope.spawn(move || {
            let mut output = BytesMut::new();
            let mut sent = 0;
            while sent < count {
                let now = start.elapsed();
                let send_limit = completed.load(Ordering::Relaxed) + STREAMS;
                assert!(sent < send_limit, "the node has fallen behind by {STREAMS} requests");
                while sent < count.min(send_limit) && scheduled_time(sent) <= now {
                    request(sent, (sent % STREAMS) as i16, &mut output);
                    sent += 1;
                }
                (&*socket).write_all(&output).unwrap();
                output.clear();
                std::thread::sleep(scheduled_time(sent).saturating_sub(start.elapsed()));
            }
        });
        let mut latencies = Vec::with_capacity(usize::try_from(count).unwrap());
        // The number of responses seen on a stream identifies the request.
        let mut responses_per_stream = vec![0u64; STREAMS as usize];
        while (latencies.len() as u64) < count {
            let mut now = None;
            client.receive_results(|stream| {
                let now = *now.get_or_insert_with(|| start.elapsed());
                let stream_responses = &mut responses_per_stream[stream as usize];
                let number = *stream_responses * STREAMS + stream as u64;
                *stream_responses += 1;
                latencies.push(now.saturating_sub(scheduled_time(number)));
            });
            completed.store(latencies.len() as u64, Ordering::Relaxed);
        }
        latencies
    })
}
