//! Tests of term extraction and row filters.

use std::ops::Bound;
use std::sync::Arc;

use cql_lite::ast::BooleanExpression::{self, And, Leaf, Or};
use cql_lite::types::CqlType;
use cql_lite::types::key::{clustering, path};
use helenus_filter::*;
use helenus_storage::index::{IndexId, IndexedRow};
use helenus_storage::model::Token;
use helenus_storage::model::{Cell, ColumnId, RowBuilder, RowRef};
use helenus_storage::read::RowFilter;

use super::*;
use crate::{Column, ColumnKind, Table};

fn table() -> Table {
    let mut table = crate::fixtures::sample_table();
    let columns = [
        ("text", CqlType::Text, ColumnKind::Regular),
        ("number", CqlType::Int, ColumnKind::Regular),
        ("set", CqlType::Set(Box::new(CqlType::Int)), ColumnKind::Regular),
        ("counter", CqlType::Counter, ColumnKind::Regular),
        ("shared", CqlType::Int, ColumnKind::Static),
    ];
    for (name, ty, kind) in columns {
        let (id, name) = (table.allocate_column_id(), name.to_owned());
        table.insert_column(Column { id, name, ty, kind, position: 0, descending: false });
    }
    table
}

fn id(name: &str) -> ColumnId {
    table().column(name).unwrap().id
}

fn index(name: &str, options: &[(&str, &str)]) -> Index {
    Index {
        name: "i".to_owned(),
        column: id(name),
        target: if name == "set" { IndexTarget::Values } else { IndexTarget::Simple },
        class: IndexClass::Sai,
        options: options.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect(),
        analyzer_version: None,
    }
}

fn predicate(name: &str, is_indexed: bool, condition: Condition) -> Predicate {
    let reader = Arc::new(index(name, &[]).reader(&table()).unwrap());
    Predicate::analyze(&reader, is_indexed.then_some(IndexId(id(name).0.into())), condition)
        .remove(0)
}

fn equal(name: &str, is_indexed: bool, value: i32) -> Predicate {
    predicate(name, is_indexed, Condition::In(vec![value.to_be_bytes().to_vec()]))
}

fn above(name: &str, is_indexed: bool, value: i32) -> Predicate {
    let lower = Bound::Excluded(value.to_be_bytes().to_vec());
    predicate(name, is_indexed, Condition::Range(lower, Bound::Unbounded))
}

fn encode(filter: &dyn RowFilter) -> Vec<u8> {
    let mut bytes = Vec::new();
    filter.encode(&mut bytes);
    bytes
}

fn terms(index: &Index, position: &[u8], cells: &[Cell<'_>]) -> Vec<Vec<u8>> {
    let mut row = RowBuilder::new();
    for cell in cells {
        row.cell(*cell);
    }
    let (row, mut terms) = (row.finish().unwrap(), Vec::new());
    let row = IndexedRow { key: &[0; 4], position, row: Some(RowRef::parse(&row).unwrap()) };
    let extractor = index.engine_options(&table()).unwrap().extractor;
    extractor.terms(row, &mut |term| terms.push(term.to_vec())).unwrap();
    terms
}

#[test]
fn descending_decimal_terms_ascend_and_ignore_scale() {
    let table = table();
    let columns: Vec<_> = (table.clustering.iter())
        .map(|column| clustering::KeyColumn { ty: &column.ty, descending: column.descending })
        .collect();
    let term = |scale: u8, unscaled: u8| {
        let position = clustering::row(&columns, &[Some(&[]), Some(&[0, 0, 0, scale, unscaled])]);
        terms(&index("c2", &[]), &position.unwrap(), &[Cell::live(id("text"), 1, b"")])
    };
    assert_eq!(term(0, 1), term(2, 100));
    assert!(term(0, 0xff) < term(1, 5) && term(1, 5) < term(0, 1));
}

#[test]
fn set_terms_equal_lookup_terms_and_skip_tombstones() {
    let [one, two] = [1i32, 2].map(|n| path::element(&CqlType::Int, &n.to_be_bytes()).unwrap());
    let cells = [
        Cell { path: Some(&one), ..Cell::live(id("set"), 1, &[]) },
        Cell { path: Some(&two), ..Cell::tombstone(id("set"), 1, 1) },
    ];
    let filter = BoundFilter::new(vec![equal("set", true, 1)]);
    assert_eq!(terms(&index("set", &[]), &[], &cells), [filter.lookups()[0].first.clone()]);
}

#[test]
fn analyzer_changes_terms_and_index_id() {
    let (plain, folding) = (index("text", &[]), [("case_sensitive", "FALSE"), ("ascii", "true")]);
    let folding = index("text", &folding);
    let cells = [Cell::live(id("text"), 1, "Øre Д".as_bytes())];
    assert_eq!(terms(&plain, &[], &cells), ["Øre Д".as_bytes()]);
    assert_eq!(terms(&folding, &[], &cells), ["ore д".as_bytes()]);
    let index_id = |index: &Index| index.engine_options(&table()).unwrap().id;
    assert_ne!(index_id(&plain), index_id(&folding));
    assert_eq!(index_id(&plain), index_id(&Index { class: IndexClass::Legacy, ..plain.clone() }));
}

#[test]
fn relaxed_filter_tests_one_cell() {
    let check = |predicates: &[Predicate], kept: &[usize]| {
        let kept = kept.iter().map(|index| predicates[*index].clone()).collect();
        let relaxed = BoundFilter::new(predicates.to_vec()).relax().unwrap();
        assert_eq!(encode(&*relaxed), encode(&BoundFilter::new(kept)));
    };
    let (key, clustering) = (equal("k", false, 1), equal("c2", false, 1));
    check(&[key.clone(), equal("set", false, 1), above("number", true, 1)], &[0, 2]);
    check(&[above("number", true, 1), equal("set", true, 1), equal("set", true, 2)], &[1]);
    check(&[clustering.clone(), equal("shared", false, 1), equal("number", false, 1)], &[0, 2]);
    check(&[key.clone(), clustering.clone(), equal("shared", true, 1)], &[0, 2]);
    check(&[clustering.clone(), equal("counter", false, 1)], &[0]);
    assert!(BoundFilter::new(vec![key, clustering, above("number", true, 1)]).relax().is_none());
}

#[test]
fn filter_round_trips_and_corruption_does_not_panic() {
    let predicates = vec![
        equal("k", true, 0),
        above("c2", true, 2),
        equal("set", true, 3),
        predicate("text", true, Condition::Like(LikeKind::Prefix, vec![b'a', 0xff])),
        predicate("z", false, Condition::Entry(vec![1], vec![2])),
        predicate("z", false, Condition::UnequalEntry(vec![1], vec![2])),
        predicate("number", false, Condition::NotIn(vec![vec![1], vec![2]])),
        predicate("set", false, Condition::NotContains(vec![3])),
    ];
    let mut filter = BoundFilter::new(predicates);
    filter.rank_by_vector(IndexId(7), vec![1.0, -2.0], 1000);
    assert_eq!(filter.lookups().last().unwrap().last.as_deref(), Some(&b"b"[..]));
    assert_round_trip(&filter);

    let analyzer = Analyzer { words: WordAnalyzer::named("standard"), ..Analyzer::default() };
    let reader = Arc::new(index("text", &[]).reader(&table()).unwrap().with_analyzer(analyzer));
    let query = |text: &str| Arc::new(TextQuery::parse(&reader, text.as_bytes(), false).unwrap());
    let condition = Condition::Text(query("x \"y of z\""));
    let mut filter = BoundFilter::new(Predicate::analyze(&reader, Some(IndexId(7)), condition));
    filter.rank_by_text(IndexId(7), TextScorer::new(reader.clone(), query("y x")), 10);
    let tokens = [(-5, 1), (7, 7)].map(|(first, last)| (Token(first), Token(last)));
    let filter =
        BoundFilter::from_row_filter(&*filter.rank_within(tokens.into()).unwrap()).unwrap();
    assert_eq!(filter.ranking().unwrap().tokens, tokens);
    assert_round_trip(&filter);
}

fn assert_round_trip(filter: &BoundFilter) {
    let bytes = encode(filter);
    assert_eq!(format!("{:?}", decode_filter(&bytes).unwrap()), format!("{filter:?}"));
    let row = IndexedRow { key: &[0; 4], position: &[0x20, 0xdf, 0x80], row: None };
    for offset in 0..bytes.len() {
        assert!(decode_filter(&bytes[..offset]).is_err());
        for byte in 0..=u8::MAX {
            let mut corrupt = bytes.clone();
            corrupt[offset] = byte;
            if let Ok(filter) = decode_filter(&corrupt) {
                let _ = (filter.matches_partition(row), filter.matches_row(row), filter.relax());
            }
        }
    }
}

fn filter_of(conjuncts: &[BooleanExpression<Predicate>]) -> BoundFilter {
    let predicates = conjuncts.iter().filter(|conjunct| matches!(conjunct, Leaf(_)));
    let mut filter = BoundFilter::new(predicates.flat_map(|leaf| leaf.leaves()).cloned().collect());
    for disjunction in conjuncts.iter().filter(|conjunct| matches!(conjunct, Or(_))) {
        filter.add_disjunction(disjunction.clone());
    }
    filter
}

/// The live cells of `shared`, `number` and `text` on one replica. Each has the value 1.
#[derive(Debug)]
struct LiveCells {
    static_row: Option<Vec<u8>>,
    row: Option<Vec<u8>>,
}

impl LiveCells {
    /// Takes one bit for each column.
    fn new(mask: usize) -> LiveCells {
        let encode = |columns: &[(usize, &str)]| {
            let mut row = None;
            for (_, name) in columns.iter().filter(|(bit, _)| mask & bit != 0) {
                row.get_or_insert_with(RowBuilder::new).cell(Cell::live(
                    id(name),
                    1,
                    &[0, 0, 0, 1],
                ));
            }
            row.map(|row| row.finish().unwrap())
        };
        LiveCells {
            static_row: encode(&[(1, "shared")]),
            row: encode(&[(2, "text"), (4, "number")]),
        }
    }

    fn rows(&self) -> [IndexedRow<'_>; 2] {
        [&self.static_row, &self.row].map(|row| {
            let row = row.as_ref().map(|row| RowRef::parse(row).unwrap());
            IndexedRow { key: &[0; 4], position: &[], row }
        })
    }

    fn is_in_result(&self, filter: &BoundFilter) -> bool {
        let ([partition, row], mut statics) = (self.rows(), StaticMatches::default());
        self.row.is_some()
            && filter.accepts_partition(partition, &mut statics, &Default::default()).unwrap()
            && filter.accepts_row(row, &statics, &Default::default()).unwrap()
    }

    /// Returns whether a replica's page names the row, or its whole partition.
    fn is_in_page(&self, filter: &dyn RowFilter) -> bool {
        let [partition, row] = self.rows();
        filter.matches_partition(partition).unwrap()
            && (!filter.has_row_predicates()
                || (self.row.is_some() && filter.matches_row(row).unwrap()))
    }
}

#[test]
fn relaxed_filter_matches_on_one_of_two_divergent_replicas() {
    let mut leaves = Vec::new();
    for name in ["shared", "text", "number"] {
        leaves.push(Leaf(equal(name, false, 1)));
        leaves.push(Leaf(predicate(name, false, Condition::IsNull)));
        leaves.push(Leaf(predicate(name, false, Condition::IsNotNull)));
    }
    let states: Vec<_> = (0..8).map(LiveCells::new).collect();
    let check = |conjuncts: &[BooleanExpression<Predicate>]| {
        let filter = filter_of(conjuncts);
        let relaxed = filter.relax().unwrap_or_else(|| Arc::new(filter.clone()));
        let missed: Vec<_> = (0..8).filter(|mask| !states[*mask].is_in_page(&*relaxed)).collect();
        for reconciled in (0..8).filter(|mask| states[*mask].is_in_result(&filter)) {
            assert!(states[reconciled].is_in_page(&filter));
            for (a, b) in missed.iter().flat_map(|a| missed.iter().map(move |b| (a, b))) {
                // A cell that only one replica has may be shadowed by the other's tombstone.
                let is_possible = reconciled & !(a | b) == 0 && a & b & !reconciled == 0;
                assert!(!is_possible, "{a:03b} and {b:03b} hide {reconciled:03b}: {filter:?}");
            }
        }
    };
    let never = Leaf(equal("number", false, 2));
    for a in &leaves {
        for b in &leaves {
            check(&[a.clone(), b.clone()]);
            for c in leaves.iter().chain([&never]) {
                let or_c = |other: &BooleanExpression<_>| Or(vec![other.clone(), c.clone()]);
                check(&[or_c(&And(vec![a.clone(), b.clone()]))]);
                check(&[a.clone(), or_c(b)]);
                check(&[or_c(a), or_c(b)]);
            }
        }
    }
    let simple = Or(vec![Leaf(equal("text", false, 1)), Leaf(equal("number", false, 1))]);
    assert!(filter_of(&[simple]).relax().is_none());
}

#[test]
fn disjunction_round_trips_with_bounded_depth_and_has_no_lookup() {
    let null_tests = [Condition::IsNull, Condition::IsNotNull]
        .map(|test| Leaf(predicate("shared", false, test)));
    let mut expression = Or(vec![Leaf(equal("number", true, 1)), And(null_tests.to_vec())]);
    let filter = filter_of(&[expression.clone()]);
    assert!(filter.lookups().is_empty());
    assert_eq!(filter.comparisons(), 3);
    assert_eq!(BoundFilter::from_row_filter(&filter).unwrap(), filter);
    for _ in 0..64 {
        expression = Or(vec![expression]);
    }
    assert!(decode_filter(&encode(&filter_of(&[expression]))).is_err());
}
