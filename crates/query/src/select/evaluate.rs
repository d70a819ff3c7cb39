//! Evaluates selectors against the current row.

use std::borrow::Cow;
use std::cell::Cell;
use std::cmp::Ordering;

use cql_lite::types::functions::aggregates::Aggregate;
use cql_lite::types::order::compare;
use cql_lite::types::{CqlType, frames};
use helenus_platform::codec::Put;
use helenus_platform::random::Random;

use crate::row::{CurrentRow, RowShape};
use crate::term::{Bound, Environment, Term, assemble};
use helenus_common::error::{Error, Result};

use super::selector::Selector;

/// The bound values of the terms within a query's selectors.
#[derive(Debug, Clone)]
pub(super) struct BoundTerms {
    values: Vec<Option<Vec<u8>>>,
}

impl BoundTerms {
    /// Evaluates every term in `selectors`, in traversal order.
    pub(super) fn new(selectors: &[Selector], environment: &Environment<'_>) -> Result<Self> {
        let mut terms = BoundTerms { values: Vec::new() };
        selectors.iter().try_for_each(|selector| terms.collect(selector, environment))?;
        Ok(terms)
    }

    fn push(&mut self, term: &Term, environment: &Environment<'_>) -> Result<()> {
        match term.evaluate(environment)? {
            Bound::Unset => {
                Err(Error::invalid("Invalid unset value for a term in the selection clause"))
            }
            value => {
                self.values.push(value.bytes().map(<[u8]>::to_vec));
                Ok(())
            }
        }
    }

    /// Binds the key of an element or a bound of a slice. An unset bound leaves the slice open.
    fn push_key(
        &mut self,
        term: &Term,
        is_bound: bool,
        environment: &Environment<'_>,
    ) -> Result<()> {
        let selection = if is_bound { "slice" } else { "element" };
        let invalid =
            |kind| Error::invalid(format!("Invalid {kind} value for {selection} selection"));
        self.values.push(match term.evaluate(environment)? {
            Bound::Bytes(bytes) => Some(bytes.into_owned()),
            Bound::Unset if is_bound => None,
            Bound::Unset => return Err(invalid("unset")),
            Bound::Null => return Err(invalid("null")),
        });
        Ok(())
    }

    fn collect(&mut self, selector: &Selector, environment: &Environment<'_>) -> Result<()> {
        match selector {
            Selector::Info { part: Some(part), .. } => self.collect(part, environment),
            Selector::Column { .. } | Selector::Info { .. } => Ok(()),
            Selector::Term { term, .. } => self.push(term, environment),
            Selector::Call(call) => {
                call.arguments.iter().try_for_each(|a| self.collect(a, environment))
            }
            Selector::Composite { parts, .. } => {
                parts.iter().try_for_each(|part| self.collect(part, environment))
            }
            Selector::Field { base, .. } => self.collect(base, environment),
            Selector::Element { base, key, .. } => {
                self.collect(base, environment)?;
                self.push_key(key, false, environment)
            }
            Selector::Slice { base, from, to, .. } => {
                self.collect(base, environment)?;
                from.iter().chain(to).try_for_each(|term| self.push_key(term, true, environment))
            }
            Selector::Aggregate { argument, .. } => match argument {
                Some(argument) => self.collect(argument, environment),
                None => Ok(()),
            },
        }
    }
}

/// The context in which selectors are evaluated.
pub(super) struct Evaluator<'a> {
    pub(super) shape: &'a RowShape,
    pub(super) current: &'a CurrentRow,
    /// The encoded current row.
    pub(super) row: &'a [u8],
    pub(super) terms: &'a BoundTerms,
    /// Seconds since the epoch.
    pub(super) now_seconds: i64,
    /// Microseconds since the epoch.
    pub(super) now: i64,
    pub(super) random: &'a dyn Random,
    /// The aggregate results of the group being finished.
    pub(super) aggregates: &'a [Aggregate],
    /// Bytes of the operands that aggregates and enclosing expressions hold.
    pub(super) operand_bytes: Cell<usize>,
}

const OPERAND_BYTES_MAX: usize = 128 << 20;

pub(super) type Evaluated<'a> = Option<Cow<'a, [u8]>>;

impl<'a> Evaluator<'a> {
    /// Evaluates each selector in order. Terms are visited in the same order as in `BoundTerms`.
    pub(super) fn evaluate_all(
        &self,
        selectors: &[Selector],
        visit: &mut dyn FnMut(&Selector, Evaluated<'_>) -> Result<()>,
    ) -> Result<()> {
        let mut next_term = 0;
        for selector in selectors {
            let value = self.value(selector, &mut next_term)?;
            visit(selector, value)?;
        }
        Ok(())
    }

    pub(super) fn term(&self, next_term: &mut usize) -> Evaluated<'a> {
        let value = self.terms.values.get(*next_term);
        *next_term += 1;
        value.and_then(|value| value.as_deref().map(Cow::Borrowed))
    }

    /// Evaluates an operand and charges it against the limit for the row.
    pub(super) fn operand(&self, selector: &Selector, next: &mut usize) -> Result<Evaluated<'a>> {
        let value = self.value(selector, next)?;
        self.operand_bytes.update(|bytes| bytes + value.as_deref().map_or(0, <[u8]>::len));
        if self.operand_bytes.get() > OPERAND_BYTES_MAX {
            return Err(Error::invalid(format!(
                "The operands of the selected expressions exceed {OPERAND_BYTES_MAX} bytes; select \
                 the columns and combine them in the client"
            )));
        }
        Ok(value)
    }

    fn operands(&self, selectors: &[Selector], next: &mut usize) -> Result<Vec<Evaluated<'a>>> {
        let enclosing = self.operand_bytes.get();
        let values = selectors.iter().map(|selector| self.operand(selector, next)).collect();
        self.operand_bytes.set(enclosing);
        values
    }

    pub(super) fn value(&self, selector: &Selector, next: &mut usize) -> Result<Evaluated<'a>> {
        match selector {
            Selector::Column { column, .. } => {
                let value = self.current.value(self.shape, self.row, *column);
                Ok(value.map(Cow::Borrowed))
            }
            Selector::Term { .. } => Ok(self.term(next)),
            Selector::Info { kind, column, part, list } => {
                let value = match part {
                    None => {
                        self.cell_metadata(*kind, self.current.infos(self.shape, *column), *list)
                    }
                    Some(part) => {
                        self.cell_metadata(*kind, &self.select_cells(part, next)?.infos, *list)
                    }
                };
                Ok(value.map(Cow::Owned))
            }
            Selector::Call(call) => {
                let arguments = self.operands(&call.arguments, next)?;
                let arguments: Vec<Option<&[u8]>> =
                    arguments.iter().map(Option::as_deref).collect();
                let result = call.function.call(&arguments, self.now, self.random)?;
                Ok(result.map(Cow::Owned))
            }
            Selector::Composite { ty, parts } => {
                let values = self.operands(parts, next)?;
                let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
                Ok(Some(Cow::Owned(composite(ty, &values)?)))
            }
            Selector::Field { base, index, .. } => {
                let value = self.value(base, next)?;
                field(&base.ty(), value, *index)
            }
            Selector::Element { base, .. } => {
                let value = self.value(base, next)?;
                let key = self.term(next);
                element(&base.ty(), value, key.as_deref())
            }
            Selector::Slice { base, from, to, ty, is_multi_cell: cells } => {
                let value = self.value(base, next)?;
                let bounds = self.bounds(from.is_some(), to.is_some(), next);
                collection_slice(ty, value, &bounds, *cells)
            }
            Selector::Aggregate { argument, index, .. } => {
                // Skip the argument's terms, which were evaluated per row.
                if let Some(argument) = argument {
                    skip_terms(argument, next);
                }
                match self.aggregates.get(*index) {
                    Some(accumulator) => Ok(accumulator.result()?.map(Cow::Owned)),
                    None => Ok(None),
                }
            }
        }
    }

    /// Returns the bounds of a slice. `low` and `high` indicate which are present.
    pub(super) fn bounds(&self, low: bool, high: bool, next: &mut usize) -> Bounds<'a> {
        let mut bound = |present: bool| if present { self.term(next) } else { None };
        Bounds { low: bound(low), high: bound(high) }
    }
}

/// Serializes a selected literal. Unlike in a stored collection, the elements of a list and the
/// values of a map may be null.
fn composite(ty: &CqlType, parts: &[Option<&[u8]>]) -> Result<Vec<u8>> {
    let pack = |count: usize, parts: &[Option<&[u8]>]| {
        let mut out = Vec::new();
        out.put_i32_be(count as i32);
        parts.iter().for_each(|part| frames::put_framed(&mut out, *part));
        out
    };
    match ty.unfrozen() {
        CqlType::List(_) => Ok(pack(parts.len(), parts)),
        CqlType::Map(key, _) if parts.iter().step_by(2).all(Option::is_some) => {
            let order = |[a, _]: &[Option<&[u8]>; 2], [b, _]: &[Option<&[u8]>; 2]| {
                compare(key, a.unwrap_or_default(), b.unwrap_or_default())
            };
            // Reversed, so that the last of several equal keys wins.
            let mut entries: Vec<_> = parts.as_chunks::<2>().0.iter().rev().copied().collect();
            entries.sort_by(order);
            entries.dedup_by(|a, b| order(a, b).is_eq());
            Ok(pack(entries.len(), entries.as_flattened()))
        }
        _ => assemble(ty, parts),
    }
}

fn skip_terms(selector: &Selector, next: &mut usize) {
    match selector {
        Selector::Info { part: Some(part), .. } => skip_terms(part, next),
        Selector::Column { .. } | Selector::Info { .. } => {}
        Selector::Term { .. } => *next += 1,
        Selector::Call(call) => call.arguments.iter().for_each(|a| skip_terms(a, next)),
        Selector::Composite { parts, .. } => parts.iter().for_each(|part| skip_terms(part, next)),
        Selector::Field { base, .. } => skip_terms(base, next),
        Selector::Element { base, .. } => {
            skip_terms(base, next);
            *next += 1;
        }
        Selector::Slice { base, from, to, .. } => {
            skip_terms(base, next);
            *next += usize::from(from.is_some()) + usize::from(to.is_some());
        }
        Selector::Aggregate { argument, .. } => {
            if let Some(argument) = argument {
                skip_terms(argument, next);
            }
        }
    }
}

pub(super) fn field<'a>(ty: &CqlType, value: Evaluated<'a>, index: usize) -> Result<Evaluated<'a>> {
    let (CqlType::Udt(udt), Some(bytes)) = (ty.unfrozen(), value) else { return Ok(None) };
    let fields = frames::udt_fields(&bytes, udt)?;
    Ok(fields.get(index).copied().flatten().map(|field| Cow::Owned(field.to_vec())))
}

pub(super) fn element<'a>(
    ty: &CqlType,
    value: Evaluated<'a>,
    key: Option<&[u8]>,
) -> Result<Evaluated<'a>> {
    let (Some(bytes), Some(key)) = (value, key) else { return Ok(None) };
    match ty.unfrozen() {
        CqlType::Map(key_type, _) => {
            let entries = frames::map_entries(&bytes)?.into_iter();
            let mut matches = entries.filter(|(k, _)| compare(key_type, k, key).is_eq());
            Ok(matches.next().map(|(_, value)| Cow::Owned(value.to_vec())))
        }
        CqlType::Set(element) => {
            for matches in frames::set_elements(&bytes)? {
                let matches = matches?;
                if compare(element, matches, key).is_eq() {
                    return Ok(Some(Cow::Owned(matches.to_vec())));
                }
            }
            Ok(None)
        }
        _ => Ok(None),
    }
}

/// The inclusive key bounds of a collection slice.
pub(super) struct Bounds<'a> {
    low: Evaluated<'a>,
    high: Evaluated<'a>,
}

impl Bounds<'_> {
    pub(super) fn contains(&self, key_type: &CqlType, key: &[u8]) -> bool {
        let (low, high) = (self.low.as_deref(), self.high.as_deref());
        low.is_none_or(|low| compare(key_type, key, low) != Ordering::Less)
            && high.is_none_or(|high| compare(key_type, key, high) != Ordering::Greater)
    }
}

/// Returns the elements of a set or map within `bounds`. If `is_multi_cell`, an empty result is
/// null.
pub(super) fn collection_slice<'a>(
    ty: &CqlType,
    value: Evaluated<'a>,
    bounds: &Bounds<'_>,
    is_multi_cell: bool,
) -> Result<Evaluated<'a>> {
    let Some(bytes) = value else { return Ok(None) };
    let mut is_empty = true;
    let mut builder = frames::CollectionBuilder::new();
    match ty.unfrozen() {
        CqlType::Map(key_type, _) => {
            for (key, value) in frames::map_entries(&bytes)? {
                if bounds.contains(key_type, key) {
                    is_empty = false;
                    builder.entry(key, value);
                }
            }
        }
        CqlType::Set(element_type) => {
            for element in frames::set_elements(&bytes)? {
                let element = element?;
                if bounds.contains(element_type, element) {
                    is_empty = false;
                    builder.element(element);
                }
            }
        }
        _ => return Ok(None),
    }
    Ok((!(is_multi_cell && is_empty)).then(|| Cow::Owned(builder.finish())))
}
