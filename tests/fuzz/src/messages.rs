//! Fuzzes the payloads of aggregate, CDC, repair, stream and metadata messages.
//!
//! Input: the index of a message type (modulo their number), then the payload.

use std::sync::LazyLock;

use helenus_cdc::{Drain, Drained, Published};
use helenus_cluster::transport::{Request as MetadataRequest, Response as MetadataResponse};
use helenus_common::encoding;
use helenus_platform::meter::Meter;
use helenus_query::{AggregateRequest, AggregateResponse, Prepared, validate_partial_aggregate};
use helenus_topology::{RepairRequest, RepairResponse, StreamChunk, StreamRequest};

use crate::fixture::Fixture;
use crate::pages::parse_hex_example;

const DOCUMENT: &str = include_str!("../../../docs/format/message-examples.md");

struct MessageType {
    /// The heading of its example in [`DOCUMENT`].
    name: &'static str,
    /// Decodes a payload and, if it is valid, encodes it again.
    reencode: fn(&[u8]) -> Option<Vec<u8>>,
}

impl MessageType {
    fn example(&self) -> Vec<u8> {
        let heading = format!("## {}\n", self.name);
        let (_, section) = DOCUMENT.split_once(&heading).expect("every type has an example");
        parse_hex_example(section)
    }
}

macro_rules! message_types {
    ($($name:ident $(<$lifetime:lifetime>)?),*) => {
        &[$(MessageType {
            name: stringify!($name),
            reencode: |payload| {
                let message: $name $(<$lifetime>)? = encoding::decode(payload).ok()?;
                Some(encoding::encode(&message))
            },
        }),*]
    };
}

const TYPES: &[MessageType] = message_types![
    AggregateRequest<'_>,
    AggregateResponse<'_>,
    Published,
    Drain,
    Drained,
    RepairRequest,
    RepairResponse,
    StreamRequest,
    StreamChunk<'_>,
    MetadataRequest,
    MetadataResponse
];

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
        let statement = helenus_query::prepare(&schema, None, &text, None, &Meter::default());
        statements.push(statement.unwrap());
    }
    statements
});

/// Checks that decoding never panics, and that the encoding of an accepted payload round-trips.
pub fn run(data: &[u8]) {
    let [index, payload @ ..] = data else { return };
    let MessageType { name, reencode } = &TYPES[usize::from(*index) % TYPES.len()];
    let Some(canonical) = reencode(payload) else { return };
    assert_eq!(reencode(&canonical), Some(canonical), "{name}");
    for statement in STATEMENTS.iter() {
        let _ = validate_partial_aggregate(statement, payload);
    }
}

/// Checks that each documented example decodes, and encodes to the same bytes.
pub fn check_examples() {
    for message_type in TYPES {
        let example = message_type.example();
        if message_type.name == "AggregateResponse" {
            validate_partial_aggregate(&STATEMENTS[0], &example).unwrap();
        }
        assert_eq!((message_type.reencode)(&example), Some(example), "{}", message_type.name);
    }
}

/// Returns the documented examples.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (index, message_type) in TYPES.iter().enumerate() {
        seeds.push([vec![index as u8], message_type.example()].concat());
    }
    seeds
}
