//! Adds generated SSTables to a stopped node, much faster than clients could write them.
//!
//! ```text
//! helenus-generate TEMPLATE ROWS FILES
//! ```
//!
//! `TEMPLATE` is a live SSTable of a table whose only key column is an `int`. Its first row is
//! repeated for the keys from 0 to `ROWS - 1`. The files divide the token range equally.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::clock::RealClock;
use helenus_platform::disk::{Disk, MemoryDisk, RealDisk};
use helenus_platform::random::RealRandom;
use helenus_storage::model::{
    Deletion, KeyspaceId, PartitionBound, PartitionHeader, PartitionKey, PositionRange, Slice,
    Unfiltered,
};
use helenus_storage::sstable::{
    BlockCache, BlockingAccess, SsTable, SsTableWriter, WriterOptions, murmur3_token,
};
use helenus_storage::{Engine, Ingest, IngestOutcome, Options, TableOptions, TableSpan};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [template, rows, files] = arguments.as_slice() else {
        return Err("usage: helenus-generate TEMPLATE ROWS FILES".into());
    };
    let template_path = PathBuf::from(template);
    let engine_dir = template_path.ancestors().nth(3).ok_or("the template is in no engine")?;
    let template = SsTable::open(&RealDisk, &template_path, &BlockCache::new(0))?;
    let row = first_row(&template)?;
    let table = template.header().table;
    let engine = Engine::open(
        Options::new(engine_dir),
        Arc::new(RealDisk),
        Arc::new(RealClock::new()),
        Arc::new(RealRandom::new()?),
        // Only writes check the keyspace.
        &[(table, KeyspaceId(0), TableOptions::default())],
    )?;
    let files: u32 = files.parse()?;
    let options = WriterOptions { shards: files, ..WriterOptions::new(table) };
    let mut ingest = engine.begin_ingest(table)?;
    for keys in keys_by_file(rows.parse()?, files) {
        add_file(&mut ingest, &options, keys, &row)?;
    }
    if ingest.commit(u64::MAX)? != IngestOutcome::Committed {
        return Err("the files were not added".into());
    }
    Ok(engine.close()?)
}

fn first_row(file: &Arc<SsTable>) -> Result<Unfiltered> {
    let blocks = BlockingAccess::new(None);
    let mut cursor = file.cursor();
    cursor.next_partition(&blocks, &PartitionBound::Min).map_err(|stop| stop.into_error(file))?;
    cursor.slice(&PositionRange::full(), false);
    let row = cursor.next(&blocks).map_err(|stop| stop.into_error(file))?;
    Ok(row.ok_or("the template has no row")?)
}

fn keys_by_file(rows: u32, files: u32) -> Vec<Vec<u32>> {
    let mut keys = vec![Vec::new(); files as usize];
    for key in 0..rows {
        let offset = murmur3_token(&key.to_be_bytes()).0.abs_diff(i64::MIN);
        keys[((u128::from(offset) * u128::from(files)) >> 64) as usize].push(key);
    }
    keys
}

fn add_file(
    ingest: &mut Ingest,
    options: &WriterOptions,
    keys: Vec<u32>,
    row: &Unfiltered,
) -> Result<()> {
    let with_token = |key: u32| (murmur3_token(&key.to_be_bytes()), key);
    let mut keys: Vec<_> = keys.into_iter().map(with_token).collect();
    keys.sort();
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    let id = ingest.begin_file()?;
    let mut writer = SsTableWriter::create(&disk, Path::new("/"), id, options.clone())?;
    for (token, key) in keys {
        let key = PartitionKey { token, key: Slice::copy(&key.to_be_bytes()) };
        writer.start_partition(&PartitionHeader {
            key,
            deletion: Deletion::NONE,
            static_row: None,
        })?;
        writer.push(row)?;
        writer.end_partition()?;
    }
    let file = writer.finish(&BlockCache::new(0))?;
    ingest.write(&disk.read_file(file.path(), u64::MAX)?)?;
    Ok(ingest.finish_whole_file(&[TableSpan::ALL])?)
}
