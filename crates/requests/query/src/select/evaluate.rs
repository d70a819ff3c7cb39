//! Evaluates selectors against the current row.

use std::borrow::Cow;
use std::cmp::Ordering;

use cql_lite::types::functions::aggregates::Accumulator;
use cql_lite::types::order::{sorted_groups, try_compare, try_equal};
use cql_lite::types::{CqlType, cost, serialization};
use helenus_filter::TextScorer;
use helenus_platform::codec::Put;
use helenus_platform::meter::Meter;
use helenus_platform::random::Random;
use helenus_request::error::{Error, Result};
use helenus_storage::index::IndexId;

use super::selector::Selector;
use crate::collection::entries;
use crate::masks::ColumnMasks;
use crate::restriction::{SearchIndex, evaluate_operand, parse_text_query};
use crate::row::{CurrentRow, RowProjection};
use crate::term::{Environment, Term, TermValue, charge_composite, serialize_components};

/// The bound values of the terms within a query's selectors.
#[derive(Debug, Clone, Default)]
pub(super) struct BoundTerms {
    pub(super) values: Vec<Option<Vec<u8>>>,
    /// The distinct text queries whose scores are selected or sorted by.
    pub(super) searches: Vec<BoundSearch>,
}

/// A text query on one index.
#[derive(Debug, Clone)]
pub(super) struct BoundSearch {
    pub(super) index: IndexId,
    text: Vec<u8>,
    pub(super) scorer: TextScorer,
}

/// Each search of a statement asks the nodes for statistics.
const SEARCHES_MAX: usize = 16;

impl BoundTerms {
    fn find_search(&self, index: &SearchIndex, text: &[u8]) -> Option<usize> {
        self.searches.iter().position(|search| search.index == index.id && search.text == text)
    }

    /// Returns the index of a query in `searches`, adding it if it is new.
    pub(super) fn add_search(
        &mut self,
        index: &SearchIndex,
        text: &[u8],
        environment: &Environment<'_>,
    ) -> Result<usize> {
        if let Some(number) = self.find_search(index, text) {
            return Ok(number);
        }
        if self.searches.len() == SEARCHES_MAX {
            return Err(Error::invalid(format!(
                "A statement may compute the BM25 scores of at most {SEARCHES_MAX} text queries"
            )));
        }
        let query = parse_text_query(&index.reader, text, false, environment)?;
        let scorer = TextScorer::new(index.reader.clone(), query);
        self.searches.push(BoundSearch { index: index.id, text: text.to_vec(), scorer });
        Ok(self.searches.len() - 1)
    }

    /// Evaluates every term in `selectors`, in traversal order.
    pub(super) fn new<'s>(
        selectors: impl IntoIterator<Item = &'s Selector>,
        environment: &Environment<'_>,
    ) -> Result<Self> {
        let mut terms = BoundTerms::default();
        for selector in selectors {
            terms.bind_selector(selector, environment)?;
        }
        Ok(terms)
    }

    fn push(&mut self, term: &Term, environment: &Environment<'_>) -> Result<()> {
        let value = term.evaluate(environment)?;
        if value == TermValue::Unset {
            return Err(Error::invalid("Invalid unset value for a term in the selection clause"));
        }
        self.values.push(value.copy(environment.meter)?);
        Ok(())
    }

    /// Binds an element key or a slice bound. An unset bound leaves the slice open.
    fn push_key(
        &mut self,
        term: &Term,
        is_slice_bound: bool,
        environment: &Environment<'_>,
    ) -> Result<()> {
        let selection = if is_slice_bound { "slice" } else { "element" };
        let invalid =
            |kind| Error::invalid(format!("Invalid {kind} value for {selection} selection"));
        self.values.push(match term.evaluate(environment)? {
            TermValue::Bytes(bytes) => {
                environment.meter.allocate(bytes.len())?;
                Some(bytes.into_owned())
            }
            TermValue::Unset if is_slice_bound => None,
            TermValue::Unset => return Err(invalid("unset")),
            TermValue::Null => return Err(invalid("null")),
        });
        Ok(())
    }

    fn bind_selector(&mut self, selector: &Selector, environment: &Environment<'_>) -> Result<()> {
        for operand in selector.operands() {
            self.bind_selector(operand, environment)?;
        }
        match selector {
            Selector::Term { term, .. } => self.push(term, environment),
            Selector::Score { index, query, .. } => {
                let text = evaluate_operand(query, "BM25", environment)?;
                self.add_search(index, &text, environment)?;
                self.values.push(Some(text));
                Ok(())
            }
            Selector::Element { key, .. } => self.push_key(key, false, environment),
            Selector::Slice { from, to, .. } => {
                from.iter().chain(to).try_for_each(|term| self.push_key(term, true, environment))
            }
            _ => Ok(()),
        }
    }
}

/// The context in which selectors are evaluated.
pub(super) struct Evaluator<'a> {
    pub(super) projection: &'a RowProjection,
    pub(super) current: &'a CurrentRow,
    /// The encoded current row.
    pub(super) row: &'a [u8],
    pub(super) terms: &'a BoundTerms,
    pub(super) masks: Option<&'a ColumnMasks>,
    /// Seconds since the epoch.
    pub(super) now_seconds: i64,
    /// Microseconds since the epoch.
    pub(super) now: i64,
    pub(super) random: &'a dyn Random,
    /// The aggregate results of the group being finished.
    pub(super) aggregates: &'a [Accumulator],
    /// Computed values remain allocated in it until the caller releases them.
    pub(super) meter: &'a Meter,
}

/// The cost of evaluating a selector, apart from its functions, in nanoseconds.
const SELECTOR_COST: usize = 30;
/// The cost of encoding the write time or TTL of one cell, in nanoseconds.
const CELL_METADATA_COST: usize = 50;
/// The memory of the write time or TTL of one cell while it is encoded.
const CELL_METADATA_BYTES: usize = 64;

pub(super) type SelectorValue<'a> = Option<Cow<'a, [u8]>>;

impl<'a> Evaluator<'a> {
    pub(super) fn next_term_value(&self, next_term: &mut usize) -> SelectorValue<'a> {
        let value = self.terms.values.get(*next_term);
        *next_term += 1;
        value.and_then(|value| value.as_deref().map(Cow::Borrowed))
    }

    fn operands(
        &self,
        selectors: &[Selector],
        next_term: &mut usize,
    ) -> Result<Vec<SelectorValue<'a>>> {
        selectors.iter().map(|selector| self.evaluate(selector, next_term)).collect()
    }

    /// Evaluates a collection or UDT, and charges for searching it and copying a part of it.
    pub(super) fn container(
        &self,
        selector: &Selector,
        ty: &CqlType,
        next_term: &mut usize,
    ) -> Result<SelectorValue<'a>> {
        let value = self.evaluate(selector, next_term)?;
        let bytes = value.as_deref().map_or(0, <[u8]>::len);
        self.meter.charge(cost::scan(ty, bytes))?;
        self.meter.allocate(4 * bytes)?;
        Ok(value)
    }

    /// Evaluates `selector`. Of the memory that this takes, only the result remains allocated.
    /// Terms are visited in the same order as in `BoundTerms`.
    pub(super) fn evaluate(
        &self,
        selector: &Selector,
        next_term: &mut usize,
    ) -> Result<SelectorValue<'a>> {
        self.meter.charge(SELECTOR_COST)?;
        let mark = self.meter.allocated();
        let value = self.compute(selector, next_term)?;
        self.meter.release_to(mark);
        if let Some(Cow::Owned(bytes)) = &value {
            self.meter.allocate(bytes.capacity())?;
        }
        Ok(value)
    }

    fn compute(&self, selector: &Selector, next_term: &mut usize) -> Result<SelectorValue<'a>> {
        match selector {
            Selector::Score { column, index, .. } => {
                let query = self.next_term_value(next_term).unwrap_or_default();
                self.meter.charge(query.len())?;
                let search = self.terms.find_search(index, &query);
                let search = search.ok_or_else(|| Error::server("a score has no bound query"))?;
                let text = self.current.value(self.projection, self.row, *column);
                let scorer = &self.terms.searches[search].scorer;
                let score = scorer.score(text.unwrap_or_default(), self.meter)?;
                Ok(Some(Cow::Owned(score.to_be_bytes().to_vec())))
            }
            Selector::Column { column, .. } => {
                let value = self.current.value(self.projection, self.row, *column);
                match self.masks {
                    Some(masks) => masks.apply(*column, value, self.random, self.meter),
                    None => Ok(value.map(Cow::Borrowed)),
                }
            }
            Selector::Term { .. } => Ok(self.next_term_value(next_term)),
            Selector::CellMetadata { kind, column, sub_selector: part, is_list: list } => {
                let cells = self.current.cell_metadata(self.projection, *column);
                self.meter.charge(CELL_METADATA_COST * cells.len())?;
                self.meter.allocate(CELL_METADATA_BYTES * cells.len())?;
                let cells = match part {
                    None => cells,
                    Some(part) => &self.select_cells(part, next_term)?.metadata,
                };
                let value = self.cell_metadata(*kind, cells, *list);
                Ok(value.map(Cow::Owned))
            }
            Selector::Call(call) => {
                let arguments = self.operands(&call.arguments, next_term)?;
                let arguments: Vec<Option<&[u8]>> =
                    arguments.iter().map(Option::as_deref).collect();
                let result = call.function.call(&arguments, self.now, self.random, self.meter)?;
                Ok(result.map(Cow::Owned))
            }
            Selector::Composite { ty, components: parts } => {
                let values = self.operands(parts, next_term)?;
                let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
                charge_composite(ty, &values, self.meter)?;
                Ok(Some(Cow::Owned(serialize_composite(ty, &values, self.meter)?)))
            }
            Selector::Field { base, index, .. } => {
                let ty = base.ty();
                let value = self.container(base, &ty, next_term)?;
                udt_field(&ty, value, *index)
            }
            Selector::Element { base, .. } => {
                let ty = base.ty();
                let value = self.container(base, &ty, next_term)?;
                let key = self.next_term_value(next_term);
                collection_element(&ty, value, key.as_deref(), self.meter)
            }
            Selector::Slice { base, from, to, ty, is_multi_cell } => {
                let value = self.container(base, ty, next_term)?;
                let bounds = self.bounds(from.is_some(), to.is_some(), next_term);
                collection_slice(ty, value, &bounds, *is_multi_cell, self.meter)
            }
            Selector::Aggregate { index, .. } => {
                // Skip the argument's terms, which were evaluated per row.
                skip_terms(selector, next_term);
                match self.aggregates.get(*index) {
                    Some(accumulator) => Ok(accumulator.result()?.map(Cow::Owned)),
                    None => Ok(None),
                }
            }
        }
    }

    /// Returns the bounds of a slice. `has_lower` and `has_upper` indicate which are present.
    pub(super) fn bounds(
        &self,
        has_lower: bool,
        has_upper: bool,
        next_term: &mut usize,
    ) -> SliceBounds<'a> {
        let mut bound =
            |present: bool| if present { self.next_term_value(next_term) } else { None };
        SliceBounds { low: bound(has_lower), high: bound(has_upper) }
    }
}

/// Serializes a selected literal. Unlike in a stored collection, the elements of a list and the
/// values of a map may be null.
fn serialize_composite(
    ty: &CqlType,
    components: &[Option<&[u8]>],
    meter: &Meter,
) -> Result<Vec<u8>> {
    let pack = |count: usize, components: &[Option<&[u8]>]| {
        let mut out = Vec::new();
        out.put_i32_be(count as i32);
        for part in components.iter() {
            serialization::put_length_prefixed(&mut out, *part);
        }
        out
    };
    match ty.unfrozen() {
        CqlType::List(_) => Ok(pack(components.len(), components)),
        CqlType::Map(key, _) if components.iter().step_by(2).all(Option::is_some) => {
            let (unsorted, _) = components.as_chunks::<2>();
            let keys: Vec<&[u8]> = unsorted.iter().filter_map(|[key, _]| *key).collect();
            let groups = sorted_groups(key, &keys, meter)?;
            // The last of several equal keys wins.
            let last = |equal: &[usize]| unsorted.get(*equal.last()?).copied();
            let entries: Vec<_> = groups.iter().filter_map(last).collect();
            Ok(pack(entries.len(), entries.as_flattened()))
        }
        _ => serialize_components(ty, components, meter),
    }
}

fn skip_terms(selector: &Selector, next_term: &mut usize) {
    for operand in selector.operands() {
        skip_terms(operand, next_term);
    }
    *next_term += selector.term_count();
}

pub(crate) fn udt_field<'a>(
    ty: &CqlType,
    value: SelectorValue<'a>,
    index: usize,
) -> Result<SelectorValue<'a>> {
    let (CqlType::Udt(udt), Some(bytes)) = (ty.unfrozen(), value) else { return Ok(None) };
    let fields = serialization::udt_fields(&bytes, udt)?;
    Ok(fields.get(index).copied().flatten().map(|field| Cow::Owned(field.to_vec())))
}

pub(crate) fn collection_element<'a>(
    ty: &CqlType,
    value: SelectorValue<'a>,
    key: Option<&[u8]>,
    meter: &Meter,
) -> Result<SelectorValue<'a>> {
    let (Some(bytes), Some(key)) = (value, key) else { return Ok(None) };
    match ty.unfrozen() {
        CqlType::Set(key_type) | CqlType::Map(key_type, _) => {
            for entry in entries(ty, &bytes)? {
                let (candidate, value) = entry?;
                if try_equal(key_type, candidate, key, meter)? {
                    return Ok(Some(Cow::Owned(value.unwrap_or(candidate).to_vec())));
                }
            }
            Ok(None)
        }
        CqlType::List(_) => {
            let Some(index) = list_index(key) else { return Ok(None) };
            let element = serialization::list_elements(&bytes)?.nth(index).transpose()?;
            Ok(element.map(|element| Cow::Owned(element.to_vec())))
        }
        _ => Ok(None),
    }
}

/// Decodes an `int` that selects an element of a list. Returns `None` if it is empty or negative.
pub(crate) fn list_index(key: &[u8]) -> Option<usize> {
    usize::try_from(i32::from_be_bytes(key.try_into().ok()?)).ok()
}

/// The inclusive key bounds of a collection slice.
pub(super) struct SliceBounds<'a> {
    low: SelectorValue<'a>,
    high: SelectorValue<'a>,
}

impl SliceBounds<'_> {
    pub(super) fn contains(&self, key_type: &CqlType, key: &[u8], meter: &Meter) -> Result<bool> {
        for (bound, outside) in [(&self.low, Ordering::Less), (&self.high, Ordering::Greater)] {
            if let Some(bound) = bound
                && try_compare(key_type, key, bound, meter)? == outside
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns the elements of a set or map within `bounds`. If `is_multi_cell`, an empty result is
/// null.
pub(super) fn collection_slice<'a>(
    ty: &CqlType,
    value: SelectorValue<'a>,
    bounds: &SliceBounds<'_>,
    is_multi_cell: bool,
    meter: &Meter,
) -> Result<SelectorValue<'a>> {
    let Some(bytes) = value else { return Ok(None) };
    let (CqlType::Set(key_type) | CqlType::Map(key_type, _)) = ty.unfrozen() else {
        return Ok(None);
    };
    let mut is_empty = true;
    let mut builder = serialization::CollectionBuilder::new();
    for entry in entries(ty, &bytes)? {
        let (key, value) = entry?;
        if bounds.contains(key_type, key, meter)? {
            is_empty = false;
            match value {
                Some(value) => builder.entry(key, value),
                None => builder.element(key),
            }
        }
    }
    Ok((!(is_multi_cell && is_empty)).then(|| Cow::Owned(builder.finish())))
}
