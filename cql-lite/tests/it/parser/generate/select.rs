//! Generators for SELECT, selectors and DESCRIBE.

use cql_lite::ast::{
    AliasedSelector, BooleanExpression, Cast, CellInfo, CellInfoKind, Describe, DescribeTarget,
    Direction, FunctionCall, GroupRelation, MapLiteral, Negate, Ordering, PathStep, Position,
    Predicate, Relation, ScanLimit, Select, Selection, Selector, SelectorPath, Sequence, Term,
    TypeHint,
};

use super::Generator;
use super::term::{ADDITIVE, MULTIPLICATIVE};

const CELL_INFOS: [CellInfoKind; 3] =
    [CellInfoKind::WriteTime, CellInfoKind::MaxWriteTime, CellInfoKind::Ttl];

/// Returns whether a following `[` would turn the selector's end into a type hint: `(a)[1]` parses
/// as a hinted list.
fn ends_parenthesized(selector: &Selector) -> bool {
    match selector {
        Selector::Parenthesized(_) => true,
        Selector::TypeHint(hint) => ends_parenthesized(&hint.operand),
        _ => false,
    }
}

impl Generator<'_> {
    pub(super) fn select(&mut self) -> Select {
        let allow_filtering = self.flag();
        Select {
            json: self.flag(),
            distinct: self.flag(),
            selection: self.selection(),
            table: Some(self.qualified()),
            relations: self.repeat(0, |generator| {
                if allow_filtering && generator.flag() {
                    Relation::Disjunction(Box::new(generator.disjunction(Self::relation)))
                } else {
                    generator.relation()
                }
            }),
            group_by: self.repeat(0, Self::selector),
            having: (allow_filtering && self.flag())
                .then(|| Box::new(self.disjunction(Self::group_relation))),
            order_by: self.repeat(0, |generator| Ordering {
                selector: if allow_filtering && generator.flag() {
                    Selector::CountRows(Position::START)
                } else {
                    Selector::Column(generator.name())
                },
                ann_of: generator.option(Self::term),
                bm25_of: None,
                direction: generator.one_of(&[Direction::Ascending, Direction::Descending]),
            }),
            per_partition_limit: self.option(Self::integer_or_marker),
            limit: self.option(Self::integer_or_marker),
            allow_filtering,
            included_indexes: self.option(|generator| generator.repeat(0, Self::qualified)),
            excluded_indexes: self.option(|generator| generator.repeat(0, Self::qualified)),
            bypass_cache: self.flag(),
            scan_limit: (allow_filtering && self.flag()).then(|| {
                self.one_of(&[ScanLimit::Sample, ScanLimit::Time])(self.integer_or_marker())
            }),
            timeout: self.option(Self::integer_or_marker),
        }
    }

    fn disjunction<T>(&mut self, leaf: fn(&mut Self) -> T) -> BooleanExpression<T> {
        let leaf = |generator: &mut Self| BooleanExpression::Leaf(leaf(generator));
        let first = leaf(self);
        let nested = BooleanExpression::any(self.repeat(1, leaf));
        BooleanExpression::any([first, BooleanExpression::all([nested, leaf(self)])])
    }

    fn group_relation(&mut self) -> GroupRelation {
        let selector = self.selector();
        let predicate = if self.flag() { self.compare(Self::term) } else { Predicate::IsNull };
        GroupRelation { selector, predicate }
    }

    pub(super) fn selection(&mut self) -> Selection {
        if !self.flag() {
            return Selection::All;
        }
        Selection::List(self.repeat(1, |generator| AliasedSelector {
            selector: generator.selector(),
            alias: generator.option(Self::name),
        }))
    }

    fn selector(&mut self) -> Selector {
        self.chain(&ADDITIVE, Selector::Arithmetic, |generator| {
            generator.chain(&MULTIPLICATIVE, Selector::Arithmetic, Self::signed_selector)
        })
    }

    fn signed_selector(&mut self) -> Selector {
        if self.choose_below(8) == 7 {
            let operand = self.signed_selector();
            return Selector::Negate(Box::new(Negate { operand, position: Position::START }));
        }
        let base = self.simple_selector();
        if ends_parenthesized(&base) || self.choose_below(4) < 3 {
            return base;
        }
        let steps = self.repeat(1, Self::path_step);
        Selector::Path(SelectorPath { base: Box::new(base), steps })
    }

    fn path_step(&mut self) -> PathStep {
        match self.choose_below(5) {
            0 => PathStep::Field(self.name()),
            1 => PathStep::Element(self.term()),
            2 => PathStep::Slice(Some(self.term()), None),
            3 => PathStep::Slice(None, Some(self.term())),
            _ => PathStep::Slice(Some(self.term()), Some(self.term())),
        }
    }

    fn selectors(&mut self, min: usize) -> Sequence<Selector> {
        Sequence { elements: self.repeat(min, Self::selector), position: Position::START }
    }

    fn simple_selector(&mut self) -> Selector {
        let position = Position::START;
        match self.choose_below(13) {
            0..=2 => Selector::Column(self.name()),
            3 => Selector::Term(match self.choose_below(3) {
                0 => Term::Literal(self.literal()),
                1 => Term::Null(position),
                _ => Term::Marker(self.marker()),
            }),
            4 => Selector::CountRows(position),
            5 => Selector::CellInfo(Box::new(CellInfo {
                kind: self.one_of(&CELL_INFOS),
                column: self.name(),
                path: self.repeat(0, Self::path_step),
                position,
            })),
            6 => {
                let selector = self.selector();
                let target = self.native();
                Selector::Cast(Box::new(Cast { operand: selector, target, position }))
            }
            7 => {
                let name = self.function_name();
                let arguments = self.repeat(0, Self::selector);
                Selector::Function(Box::new(FunctionCall { name, arguments }))
            }
            8 => {
                let type_name = self.type_name();
                let selector = self.simple_selector();
                Selector::TypeHint(Box::new(TypeHint { type_name, operand: selector, position }))
            }
            9 => Selector::Parenthesized(self.selectors(1)),
            10 => Selector::List(self.selectors(0)),
            11 => Selector::Set(self.selectors(0)),
            _ => {
                // Keys are plain columns, because `{(a): b}` parses as a set containing a hinted
                // named marker.
                let entries = self.repeat(1, |generator| {
                    (Selector::Column(generator.name()), generator.selector())
                });
                Selector::MapOrUdt(MapLiteral { entries, position })
            }
        }
    }

    pub(super) fn describe(&mut self) -> Describe {
        let target = match self.choose_below(15) {
            0 => DescribeTarget::Cluster,
            1 => DescribeTarget::Schema { full: self.flag() },
            2 => DescribeTarget::Keyspaces,
            3 => DescribeTarget::Keyspace { only: self.flag(), name: self.option(Self::name) },
            4 => DescribeTarget::Tables,
            5 => DescribeTarget::Table(self.qualified()),
            6 => DescribeTarget::Index(self.qualified()),
            7 => DescribeTarget::View(self.qualified()),
            8 => DescribeTarget::Types,
            9 => DescribeTarget::Type(self.type_reference()),
            10 => DescribeTarget::Functions,
            11 => DescribeTarget::Function(self.function_name()),
            12 => DescribeTarget::Aggregates,
            13 => DescribeTarget::Aggregate(self.function_name()),
            _ => DescribeTarget::Any(self.qualified()),
        };
        Describe { target, with_internals: self.flag() }
    }
}
