//! Runs identical workloads against the Helenus storage engine, RocksDB and Fjall.
//!
//! ```text
//! cargo run --release                                   smoke test
//! cargo run --release -- --rows 1000000 --rounds 3      full benchmark
//! cargo run --release -- --only wide --engines helenus  one group of workloads, one engine
//! ```
//!
//! Build from `benches/compare/`. By default RocksDB is compiled from source, which needs clang and
//! about 15 minutes of CPU time. Debian 12 ships a library compatible with the bindings:
//!
//! ```text
//! apt-get install librocksdb-dev libclang-dev clang
//! export ROCKSDB_LIB_DIR=/usr/lib/x86_64-linux-gnu ROCKSDB_INCLUDE_DIR=/usr/include
//! export ROCKSDB_STATIC=1  # dynamic linking spends 10% of CPU on thread-local lookups
//! cargo rustc --release -- -C link-arg=/usr/lib/x86_64-linux-gnu/libzstd.so.1
//! ```
//!
//! The extra link argument supplies Zstandard symbols that the static library needs and the
//! bindings lack.
//!
//! # Common settings
//!
//! All engines use 16-byte keys, 200-byte values that are 50% compressible, LZ4, the same block
//! cache and memtable sizes, bloom filters with a 1% false-positive rate, two background threads
//! (flush and compaction) and the same allocator. An unsynced write returns once it survives `kill
//! -9`; a synced write, once it survives a power loss. Everything else is left at each engine's
//! default.
//!
//! Helenus stores a five-column row as five cells. The other engines store five key-value pairs,
//! suffixed with the column number and written in one batch, so that columns can be updated
//! independently.
//!
//! Each engine runs each workload group in a separate process, and the engines alternate. Results
//! are medians over all rounds. CPU time covers the whole process, including flushes and
//! compactions until the engine is idle.
#![expect(
    clippy::disallowed_methods,
    reason = "the benchmark measures real time, outside the platform traits"
)]

mod engines;
mod measure;
mod report;
mod rows;
mod workloads;

use std::path::PathBuf;
use std::process::{Command, ExitCode};

use engines::EngineKind;
use measure::Measurement;
use workloads::Group;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Every error aborts the run.
type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Command-line settings.
#[derive(Clone, Debug)]
struct Settings {
    rows: u64,
    rounds: u32,
    cache_bytes: usize,
    memtable_bytes: usize,
    dir: PathBuf,
    engines: Vec<EngineKind>,
    groups: Vec<Group>,
    /// Run one group on one engine and print the results for the parent process.
    is_child: bool,
}

const USAGE: &str = "helenus-compare [--rows N] [--rounds N] [--cache-mb N] [--memtable-mb N] \
                     [--dir DIR] [--engines helenus,rocksdb,fjall] [--only GROUP,...]";

impl Settings {
    fn parse(arguments: impl Iterator<Item = String>) -> Result<Settings> {
        let mut settings = Settings {
            rows: 20_000,
            rounds: 1,
            cache_bytes: 512 << 20,
            memtable_bytes: 32 << 20,
            dir: std::env::temp_dir().join(format!("helenus-compare-{}", std::process::id())),
            engines: EngineKind::ALL.to_vec(),
            groups: Group::ALL.to_vec(),
            is_child: false,
        };
        let mut arguments = arguments.peekable();
        while let Some(name) = arguments.next() {
            if name == "--child" {
                settings.is_child = true;
                continue;
            }
            let value =
                arguments.next().ok_or_else(|| format!("{name}: missing value\n{USAGE}"))?;
            let number =
                || value.parse::<u64>().map_err(|error| format!("{name} {value}: {error}"));
            match name.as_str() {
                "--rows" => settings.rows = number()?.max(1000),
                "--rounds" => settings.rounds = number()?.max(1) as u32,
                "--cache-mb" => settings.cache_bytes = (number()? << 20) as usize,
                "--memtable-mb" => settings.memtable_bytes = (number()? << 20) as usize,
                "--dir" => settings.dir = PathBuf::from(value),
                "--engines" => {
                    settings.engines = parse_list(&value, &EngineKind::ALL, |e| e.name())?
                }
                "--only" => settings.groups = parse_list(&value, &Group::ALL, |g| g.name())?,
                _ => return Err(format!("{name}: unknown option\n{USAGE}").into()),
            }
        }
        Ok(settings)
    }

    /// Runs one group on one engine in a child process.
    fn run_in_child(&self, engine: EngineKind, group: Group) -> Result<Vec<Measurement>> {
        let dir = self.dir.join(engine.name());
        let output = Command::new(std::env::current_exe()?)
            .args(["--child", "--engines", engine.name(), "--only", group.name()])
            .args(["--rows", &self.rows.to_string()])
            .args(["--cache-mb", &(self.cache_bytes >> 20).to_string()])
            .args(["--memtable-mb", &(self.memtable_bytes >> 20).to_string()])
            .arg("--dir")
            .arg(&dir)
            .stderr(std::process::Stdio::inherit())
            .output()?;
        std::fs::remove_dir_all(&dir)?;
        if !output.status.success() {
            let message = format!("{} failed in workload group {}", engine.name(), group.name());
            return Err(message.into());
        }
        String::from_utf8(output.stdout)?.lines().map(Measurement::parse).collect()
    }
}

/// Parses a comma-separated list of names.
fn parse_list<T: Copy>(
    names: &str,
    all: &[T],
    name_of: impl Fn(&T) -> &'static str,
) -> Result<Vec<T>> {
    let find = |name| {
        let matching_item = all.iter().find(|item| name_of(item) == name);
        let known_names = || all.iter().map(&name_of).collect::<Vec<_>>().join(", ");
        matching_item.copied().ok_or_else(|| format!("{name}: not one of {}", known_names()).into())
    };
    names.split(',').map(find).collect()
}

fn run(settings: &Settings) -> Result<()> {
    if settings.is_child {
        let (engine, group) = (settings.engines[0], settings.groups[0]);
        std::fs::create_dir_all(&settings.dir)?;
        for measurement in workloads::run(settings, engine, group)? {
            println!("{}", measurement.to_line());
        }
        return Ok(());
    }
    for &group in &settings.groups {
        let mut engine_results = vec![Vec::new(); settings.engines.len()];
        for _ in 0..settings.rounds {
            for (engine, engine_results) in settings.engines.iter().zip(&mut engine_results) {
                engine_results.push(settings.run_in_child(*engine, group)?);
            }
        }
        let medians: Vec<_> =
            engine_results.iter().map(|rounds| measure::medians(rounds)).collect();
        report::print(group, &settings.engines, &medians);
    }
    std::fs::remove_dir_all(&settings.dir)?;
    Ok(())
}

fn main() -> ExitCode {
    match Settings::parse(std::env::args().skip(1)).and_then(|settings| run(&settings)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("{error}");
            ExitCode::FAILURE
        }
    }
}
