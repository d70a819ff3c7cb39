//! Rust values against the node's encoding of CQL literals, and the errors of conversions.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt::Debug;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use helenus_driver::codec::RowReader;
use helenus_driver::value::{CqlDuration, CqlTimestamp, CqlTimeuuid, CqlValue};
use helenus_driver::{
    DeserializeRow, DeserializeValue, MaybeUnset, Result, Rows, SerializeRow, SerializeValue,
    Session, Uuid,
};
use rust_decimal::Decimal;

use crate::both;

both! {
    standard_types_match_literals
    variable_length_numbers_match_literals
    times_match_literals
    decimals_are_exact
    unrepresentable_values_are_errors
    derives_support_generics_borrows_and_newtypes
    structs_survive_new_fields_and_columns
    errors_name_the_column_and_both_types
    timeuuids_sort_as_in_the_database
}

fn parse<T: FromStr<Err: Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

fn select(ty: &str, term: &str) -> String {
    format!("SELECT ({ty}) {term} AS v FROM system.local")
}

async fn literal(session: &Session, ty: &str, text: &str) -> Rows {
    session.query(select(ty, text), ()).await.unwrap()
}

fn bytes(rows: &Rows) -> Option<&[u8]> {
    rows.one::<RowReader<'_>>().unwrap().read_bytes().unwrap().1
}

/// Checks each direction by itself, because a round trip hides two mistakes that cancel out.
async fn check<T>(session: &Session, ty: &str, text: &str, value: T)
where
    T: SerializeValue + for<'a> DeserializeValue<'a> + PartialEq + Debug,
{
    let expected = literal(session, ty, text).await;
    assert_eq!(expected.scalar::<T>().unwrap(), value, "{text}");
    let dynamic: CqlValue = expected.scalar().unwrap();
    for value in [&value as &dyn SerializeValue, &dynamic] {
        let bound = session.query(select(ty, "?"), [value]).await.unwrap();
        assert_eq!(bytes(&bound), bytes(&expected), "{text}");
    }
    // A truncated value may be valid, but must never cause a panic.
    let encoded = bytes(&expected).unwrap();
    for length in 0..encoded.len() {
        drop(T::deserialize_value(expected.columns()[0].column_type(), Some(&encoded[..length])));
    }
}

async fn standard_types_match_literals(session: Session) -> Result<()> {
    let s = &session;
    check(s, "tinyint", "-2", -2_i8).await;
    check(s, "bigint", "258", 258_i64).await;
    check(s, "double", "0.1", 0.1).await;
    check(s, "text", "''", String::new()).await;
    check(s, "blob", "0x01ff", vec![1_u8, 255]).await;
    check(s, "inet", "'10.0.0.1'", parse::<IpAddr>("10.0.0.1")).await;
    let id = "12345678-9abc-1def-8123-456789abcdef";
    check(s, "timeuuid", id, parse::<Uuid>(id)).await;
    check(s, "int", "blob_as_int(0x)", CqlValue::Empty).await;
    check(s, "set<int>", "{7}", HashSet::from([7])).await;
    check(s, "tuple<int, boolean>", "(null, true)", (None::<i32>, true)).await;
    check(s, "vector<float, 2>", "[1, 0.5]", vec![1.0_f32, 0.5]).await;
    check(s, "vector<smallint, 2>", "[1, 2]", vec![1_i16, 2]).await;
    let long = "x".repeat(200);
    check(s, "vector<text, 2>", &format!("['a', '{long}']"), vec!["a".to_owned(), long]).await;
    Ok(())
}

async fn variable_length_numbers_match_literals(session: Session) -> Result<()> {
    for number in [0, -1, 127, 128, -128, -129, 65_536, i128::MIN, i128::MAX] {
        check(&session, "varint", &number.to_string(), number).await;
    }
    for limit in (6..63).step_by(7).map(|bits| 1_i64 << bits) {
        for nanoseconds in [limit - 1, limit, -limit, -limit - 1] {
            let duration = CqlDuration { months: 0, days: 0, nanoseconds };
            check(&session, "duration", &format!("{nanoseconds}ns"), duration).await;
        }
    }
    let duration = CqlDuration { months: 14, days: 3, nanoseconds: 4 };
    check(&session, "duration", "1y2mo3d4ns", duration).await;
    Ok(())
}

async fn times_match_literals(session: Session) -> Result<()> {
    let s = &session;
    let span = Duration::from_millis(1500);
    for (text, instant) in [("1500", UNIX_EPOCH + span), ("-1500", UNIX_EPOCH - span)] {
        check(s, "timestamp", text, Some(instant)).await;
        check(s, "timestamp", text, chrono::DateTime::<chrono::Utc>::from(instant)).await;
        check(s, "timestamp", text, jiff::Timestamp::try_from(instant).unwrap()).await;
        let offset = time::Duration::milliseconds(parse(text));
        check(s, "timestamp", text, time::OffsetDateTime::UNIX_EPOCH + offset).await;
    }
    for (date, year) in [("1968-02-29", 1968), ("2024-02-29", 2024)] {
        let text = &format!("'{date}'");
        check(s, "date", text, parse::<chrono::NaiveDate>(date)).await;
        check(s, "date", text, parse::<jiff::civil::Date>(date)).await;
        check(s, "date", text, time::Date::from_ordinal_date(year, 60).unwrap()).await;
    }
    let last = "23:59:59.999999999";
    let text = &format!("'{last}'");
    check(s, "time", text, parse::<chrono::NaiveTime>(last)).await;
    check(s, "time", text, parse::<jiff::civil::Time>(last)).await;
    check(s, "time", text, time::Time::MAX).await;
    check(s, "duration", "-90s", chrono::TimeDelta::seconds(-90)).await;
    check(s, "duration", "-90s", jiff::SignedDuration::from_secs(-90)).await;
    check(s, "duration", "-90s", time::Duration::seconds(-90)).await;
    check(s, "map<timestamp, duration>", "{0: 1s500ms}", BTreeMap::from([(UNIX_EPOCH, span)]))
        .await;

    let days: Duration = literal(s, "duration", "1d1h").await.scalar()?;
    assert_eq!(days, Duration::from_hours(25));
    let before_epoch = UNIX_EPOCH - Duration::from_micros(1);
    let rounded: CqlTimestamp = s.scalar(select("timestamp", "?"), (before_epoch,)).await?;
    assert_eq!(rounded, CqlTimestamp(-1));
    Ok(())
}

async fn decimals_are_exact(session: Session) -> Result<()> {
    for text in ["0", "19.90", "-1.28", "79228162514264337593543950335"] {
        check(&session, "decimal", text, parse::<Decimal>(text)).await;
    }
    for (text, expected) in [
        ("12e3", Some("12000")),
        ("0e-99", Some("0")),
        ("0.50000000000000000000000000000000", Some("0.5")),
        ("0.33333333333333333333333333333333", None),
        ("1e29", None),
        ("1e99", None),
    ] {
        let value = literal(&session, "decimal", text).await.scalar::<Decimal>();
        assert_eq!(value.ok(), expected.map(parse), "{text}");
    }
    Ok(())
}

#[track_caller]
fn assert_fails<T: Debug>(result: Result<T>, ending: &str) {
    let error = result.unwrap_err();
    assert!(error.message().ends_with(ending), "{error}");
}

async fn unrepresentable_values_are_errors(session: Session) -> Result<()> {
    let s = &session;
    let range = "the value is out of range";
    assert_fails(literal(s, "duration", "1mo").await.scalar::<Duration>(), "use `CqlDuration`");
    assert_fails(literal(s, "duration", "-1s").await.scalar::<Duration>(), range);
    assert_fails(s.query(select("duration", "?"), (Duration::MAX,)).await, range);
    assert_fails(literal(s, "varint", &(1_u128 << 127).to_string()).await.scalar::<i128>(), range);
    let timestamp = literal(s, "timestamp", &i64::MAX.to_string()).await;
    assert_fails(timestamp.scalar::<chrono::DateTime<chrono::Utc>>(), range);
    assert_fails(timestamp.scalar::<time::OffsetDateTime>(), range);
    assert_fails(timestamp.scalar::<jiff::Timestamp>(), range);
    for days in [0, u32::MAX] {
        let date = literal(s, "date", &days.to_string()).await;
        assert_fails(date.scalar::<chrono::NaiveDate>(), range);
        assert_fails(date.scalar::<time::Date>(), range);
        assert_fails(date.scalar::<jiff::civil::Date>(), range);
    }
    let short = s.query(select("vector<int, 2>", "?"), ([1],)).await;
    assert_fails(short, "expected 2 elements, found 1");
    let unset = s.query(select("tuple<int, int>", "?"), ((1, MaybeUnset::<i32>::Unset),)).await;
    assert_fails(unset, "only a whole column can be unset");
    Ok(())
}

#[derive(Debug, PartialEq, SerializeValue, DeserializeValue)]
struct Id(i32);

#[derive(Debug, PartialEq, SerializeValue, DeserializeValue)]
struct Slot {
    start: SystemTime,
    length: Option<Duration>,
}

#[derive(Debug, PartialEq, SerializeRow, DeserializeRow)]
#[helenus(crate = helenus_driver)]
struct Meeting<'a, T> {
    id: T,
    r#type: &'a str,
    slots: Vec<Slot>,
    #[helenus(skip)]
    cached: usize,
}

const MEETINGS: &str = "CREATE TYPE slot (length duration, start timestamp);
    CREATE TABLE t (id int PRIMARY KEY, type text, slots list<frozen<slot>>)";
const INSERT_MEETING: &str = "INSERT INTO t (slots, id, type) VALUES (?, ?, ?)";

async fn derives_support_generics_borrows_and_newtypes(session: Session) -> Result<()> {
    session.script(MEETINGS).await?;
    for slots in [vec![Slot { start: UNIX_EPOCH, length: Some(Duration::from_secs(1)) }], vec![]] {
        let meeting = Meeting { id: Id(1), r#type: "review", slots, cached: 7 };
        session.query(INSERT_MEETING, &meeting).await?;
        let rows = session.query("SELECT * FROM t", ()).await?;
        assert_eq!(rows.one::<Meeting<'_, Id>>()?, Meeting { cached: 0, ..meeting });
    }
    Ok(())
}

async fn structs_survive_new_fields_and_columns(session: Session) -> Result<()> {
    #[derive(Debug, PartialEq, SerializeValue, DeserializeValue)]
    struct Point {
        x: i32,
    }
    #[derive(DeserializeRow)]
    struct Row {
        at: Point,
    }
    let script = "CREATE TYPE point (x int); CREATE TABLE t (id int PRIMARY KEY, at frozen<point>);
        INSERT INTO t (id, at) VALUES (1, {x: 1}); ALTER TYPE point ADD y int";
    session.script(script).await?;
    let stored = session.query("SELECT at FROM t", ()).await?;
    session.query("UPDATE t SET at = ? WHERE id = 1", (Point { x: 1 },)).await?;
    assert_eq!(bytes(&session.query("SELECT at FROM t", ()).await?), bytes(&stored));
    let rows = session.query("SELECT * FROM t", ()).await?;
    assert_eq!(rows.one::<Row>()?.at, Point { x: 1 });
    let fields = vec![("x".to_owned(), Some(CqlValue::Int(1))), ("y".to_owned(), None)];
    assert_eq!(stored.scalar::<CqlValue>()?, CqlValue::UserDefinedType(fields));
    Ok(())
}

async fn errors_name_the_column_and_both_types(session: Session) -> Result<()> {
    session.script(MEETINGS).await?;
    session.script("INSERT INTO t (id, slots) VALUES (1, [{length: 1s}])").await?;
    let meeting = Meeting { id: 1_i64, r#type: "", slots: Vec::new(), cached: 0 };
    let delete = "DELETE FROM t WHERE id = ?";
    let rows = session.query("SELECT id, type FROM t", ()).await?;
    let errors = [
        session.query(delete, (Some(String::new()),)).await.unwrap_err(),
        session.query(INSERT_MEETING, &meeting).await.unwrap_err(),
        session.query(delete, (1, 2)).await.unwrap_err(),
        session.query(delete, BTreeMap::from([("key", 1)])).await.unwrap_err(),
        session.query(delete, BTreeMap::from([("id", 1), ("key", 1)])).await.unwrap_err(),
        rows.one::<(SystemTime, String)>().unwrap_err(),
        rows.one::<(i32, &str)>().unwrap_err(),
        rows.scalar::<i32>().unwrap_err(),
        rows.one::<Meeting<'_, Id>>().unwrap_err(),
        session.scalar::<Vec<Slot>>("SELECT slots FROM t", ()).await.unwrap_err(),
    ];
    let expected = [
        "cannot bind Rust type Option<String> to `id` of CQL type int",
        "cannot bind Rust type i64 to `id` of CQL type int",
        "the statement's markers (id) need 1 value, not 2",
        "no value is named `id`",
        "the statement has no marker `key`",
        "cannot read `id` of CQL type int as Rust type SystemTime",
        "cannot read `type` of CQL type text as Rust type &str: found null, which needs an `Option`",
        "the result's columns (id, type) need 2 values, not 1",
        "the result has no `slots`",
        "cannot read `slots` of CQL type list<slot> as Rust type Vec<Slot>: cannot read `start` of \
         CQL type timestamp as Rust type SystemTime: found null, which needs an `Option`",
    ];
    assert_eq!(errors.map(|error| error.to_string()), expected);
    Ok(())
}

async fn timeuuids_sort_as_in_the_database(session: Session) -> Result<()> {
    session.script("CREATE TABLE t (k int, c timeuuid, PRIMARY KEY (k, c))").await?;
    let version_1 = 1 << 76;
    let bits = (0..76).chain(80..128);
    let ids: BTreeSet<_> =
        bits.map(|bit| (CqlTimeuuid::from_u128(version_1 | 1 << bit),)).collect();
    assert_eq!(session.load("INSERT INTO t (k, c) VALUES (1, ?)", &ids).await?, 124);
    let stored: Vec<(CqlTimeuuid,)> = session.query("SELECT c FROM t", ()).await?.to_vec()?;
    assert_eq!(stored, Vec::from_iter(ids));
    Ok(())
}
