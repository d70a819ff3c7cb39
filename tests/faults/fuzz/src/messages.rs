//! Fuzzes the payloads of internode messages and the small stored records, and checks their pinned
//! examples.
//!
//! Input: the index of a message type (modulo their number), then the payload.

use std::sync::LazyLock;

use bytes::Bytes;
use cql_lite::wire::Consistency;
use helenus_cluster::change::Change;
use helenus_cluster::transport::{Request as MetadataRequest, Response as MetadataResponse};
use helenus_consensus::{Ballot, message as paxos};
use helenus_coordinator::counters::{CounterMutation, LeaderResponse};
use helenus_internode::{Payload, Verb};
use helenus_platform::encoding::codecs;
use helenus_platform::encoding::{self as encoding, Codec};
use helenus_platform::meter::Meter;
use helenus_query::{AggregateRequest, AggregateResponse, Prepared, validate_partial_aggregate};
use helenus_repair::streaming::{StreamChunk, StreamRequest};
use helenus_repair::{RepairRequest, RepairResponse};
use helenus_replica::outbox::OutboxEntry;
use helenus_replica::read_message::{self, ReadRequest, ReadResponse};
use helenus_replica::{batchlog, mutation_message};

use crate::fixture::Fixture;
use crate::pages::parse_hex_example;

const DOCUMENT: &str = include_str!("../../../../docs/format/message-examples.md");

const DERIVED: &[Codec] = codecs![
    AggregateRequest: AggregateRequest<'_>,
    AggregateResponse: AggregateResponse<'_>,
    TextStatisticsRequest: helenus_query::TextStatisticsRequest,
    TextStatistics: helenus_storage::index::TextStatistics,
    Published: helenus_cdc::Published,
    Drain: helenus_cdc::Drain,
    Drained: helenus_cdc::Drained,
    RepairRequest: RepairRequest,
    RepairResponse: RepairResponse,
    StreamRequest: StreamRequest,
    StreamChunk: StreamChunk<'_>,
    MetadataRequest: MetadataRequest,
    MetadataResponse: MetadataResponse,
    GetUpgradeStatus: helenus_cluster::legacy::GetUpgradeStatus,
    UpgradeStatus: helenus_cluster::legacy::UpgradeStatus,
    Ping: helenus_internode::Ping,
    Pong: helenus_internode::Pong,
    Change: Change,
    HistoryEvent: helenus_cluster::history::HistoryEvent,
    Identity: helenus_cluster::identity::Identity,
];

const HANDWRITTEN: &[Codec] = &[
    Codec {
        name: "Mutation",
        reencode: |bytes| {
            Some(mutation_message::encode(&mutation_message::decode(bytes).ok()?).to_vec())
        },
    },
    Codec {
        name: "ReadRequest",
        reencode: |bytes| {
            let ReadRequest { placement_epoch, is_initial, kind, client, command } =
                ReadRequest::decode(bytes).ok()?;
            Some(ReadRequest::encode(placement_epoch, is_initial, kind, client, &command).to_vec())
        },
    },
    Codec {
        name: "ReadResponse",
        reencode: |bytes| {
            let mut out = Vec::new();
            match ReadResponse::decode(&Bytes::copy_from_slice(bytes)).ok()? {
                ReadResponse::Page(page, counts) => read_message::put_page(&mut out, &page, counts),
                ReadResponse::Digest(digest) => read_message::put_digest(&mut out, digest),
            }
            Some(out)
        },
    },
    Codec {
        name: "BatchStore",
        reencode: |bytes| {
            let (id, entry) = bytes.split_at_checked(16)?;
            let batch = batchlog::decode(entry).ok()?;
            let entry = batchlog::encode(batch.created_micros, batch.write_epoch, &batch.records);
            Some(batchlog::BatchStore::encode(id, &entry).to_vec())
        },
    },
    Codec { name: "BatchRemove", reencode: |id| Some(batchlog::BatchRemove::encode(id).to_vec()) },
    Codec {
        name: "CounterMutation",
        reencode: |bytes| Some(CounterMutation::decode(bytes).ok()?.encode().to_vec()),
    },
    Codec {
        name: "LeaderResponse",
        reencode: |bytes| {
            let response = LeaderResponse::from_payload(Bytes::copy_from_slice(bytes)).ok()?;
            Some(response.into_payload().to_vec())
        },
    },
    Codec {
        name: "PaxosRequest",
        reencode: |bytes| Some(paxos::Request::decode(bytes).ok()?.encode().to_vec()),
    },
    Codec {
        name: "PaxosResponse",
        reencode: |bytes| {
            let mut out = Vec::new();
            paxos::Response::decode(bytes).ok()?.encode(&mut out);
            Some(out)
        },
    },
    Codec {
        name: "OutboxEntry",
        reencode: |bytes| Some(OutboxEntry::decode(bytes).ok()?.encode()),
    },
];

/// The types that are fuzzed here. `commands` fuzzes the handwritten codecs.
static TYPES: LazyLock<Vec<Codec>> = LazyLock::new(|| {
    let private = [
        helenus_admin::CODECS,
        helenus_backup::CODECS,
        helenus_consensus::CODECS,
        helenus_coordinator::CODECS,
        helenus_node::data_dir::CODECS,
        helenus_frontend::CODECS,
        helenus_node::recovery::CODECS,
        helenus_repair::CODECS,
        helenus_repair::streaming::CODECS,
        helenus_topology::CODECS,
        helenus_views::CODECS,
    ];
    [DERIVED, &private.concat()].concat()
});

/// A statement for each kind of aggregate state.
static STATEMENTS: LazyLock<Vec<Prepared>> = LazyLock::new(|| {
    let mut fixture = Fixture::new();
    fixture.open().unwrap();
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
    fixture.run(&format!("CREATE KEYSPACE k WITH replication = {replication}")).unwrap();
    fixture.run("CREATE TABLE k.t (i int PRIMARY KEY, f double, d decimal, v varint)").unwrap();
    let schema = fixture.node().metadata().schema();
    let mut statements = Vec::new();
    for aggregate in [
        "count(*)",
        "min(i)",
        "sum(i)",
        "sum(v)",
        "avg(d)",
        "avg(f)",
        "approx_percentile(f, 0.5)",
        "approx_count_distinct(i)",
    ] {
        let text = format!("SELECT {aggregate} FROM k.t ALLOW FILTERING");
        let statement = helenus_query::prepare(
            &schema,
            None,
            &text,
            Default::default(),
            None,
            &Meter::default(),
        );
        statements.push(statement.unwrap());
    }
    statements
});

/// Checks that decoding never panics, and that the encoding of an accepted payload round-trips.
pub fn run(data: &[u8]) {
    let [index, payload @ ..] = data else { return };
    let Codec { name, reencode } = &TYPES[usize::from(*index) % TYPES.len()];
    let Some(canonical) = reencode(payload) else { return };
    assert_eq!(reencode(&canonical), Some(canonical), "{name}");
    for statement in STATEMENTS.iter() {
        let _ = validate_partial_aggregate(statement, payload);
    }
}

/// Returns the text under the heading `name`, which is empty if there is none.
fn section<'a>(document: &'a str, name: &str) -> &'a str {
    let Some((_, rest)) = document.split_once(&format!("\n## {name}\n")) else { return "" };
    rest.split("\n## ").next().unwrap_or_default()
}

/// Returns the examples of a type. Blank lines separate those of one block.
fn examples(document: &str, name: &str) -> Vec<Vec<u8>> {
    let mut examples = Vec::new();
    for block in section(document, name).split("```").filter_map(|b| b.strip_prefix("hex\n")) {
        for dump in block.split("\n\n") {
            examples.push(parse_hex_example(&format!("hex\n{dump}")));
        }
    }
    examples
}

/// Returns the problems of `document`, the text of docs/format/message-examples.md.
///
/// Each example must decode, and encode to the same bytes. Each type, verb and kind of metadata
/// change must have one.
pub fn check_examples(document: &str) -> Vec<String> {
    let mut problems = Vec::new();
    let mut sections = String::new();
    for Codec { name, reencode } in TYPES.iter().chain(HANDWRITTEN) {
        sections.push_str(section(document, name));
        let examples = examples(document, name);
        if examples.is_empty() {
            problems.push(format!("{name} has no example"));
        }
        for example in examples {
            let actual = reencode(&example);
            if actual.as_ref() != Some(&example) {
                problems.push(format!("{name} {example:02x?} becomes {actual:02x?}"));
            }
        }
    }
    validate_partial_aggregate(&STATEMENTS[0], &examples(document, "AggregateResponse")[0])
        .unwrap();
    for verb in Verb::ALL {
        // Truncate is reserved, and docs/format/gossip.md has the example of Gossip.
        let is_exempt = matches!(verb, Verb::Truncate | Verb::Gossip);
        if !is_exempt && !sections.contains(&format!("`Verb::{verb:?}`")) {
            problems.push(format!("no example is for `Verb::{verb:?}`"));
        }
    }
    let changes = examples(document, "Change");
    // The prefixes of a change, of a schema change and of a role change.
    for outer in [&[][..], &[0x82, 0x00, 0x81], &[0x82, 0x01, 0x81]] {
        for variant in 0..=u8::MAX {
            let prefix = [outer, &[0x82], &encoding::encode(&variant)].concat();
            let probe = encoding::decode::<Change>(&[&prefix[..], &[0x80]].concat());
            let is_unknown = probe.is_err_and(|error| error.to_string().contains("unknown enum"));
            if !is_unknown && !changes.iter().any(|change| change.starts_with(&prefix)) {
                problems.push(format!("no example of Change starts with {prefix:02x?}"));
            }
        }
    }
    problems
}

/// Checks the meaning of the handwritten codecs' examples. If the encoder and the decoder both
/// exchanged two fields of one width, the bytes alone would not show it.
pub fn check_example_values() {
    let example = |name, index: usize| examples(DOCUMENT, name).swap_remove(index);

    let bytes = example("Mutation", 0);
    let mutation = mutation_message::decode(&bytes).unwrap();
    assert_eq!((mutation.placement_epoch, mutation.write_epoch), (7, 6));
    assert_eq!(mutation.paxos_ballot, Some(Ballot(256)));

    let read = ReadRequest::decode(&example("ReadRequest", 0)).unwrap();
    assert_eq!((read.placement_epoch, read.client.0), (7, 4));
    assert!(read.is_initial && read.kind == read_message::ReadKind::Page);
    let response = ReadResponse::decode(&example("ReadResponse", 0).into()).unwrap();
    assert!(matches!(response, ReadResponse::Page(_, counts) if counts.rows == 3));

    let bytes = example("BatchStore", 0);
    let batch = batchlog::decode(&bytes[16..]).unwrap();
    assert_eq!((batch.created_micros, batch.write_epoch), (1000, 6));

    let bytes = example("CounterMutation", 0);
    let counter = CounterMutation::decode(&bytes).unwrap();
    assert_eq!((counter.placement_epoch, counter.consistency), (7, Consistency::Quorum));
    assert!(counter.may_decline);

    let request = paxos::Request::decode(&example("PaxosRequest", 1)).unwrap();
    assert_eq!(request.priority.unwrap().age.as_micros(), 10);
    assert!(
        matches!(request.phase, paxos::Phase::Propose(Ballot(300), value) if value.origin.0 == 256)
    );
    let vote = paxos::Response::decode(&example("PaxosResponse", 0)).unwrap().vote;
    let paxos::Vote::Report(paxos::Report { state, repaired, .. }) = vote else {
        panic!("{vote:?}")
    };
    let ballots = [repaired, state.promised, state.committed, state.accepted.unwrap().0];
    assert_eq!(ballots, [1, 400, 200, 300].map(Ballot));

    let bytes = example("OutboxEntry", 0);
    let entry = OutboxEntry::decode(&bytes).unwrap();
    assert_eq!((entry.generation, entry.captured_micros), (5, 1000));
}

/// Returns the first documented example of each type.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (index, codec) in TYPES.iter().enumerate() {
        seeds.push([&[index as u8][..], &examples(DOCUMENT, codec.name)[0][..]].concat());
    }
    seeds
}
