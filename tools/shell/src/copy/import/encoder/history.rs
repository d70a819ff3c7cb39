//! Writes a row whose columns, and even the elements of those, have their own write times and TTLs.
//!
//! The values with equal times share an `INSERT`. So the row's marker gets the times of its newest
//! value, and the row lives exactly as long as its values.

use cql_lite::types::CqlType;
use cql_lite::types::serialization::{
    list_elements, map_elements, put_length_prefixed, udt_fields,
};
use cql_lite::wire::BoundValue;

use super::{RowWriter, Times, invalid};
use crate::copy::import::plan::{StatementId, Target};
use crate::copy::import::writes;
use crate::copy::row_error::RowError;

/// The targets that one statement writes.
struct Group {
    key_length: usize,
    times: Times,
    targets: Vec<usize>,
}

/// An element of a collection, or a field of a user-defined type.
struct Element<'a> {
    statement: StatementId,
    /// A value, or a key and a value.
    parts: Vec<Option<&'a [u8]>>,
    /// `None` if it has expired.
    times: Option<Times>,
}

impl RowWriter<'_> {
    /// `age` is the number of seconds since the TTLs were read.
    pub(super) fn write_with_history(
        &self,
        defaults: Times,
        age: i64,
        out: &mut Vec<u8>,
    ) -> Result<(), RowError> {
        let mut groups: Vec<Group> = Vec::new();
        let mut nulls = Vec::new();
        let mut has_row_values = false;
        for (index, target) in self.plan.targets.iter().enumerate().skip(self.plan.key_length) {
            let key_length = self.plan.key_length_of(target).min(self.key_length);
            let value = match self.value(target) {
                BoundValue::Bytes(value) => value,
                BoundValue::Null => {
                    nulls.push((index, key_length));
                    continue;
                }
                BoundValue::Unset => continue,
            };
            has_row_values |= key_length == self.key_length;
            let Some(times) = self.write_unless_uniform(target, value, defaults, age, out)? else {
                continue;
            };
            match groups
                .iter_mut()
                .find(|group| (group.key_length, group.times) == (key_length, times))
            {
                Some(group) => group.targets.push(index),
                None => groups.push(Group { key_length, times, targets: vec![index] }),
            }
        }
        if !has_row_values {
            groups.push(Group {
                key_length: self.key_length,
                times: defaults,
                targets: Vec::new(),
            });
        }
        // A null has no write time, but was there when the newest value was written.
        groups.sort_by_key(|group| group.times.write_time);
        for (index, key_length) in nulls {
            if let Some(newest) = groups.iter_mut().rfind(|group| group.key_length == key_length) {
                newest.targets.push(index);
            }
        }
        for Group { key_length, times, targets } in &groups {
            let shape = self.plan.shapes[*key_length].as_ref();
            let shape = shape.ok_or_else(|| {
                RowError::NullKey(self.plan.targets[*key_length].column.name.clone())
            })?;
            self.write_shape(shape, *times, |index| targets.contains(&index), out);
        }
        Ok(())
    }

    /// Returns the times of a value, if it has the same ones throughout and has not expired. Otherwise
    /// writes those of its elements that have not expired.
    fn write_unless_uniform(
        &self,
        target: &Target,
        value: &[u8],
        defaults: Times,
        age: i64,
        out: &mut Vec<u8>,
    ) -> Result<Option<Times>, RowError> {
        let column = &target.column;
        let [write_times, ttls] =
            [column.write_time_slot, column.ttl_slot].map(|slot| self.row.get(slot?));
        let times_of = |write_time: Option<&[u8]>, ttl: Option<&[u8]>| {
            let write_time =
                write_time.and_then(|bytes| bytes.try_into().ok()).map(i64::from_be_bytes);
            let ttl = match ttl.and_then(|bytes| bytes.try_into().ok()).map(i32::from_be_bytes) {
                Some(ttl @ 1..) => {
                    Some(i32::try_from(i64::from(ttl) - age).ok().filter(|left| *left > 0)?)
                }
                // A value that had no TTL must not get the table's default.
                other if column.ttl_slot.is_some() => other.or(Some(0)),
                _ => defaults.ttl,
            };
            Some(Times { write_time: write_time.or(defaults.write_time), ttl })
        };
        let Some(add) = target.add else { return Ok(times_of(write_times, ttls)) };
        let mut elements =
            split(&column.ty, value, add).map_err(|error| invalid(&column.name, error))?;
        let [write_times, ttls] = [write_times, ttls].map(|list| match list {
            Some(list) => list_elements(list).and_then(|list| list.collect_nullable()).ok(),
            None => Some(vec![None; elements.len()]),
        });
        let has_all = |times: &Vec<_>| times.len() == elements.len();
        let (Some(write_times), Some(ttls)) = (write_times.filter(has_all), ttls.filter(has_all))
        else {
            return Err(RowError::ElementTimes(column.name.clone()));
        };
        for ((element, write_time), ttl) in elements.iter_mut().zip(write_times).zip(ttls) {
            element.times = times_of(write_time, ttl);
        }
        elements.retain(|element| element.parts != [None]);
        let newest = elements.iter().filter_map(|element| element.times?.write_time).max();
        self.write_removal(target, newest, out);
        let first = elements.first().map_or(times_of(None, None), |element| element.times);
        if elements.iter().all(|element| element.times == first) {
            return Ok(first);
        }
        // Elements without write times of their own replace the value, as a whole value would.
        if let (Some(replace), None) = (target.replace, column.write_time_slot) {
            self.write_update(target, replace, defaults, BoundValue::Null, out);
        }
        for run in elements.chunk_by(|a, b| (a.statement, a.times) == (b.statement, b.times)) {
            self.write_run(target, run, out);
        }
        Ok(None)
    }

    /// Adds consecutive elements that have the same times.
    fn write_run(&self, target: &Target, run: &[Element<'_>], out: &mut Vec<u8>) {
        let Element { statement, parts, times: Some(times) } = &run[0] else { return };
        let mut collection = (run.len() as i32).to_be_bytes().to_vec();
        for part in run.iter().flat_map(|element| &element.parts) {
            put_length_prefixed(&mut collection, *part);
        }
        let is_field = target.column.ty.unfrozen().is_udt();
        let value =
            BoundValue::Bytes(if is_field { parts[0].unwrap_or_default() } else { &collection });
        self.write_update(target, *statement, *times, value, out);
    }

    fn write_update(
        &self,
        target: &Target,
        statement: StatementId,
        times: Times,
        value: BoundValue<'_>,
        out: &mut Vec<u8>,
    ) {
        self.with_times(times, |times| {
            writes::push(
                out,
                statement,
                times.iter().copied().chain([value]).chain(self.key_of(target)),
            );
        });
    }
}

/// Splits a value into its elements, of which the statement `add` writes the first.
fn split<'a>(
    ty: &CqlType,
    value: &'a [u8],
    add: StatementId,
) -> Result<Vec<Element<'a>>, cql_lite::types::ValueError> {
    let (parts, width) = match ty.unfrozen() {
        CqlType::Udt(udt) => (udt_fields(value, udt)?, 1),
        CqlType::Map(..) => (map_elements(value)?.collect_nullable()?, 2),
        _ => (list_elements(value)?.collect_nullable()?, 1),
    };
    let element = |(index, parts): (StatementId, &[Option<&'a [u8]>])| {
        let statement = if ty.unfrozen().is_udt() { add + index } else { add };
        Element { statement, parts: parts.to_vec(), times: None }
    };
    let indexes = (0..).map(|index: usize| index as StatementId);
    Ok(indexes.zip(parts.chunks(width)).map(element).collect())
}
