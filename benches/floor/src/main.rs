//! The floor of a `QUORUM` request at RF 3: its storage operations, system calls and copies.
//!
//! Usage: `helenus-floor DIRECTORY ADDRESS PEER PEER`; `benches/run quorum` starts three.
//!
//! The stub serves the `write` and `read` functions of `key_value.rn`. It forwards all other frames
//! to an idle Helenus node on the same address, so that a driver can connect and prepare. It has no
//! timeouts, hints, checksums on messages, limits or metrics, and it trusts its input.
//!
//! A line on standard input flushes the table, and is echoed when the flush has finished.
#![expect(clippy::disallowed_methods, reason = "not part of the database")]
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line tool")]

mod connection;
mod node;
mod store;

use std::{env, io, process, thread};

use helenus_storage::JobKind;

use crate::store::Store;

/// The same allocator as the node.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [directory, address, first_peer, second_peer] = arguments.as_slice() else {
        return Err("usage: helenus-floor DIRECTORY ADDRESS PEER PEER".into());
    };
    let store = Store::open(directory)?;
    for kind in [JobKind::LogSync, JobKind::Flush, JobKind::Compaction] {
        spawn_worker(store.clone(), move |store| store.run_jobs(kind));
    }
    spawn_worker(store.clone(), |store| {
        for line in io::stdin().lines() {
            store.flush()?;
            println!("{}", line?);
        }
        Err("standard input was closed".into())
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    runtime.block_on(node::serve(store, address, [first_peer, second_peer]))
}

fn spawn_worker(store: Store, work: impl FnOnce(Store) -> Result<()> + Send + 'static) {
    thread::spawn(move || {
        if let Err(error) = work(store) {
            eprintln!("helenus-floor: {error}");
            process::exit(1);
        }
    });
}
