//! Compares each spelling with the CQL literal of its value.

use helenus_platform::random::SeededRandom;
use helenus_query::Expression;

use super::Converter;
use crate::copy::command::parse;
use crate::copy::defaults::CopyDefaults;
use crate::copy::options::CopyOptions;

/// A type, a field, the options of the import, and the expected result.
type Case = (&'static str, &'static str, &'static str, &'static str);

fn convert(ty: &str, field: &str, options: &str) -> Result<Vec<u8>, String> {
    let with = if options.is_empty() { "" } else { "WITH" };
    let command = parse(&format!("COPY t FROM STDIN {with} {options}")).unwrap();
    let options = CopyOptions::new(&command, &CopyDefaults::default(), None).unwrap();
    let marker = Expression::compile("v", &format!("({ty})?"), None).unwrap();
    let mut out = Vec::new();
    let result = Converter::new(&options.syntax).convert(marker.ty(), field, &mut out);
    result.map(|()| out).map_err(|error| error.to_string())
}

fn assert_values(cases: &[Case]) {
    for (ty, field, options, literal) in cases {
        let expression = Expression::compile("v", &format!("({ty}){literal}"), None).unwrap();
        let expected = expression.evaluate([], 0, &SeededRandom::new(0)).unwrap().unwrap();
        assert_eq!(convert(ty, field, options), Ok(expected), "{field} as {ty} {options}");
    }
}

fn assert_refusals(cases: &[Case]) {
    for (ty, field, options, remedy) in cases {
        let result = convert(ty, field, options);
        let is_named = result.as_ref().is_err_and(|message| message.contains(remedy));
        assert!(is_named, "{field} as {ty} {options}: {result:?}");
    }
}

#[test]
fn dates_and_times_with_one_meaning_are_read() {
    let day = "'2025-11-23'";
    let moment = "'2025-11-23 18:05:09+0000'";
    assert_values(&[
        ("date", "2025-11-23", "", day),
        ("date", "2025/11/23", "", day),
        ("date", "23.11.2025", "", day),
        ("date", "11/23/2025", "", day),
        ("date", "23 Nov 2025", "", day),
        ("date", "2025-11-23 00:00:00", "", day),
        ("date", "2025-1-2", "", "'2025-01-02'"),
        ("date", "20251123", "DATEFORMAT = '%Y%m%d'", day),
        ("date", "01/02/2025", "DATEFORMAT = '%d/%m/%Y'", "'2025-02-01'"),
        ("date", "01.02.2025", "DATEFORMAT = '%m/%d/%Y'", "'2025-01-02'"),
        ("date", "23/11/25", "DATEFORMAT = '%d/%m/%y'", day),
        ("date", "45984", "TIMEUNIT = 'SPREADSHEET'", day),
        ("date", "20415", "TIMEUNIT = 'DAYS'", day),
        ("time", "6:05 PM", "", "'18:05:00'"),
        ("time", "12:00:00.000000001 AM", "", "'00:00:00.000000001'"),
        ("time", "180509", "TIMEFORMAT = '%H%M%S'", "'18:05:09'"),
        ("timestamp", "2025-11-23T18:05:09Z", "", moment),
        ("timestamp", "2025-11-23 18:05:09.000400", "", moment),
        ("timestamp", "2025-11-23 20:05:09+02", "", moment),
        ("timestamp", "2025-11-23 12:35:09-05:30", "", moment),
        ("timestamp", "2025-07-04 10:00 EST", "", "'2025-07-04 15:00+0000'"),
        ("timestamp", "1763921109000", "", moment),
        ("timestamp", "1763921109", "TIMEUNIT = 'SECONDS'", moment),
        ("timestamp", "20251123180509", "DATETIMEFORMAT = '%Y%m%d%H%M%S'", moment),
        ("duration", "1h30m", "", "90m"),
        ("duration", "P1DT2H", "", "1d2h"),
        ("duration", "1 year 2 mons 3 days 04:05:06.5", "", "14mo3d4h5m6s500ms"),
    ]);
}

#[test]
fn doubtful_dates_and_times_name_their_option() {
    assert_refusals(&[
        ("date", "20251123", "", "DATEFORMAT"),
        ("date", "45984", "", "TIMEUNIT"),
        ("date", "01/02/2025", "", "the day or the month"),
        ("date", "11/23/2025", "DATEFORMAT = '%d/%m/%Y'", "order of DATEFORMAT"),
        ("date", "23/11/25", "DATEFORMAT = '%d/%m/%Y'", "%y"),
        ("timestamp", "23/11/25 18:05", "DATETIMEFORMAT = '%d/%m/%Y %H:%M'", "%y"),
        ("date", "2025-02-30", "", "no such day"),
        ("date", "2025-11-23 18:05", "", "time of day"),
        ("time", "180509", "", "TIMEFORMAT"),
        ("time", "24:00:00", "", "out of range"),
        ("timestamp", "1763921109", "", "TIMEUNIT"),
        ("timestamp", "1763921109000000", "", "TIMEUNIT"),
        ("timestamp", "20251123180509", "", "DATETIMEFORMAT"),
        ("timestamp", "202511231805", "", "DATETIMEFORMAT"),
        ("timestamp", "2025112318059", "DATETIMEFORMAT = '%Y%m%d%H%M%S'", "DATETIMEFORMAT"),
        ("timestamp", "2025-11-23 18:05 CST", "", "offset"),
        ("duration", "90", "", "TIMEUNIT"),
    ]);
}

#[test]
fn other_scalars_with_one_meaning_are_read() {
    let uuid = "5b6962dd-3f90-11e4-8c93-0800200c9a66";
    assert_values(&[
        ("int", " 42 ", "", "42"),
        ("int", "42.0", "", "42"),
        ("int", "\u{2212}7", "", "-7"),
        ("int", "1.234", "THOUSANDSSEP = '.' AND DECIMALSEP = ','", "1234"),
        ("bigint", "9007199254740993.0", "", "9007199254740993"),
        ("double", "-inf", "", "-Infinity"),
        ("double", "1,5", "DECIMALSEP = ','", "1.5"),
        ("decimal", "12.50", "", "12.50"),
        ("boolean", "t", "", "true"),
        ("boolean", "No", "", "false"),
        ("boolean", "JA", "BOOLSTYLE = 'ja,nein'", "true"),
        ("uuid", "5B6962DD3F9011E48C930800200C9A66", "", uuid),
        ("timeuuid", "{5b6962dd-3f90-11e4-8c93-0800200c9a66}", "", uuid),
        ("inet", "10.0.0.1/32", "", "'10.0.0.1'"),
        ("blob", "\\x00ff", "", "0x00ff"),
        ("blob", "b'\\x00a'", "", "0x0061"),
        ("blob", "AP8=", "BLOBFORMAT = 'BASE64'", "0x00ff"),
    ]);
}

#[test]
fn doubtful_scalars_are_refused() {
    assert_refusals(&[
        ("int", "3.5", "", "decimal point"),
        ("int", "1.000", "", "THOUSANDSSEP"),
        ("int", "1,000", "", "THOUSANDSSEP"),
        ("int", "2147483648", "", "out of range"),
        ("int", "N/A", "", "NULL = 'N/A'"),
        ("bigint", "4.71235E+12", "", "rounded"),
        ("float", "1e60", "", "out of range"),
        ("double", "1.500", "DECIMALSEP = ','", "DECIMALSEP"),
        ("boolean", "wahr", "", "BOOLSTYLE"),
        ("inet", "10", "", "not a valid inet"),
        ("blob", "cafe", "", "BLOBFORMAT"),
        ("timeuuid", "5b6962dd-3f90-41e4-8c93-0800200c9a66", "", "version 1"),
    ]);
}

#[test]
fn collections_of_each_program_are_read() {
    let texts = "['a, b', 'it''s']";
    assert_values(&[
        ("list<text>", "['a, b', 'it''s']", "", texts),
        ("list<text>", r#"["a, b","it's"]"#, "", texts),
        ("list<text>", r#"['a, b', "it's"]"#, "", texts),
        ("list<text>", r"['a, b', 'it\'s']", "", texts),
        ("list<text>", r#"{"a, b",it's}"#, "", texts),
        ("list<text>", r"['a\nb']", "SOURCE = 'PANDAS'", "['a\nb']"),
        ("list<text>", r"['a\nb']", "SOURCE = 'CQLSH'", r"['a\nb']"),
        ("set<text>", "['a', 'b']", "", "{'a', 'b'}"),
        ("list<frozen<list<int>>>", "{{1,2},{3}}", "", "[[1, 2], [3]]"),
        ("list<double>", "['1,5', 2]", "DECIMALSEP = ','", "[1.5, 2]"),
        ("map<text, int>", "{a=1, b c=2}", "", "{'a': 1, 'b c': 2}"),
        ("map<int, text>", r#"{"1": "\u00e9"}"#, "", "{1: 'é'}"),
        ("tuple<int, text>", "(1, None)", "", "(1, null)"),
        ("tuple<int, text>", r#"(,"a ""b""")"#, "", r#"(null, 'a "b"')"#),
        ("vector<float, 2>", "[1.5 2. ]", "", "[1.5, 2]"),
    ]);
}

#[test]
fn doubtful_collections_are_refused() {
    assert_refusals(&[
        ("list<text>", r"['a\nb']", "", "SOURCE"),
        ("list<text>", "a, b", "", "brackets"),
        ("list<int>", "[1, null]", "", "null is not allowed"),
        ("list<int>", "[1, 2] 3", "", "closing bracket"),
        ("list<double>", "[1,5, 2]", "DECIMALSEP = ','", "DECIMALSEP"),
        ("list<date>", "[20251123]", "", "DATEFORMAT"),
        ("vector<float, 2>", "[1]", "", "elements"),
    ]);
}
