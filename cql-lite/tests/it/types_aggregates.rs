//! Merging, encoding and error bounds of aggregates.

use cql_lite::types::CqlType;
use cql_lite::types::functions::aggregates::{Accumulator, AggregateFunction, Aggregation};
use cql_lite::types::text::parse;

fn function(aggregation: Aggregation, ty: &CqlType) -> AggregateFunction {
    AggregateFunction::new(aggregation, Some(ty)).unwrap()
}

fn accumulate(mut accumulator: Accumulator, values: &[Vec<u8>]) -> Accumulator {
    values.iter().for_each(|value| accumulator.add(Some(value)).unwrap());
    accumulator
}

fn encode(function: &AggregateFunction, values: &[Vec<u8>]) -> Vec<u8> {
    let mut state = Vec::new();
    accumulate(function.mergeable_accumulator(), values).encode(&mut state).unwrap();
    state
}

/// Aggregates `values` in parts of `part_len`, each of which is encoded and decoded.
fn merged(function: &AggregateFunction, values: &[Vec<u8>], part_len: usize) -> Option<Vec<u8>> {
    let mut total = function.mergeable_accumulator();
    for part in values.chunks(part_len).chain([&[][..]]) {
        total.merge(function.decode_accumulator(&encode(function, part)).unwrap()).unwrap();
    }
    total.result().unwrap()
}

fn doubles(values: impl IntoIterator<Item = f64>) -> Vec<Vec<u8>> {
    values.into_iter().map(|value| value.to_be_bytes().to_vec()).collect()
}

fn merged_double(aggregation: Aggregation, values: &[Vec<u8>], part_len: usize) -> f64 {
    let result = merged(&function(aggregation, &CqlType::Double), values, part_len);
    f64::from_be_bytes(result.unwrap().try_into().unwrap())
}

const AGGREGATIONS: [Aggregation; 7] = [
    Aggregation::Count,
    Aggregation::Min,
    Aggregation::Max,
    Aggregation::Sum,
    Aggregation::Avg,
    Aggregation::ApproxPercentile(0.3),
    Aggregation::ApproxCountDistinct,
];

#[test]
fn merged_parts_equal_the_sequential_result() {
    use CqlType::{Bigint, Decimal, Double, Float, Int, Smallint, Tinyint, Varint};
    for ty in [Tinyint, Smallint, Int, Bigint, Varint, Float, Double, Decimal] {
        let has_fraction = matches!(ty, Float | Double | Decimal);
        let text = |n: i32| match (n * 37 % 200 - 80, has_fraction) {
            (n, true) => format!("{n}.1e{}", n % 9),
            (n, false) => n.to_string(),
        };
        let values: Vec<Vec<u8>> = (0..100).map(|n| parse(&ty, &text(n)).unwrap()).collect();
        let functions = AGGREGATIONS.map(|aggregation| function(aggregation, &ty));
        for function in functions.iter().filter(|function| function.is_mergeable()) {
            let expected = accumulate(function.accumulator(), &values).result().unwrap();
            for part_len in [1, 7, 100] {
                assert_eq!(merged(function, &values, part_len), expected, "{function:?}");
            }
        }
    }
}

#[test]
fn long_float_sums_are_rounded_once() {
    let tiny = f64::from_bits(1);
    for (values, sum) in [
        (vec![1e308, 1e308, 0.1, -1e308, -1e308], 0.1),
        (vec![tiny, tiny, -1.0, tiny, 1.0], 3.0 * tiny),
        (vec![-1.0, -f64::EPSILON / 2.0], -1.0),
        (vec![-1.0, -f64::EPSILON / 2.0, -tiny], -1.0 - f64::EPSILON),
        (vec![f64::MAX, f64::MAX], f64::INFINITY),
        (vec![1.0, f64::NEG_INFINITY], f64::NEG_INFINITY),
        (vec![f64::INFINITY, f64::NEG_INFINITY], f64::NAN),
    ] {
        let padded = doubles(values.iter().copied().chain([0.0; 300]));
        for part_len in [1, 2, 150, 1000] {
            let actual = merged_double(Aggregation::Sum, &padded, part_len);
            assert_eq!(actual.to_bits(), sum.to_bits(), "{values:?}: {actual}");
        }
    }
    assert_eq!(merged_double(Aggregation::Avg, &doubles([f64::MAX; 256]), 110), f64::MAX);
}

#[test]
fn percentiles_are_within_one_percent() {
    let mut values: Vec<f64> =
        (0..20_000).map(|n| f64::from(n * 7919 % 20_011 - 2000).powi(3) / 1e3).collect();
    let encoded = doubles(values.iter().copied());
    values.sort_by(f64::total_cmp);
    for rank in [0.0, 0.01, 0.1, 0.5, 0.9, 0.99, 0.999, 1.0] {
        let exact = values[(rank * (values.len() - 1) as f64) as usize];
        let estimate = merged_double(Aggregation::ApproxPercentile(rank), &encoded, 3000);
        assert!((estimate - exact).abs() <= 0.01 * exact.abs(), "{rank}: {estimate} for {exact}");
    }
}

#[test]
fn distinct_counts_are_within_three_standard_errors() {
    let function = function(Aggregation::ApproxCountDistinct, &CqlType::Double);
    for distinct in [0, 1, 100, 1000, 5000, 30_000, 100_000] {
        let values = doubles((0..2 * distinct).map(|n| f64::from(n % distinct)));
        let result = merged(&function, &values, 7000).unwrap();
        assert_eq!(merged(&function, &values, 900).unwrap(), result);
        let estimate = i64::from_be_bytes(result.try_into().unwrap()) as f64;
        let error = (estimate - f64::from(distinct)).abs();
        assert!(error <= 0.025 * f64::from(distinct), "{estimate} for {distinct}");
    }
}

#[test]
fn corrupt_states_do_not_panic() {
    let mut rejected = 0;
    for function in AGGREGATIONS.map(|aggregation| function(aggregation, &CqlType::Double)) {
        let states = [3, 150, 3000].map(|len| encode(&function, &doubles((0..len).map(f64::from))));
        for state in &states {
            for offset in 0..state.len().min(48) {
                let flipped = [0x01, 0x40, 0xff].map(|bits| {
                    let mut flipped = state.clone();
                    flipped[offset] ^= bits;
                    flipped
                });
                for corrupt in flipped.iter().map(Vec::as_slice).chain([&state[..offset]]) {
                    let result = function.decode_accumulator(corrupt).and_then(|mut total| {
                        total.merge(function.decode_accumulator(&states[1])?)?;
                        total.result()
                    });
                    rejected += usize::from(result.is_err());
                }
            }
        }
    }
    assert!(rejected > 0);
}
