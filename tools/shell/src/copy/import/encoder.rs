//! Turns the values of a record into the statements that write them.

mod history;
mod repeats;

use std::borrow::Cow;
use std::hash::{BuildHasher, Hash, Hasher};

use cql_lite::types::calendar::{DAY_MILLIS, days_from_date};
use cql_lite::types::key::encode_component;
use cql_lite::types::{Value, decode, normalize, partition_key};
use cql_lite::wire::BoundValue;
use foldhash::quality::FixedState;
use helenus_platform::murmur3;
use helenus_platform::random::RealRandom;
use helenus_schema::ColumnKind;

use super::mapping::{Computed, Mapping};
use super::plan::{Plan, Shape, Target};
use super::window::RowKey;
use super::writes;
use crate::copy::row_error::RowError;
use crate::copy::source::Row;
use repeats::Repeats;

const SECOND_MICROS: i64 = 1_000_000;

/// The write time in microseconds and the TTL in seconds, or `None` for their defaults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Times {
    write_time: Option<i64>,
    ttl: Option<i32>,
}

pub(super) struct Encoder<'a> {
    mapping: &'a Mapping,
    /// Whether a null in the file deletes the value, instead of leaving it unchanged.
    deletes_nulls: bool,
    random: RealRandom,
    /// The cluster's time, in microseconds since 1970.
    pub(super) now_micros: i64,
    repeats: Repeats,
    key: Vec<u8>,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(mapping: &'a Mapping, deletes_nulls: bool, random: RealRandom) -> Self {
        let repeats = Repeats::default();
        Encoder { mapping, deletes_nulls, random, now_micros: 0, repeats, key: Vec::new() }
    }

    /// Appends the [`writes`] of `row`. Returns `None` if there are none, because it has expired.
    pub(super) fn encode(
        &mut self,
        plan: &Plan,
        row: &mut Row,
        out: &mut Vec<u8>,
    ) -> Result<Option<RowKey>, RowError> {
        for Computed { name, expression, inputs, slot, .. } in &self.mapping.computed {
            let arguments = inputs.iter().map(|input| row.get(*input));
            let value = expression.evaluate(arguments, self.now_micros, &self.random);
            row.set(*slot, value.map_err(|error| invalid(name, error.message))?.as_deref());
        }
        let (key_length, shape) = choose_shape(plan, row)?;
        let Some(mut times) = self.row_times(row)? else { return Ok(None) };
        let mut key = self.identify(plan, row, key_length, times)?;
        // An export has the static values on each line. Two writes of a list with one write time would
        // both stay, and other values would needlessly move the write time.
        if (plan.has_static_lists || times.write_time.is_some())
            && self.repeats.repeats_statics(key)
        {
            key.statics = None;
            for target in plan.targets.iter().filter(|t| t.column.kind == ColumnKind::Static) {
                row.remove(target.slot);
            }
        }
        if let Some(write_time) = &mut times.write_time {
            *write_time = self.repeats.write_time(key, *write_time);
        }
        let start = out.len();
        let writer = RowWriter { plan, row, deletes_nulls: self.deletes_nulls, key_length };
        if plan.has_column_times {
            let export_time = self.mapping.export_time_slot.and_then(|slot| row.get(slot));
            let export_millis =
                export_time.and_then(|bytes| Some(i64::from_be_bytes(bytes.try_into().ok()?)));
            let age =
                export_millis.map_or(0, |millis| self.now_micros / SECOND_MICROS - millis / 1_000);
            writer.write_with_history(times, age.max(0), out)?;
        } else {
            for target in shape.targets.iter().map(|index| &plan.targets[*index]) {
                writer.write_removal(target, times.write_time, out);
            }
            writer.write_shape(shape, times, |_| true, out);
        }
        Ok((out.len() > start).then_some(key))
    }

    /// Evaluates the `USING` clause. Returns `None` if the row has expired.
    fn row_times(&self, row: &Row) -> Result<Option<Times>, RowError> {
        let computed = |index: Option<usize>| index.map(|index| &self.mapping.computed[index]);
        let mut times = Times::default();
        if let Some(computed) = computed(self.mapping.write_time) {
            let (Moment::Micros(micros) | Moment::Number(micros)) =
                Moment::of(computed, row)?.ok_or_else(|| invalid(&computed.name, "it is null"))?;
            times.write_time = Some(micros);
        }
        if let Some(computed) = computed(self.mapping.ttl) {
            let seconds = match Moment::of(computed, row)? {
                // As in CQL, these mean that the row never expires.
                None => return Ok(Some(Times { ttl: Some(0), ..times })),
                Some(Moment::Number(0)) if !computed.has_arithmetic => {
                    return Ok(Some(Times { ttl: Some(0), ..times }));
                }
                Some(Moment::Number(seconds)) if seconds < 0 && !computed.has_arithmetic => {
                    return Err(invalid(&computed.name, "it is negative"));
                }
                Some(Moment::Number(seconds)) => seconds,
                Some(Moment::Micros(expiry)) => {
                    expiry / SECOND_MICROS - self.now_micros / SECOND_MICROS
                }
            };
            if seconds <= 0 {
                return Ok(None);
            }
            // The node refuses one that is too long.
            times.ttl = Some(i32::try_from(seconds).unwrap_or(i32::MAX));
        }
        Ok(Some(times))
    }

    fn identify(
        &mut self,
        plan: &Plan,
        row: &Row,
        key_length: usize,
        times: Times,
    ) -> Result<RowKey, RowError> {
        let normalized = |target: &Target| {
            let bytes = row.get(target.slot).unwrap_or_default();
            normalize(&target.column.ty, bytes).map_err(|error| invalid(&target.column.name, error))
        };
        let (partition, clustering) =
            plan.targets[..key_length].split_at(plan.partition_key_length);
        let partition_key = match partition {
            [only] => normalized(only)?,
            _ => {
                let components = partition.iter().map(normalized).collect::<Result<Vec<_>, _>>()?;
                let key =
                    partition_key::compose(&Vec::from_iter(components.iter().map(AsRef::as_ref)));
                Cow::Owned(key.map_err(|error| invalid("the partition key", error))?)
            }
        };
        // This form is the same for equal values, such as the decimals 1.0 and 1.00.
        self.key.clear();
        for target in clustering {
            let encoded = encode_component(
                &target.column.ty,
                Some(&normalized(target)?),
                false,
                &mut self.key,
            );
            encoded.map_err(|error| invalid(&target.column.name, error))?;
        }
        let token = murmur3::token(&partition_key);
        Ok(RowKey {
            token,
            row: FixedState::default().hash_one((token, &self.key)),
            statics: self.hash_statics(plan, row, times),
        })
    }

    fn hash_statics(&self, plan: &Plan, row: &Row, times: Times) -> Option<u64> {
        let mut hasher = None;
        for (index, Target { column, slot, .. }) in
            plan.targets.iter().enumerate().skip(plan.key_length)
        {
            let is_written =
                row.get(*slot).is_some() || self.deletes_nulls && !row.is_absent(*slot);
            if column.kind != ColumnKind::Static || !is_written {
                continue;
            }
            let hasher = hasher.get_or_insert_with(|| FixedState::default().build_hasher());
            (index, row.get(*slot), times.write_time, times.ttl).hash(hasher);
            column.write_time_slot.map(|slot| row.get(slot)).hash(hasher);
        }
        hasher.map(|hasher| hasher.finish())
    }
}

fn invalid(name: &str, cause: impl ToString) -> RowError {
    RowError::Invalid { name: name.to_owned(), message: cause.to_string() }
}

/// The value of `USING TIMESTAMP` or `USING TTL`.
enum Moment {
    /// A timestamp or a date, in microseconds since 1970.
    Micros(i64),
    Number(i64),
}

impl Moment {
    fn of(computed: &Computed, row: &Row) -> Result<Option<Moment>, RowError> {
        let Some(bytes) = row.get(computed.slot) else { return Ok(None) };
        let from_millis = |millis: i64| millis.checked_mul(1_000).map(Moment::Micros);
        let moment = match decode(computed.expression.ty(), bytes) {
            Ok(Value::Timestamp(millis)) => from_millis(millis),
            Ok(Value::Date(date)) => from_millis(days_from_date(date) * DAY_MILLIS),
            Ok(Value::Bigint(number)) => Some(Moment::Number(number)),
            Ok(Value::Int(number)) => Some(Moment::Number(number.into())),
            Ok(Value::Smallint(number)) => Some(Moment::Number(number.into())),
            Ok(Value::Tinyint(number)) => Some(Moment::Number(number.into())),
            _ => None,
        };
        moment.map(Some).ok_or_else(|| invalid(&computed.name, "it is out of range"))
    }
}

/// Returns the length of the row's key, and the statement for it.
fn choose_shape<'p>(plan: &'p Plan, row: &Row) -> Result<(usize, &'p Shape), RowError> {
    let has_value = |target: &Target| row.get(target.slot).is_some();
    let key_length =
        plan.targets[..plan.key_length].iter().take_while(|target| has_value(target)).count();
    let null_key = || RowError::NullKey(plan.targets[key_length].column.name.clone());
    let shape = plan.shapes[key_length].as_ref().ok_or_else(null_key)?;
    let mut targets = shape.targets.iter().map(|index| &plan.targets[*index]);
    if key_length < plan.key_length {
        let written = targets.clone().filter(|target| has_value(target)).count();
        let has_only_partition_key = written == plan.partition_key_length;
        if has_only_partition_key || written < plan.targets.iter().filter(|t| has_value(t)).count()
        {
            return Err(null_key());
        }
    }
    // As in Cassandra, the node does not check an unset value.
    match targets.find(|target| target.column.is_not_null && !has_value(target)) {
        Some(target) => Err(RowError::NullValue(target.column.name.clone())),
        None => Ok((key_length, shape)),
    }
}

/// Appends the statements of one row.
struct RowWriter<'a> {
    plan: &'a Plan,
    row: &'a Row,
    deletes_nulls: bool,
    key_length: usize,
}

impl RowWriter<'_> {
    fn value(&self, target: &Target) -> BoundValue<'_> {
        match self.row.get(target.slot) {
            Some(bytes) => BoundValue::Bytes(bytes),
            None if self.deletes_nulls
                && !self.row.is_absent(target.slot)
                && !target.column.ty.is_counter() =>
            {
                BoundValue::Null
            }
            None => BoundValue::Unset,
        }
    }

    fn key_of(&self, target: &Target) -> impl Iterator<Item = BoundValue<'_>> {
        self.plan.targets[..self.plan.key_length_of(target)].iter().map(|key| self.value(key))
    }

    /// Calls `write` with the values of the markers of the plan's `USING` clause.
    fn with_times(&self, times: Times, write: impl FnOnce(&[BoundValue<'_>])) {
        let (write_time, ttl) =
            (times.write_time.map(i64::to_be_bytes), times.ttl.map(i32::to_be_bytes));
        let values =
            [write_time.as_ref().map(|bytes| &bytes[..]), ttl.as_ref().map(|bytes| &bytes[..])];
        let values = values.map(|bytes| bytes.map_or(BoundValue::Unset, BoundValue::Bytes));
        write(
            &values[usize::from(!self.plan.binds_write_time)..1 + usize::from(self.plan.binds_ttl)],
        );
    }

    /// Writes the key, and the targets whose index `is_included`.
    fn write_shape(
        &self,
        shape: &Shape,
        times: Times,
        is_included: impl Fn(usize) -> bool,
        out: &mut Vec<u8>,
    ) {
        self.with_times(times, |times| {
            let values = shape.targets.iter().map(|&index| {
                let is_written = index < self.plan.key_length || is_included(index);
                if is_written { self.value(&self.plan.targets[index]) } else { BoundValue::Unset }
            });
            writes::push(out, shape.statement, values.chain(times.iter().copied()));
        });
    }

    /// Removes the elements that an earlier import of this list has written. They have the same write
    /// time, so they would stay beside the new ones.
    fn write_removal(&self, target: &Target, write_time: Option<i64>, out: &mut Vec<u8>) {
        if let (Some(statement), Some(write_time), Some(list)) =
            (target.remove, write_time, self.row.get(target.slot))
        {
            let write_time = write_time.to_be_bytes();
            let values = [BoundValue::Bytes(&write_time), BoundValue::Bytes(list)];
            writes::push(out, statement, values.into_iter().chain(self.key_of(target)));
        }
    }
}
