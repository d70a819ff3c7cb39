//! Two aggregates of the flights, by rows and by columns.

use std::collections::BTreeMap;

use crate::columns::{ColumnBlock, split_row};
use crate::rows::Row;
use crate::strings::number;

// The table's column ids, which are in alphabetical order after the primary key.
const AIR_TIME: usize = 5;
const ARR_DELAY: usize = 6;
const DEP_DELAY: usize = 7;
const DEST: usize = 8;
const DISTANCE: usize = 9;
const COLUMNS: usize = 11;

/// The count of flights and their largest delay, by destination.
pub type Groups = BTreeMap<Vec<u8>, (u64, i64)>;

/// Computes both aggregates row by row, to check the other functions.
pub fn expected(rows: &[Row]) -> (i64, Groups) {
    let mut sum = 0;
    let mut groups = Groups::new();
    for row in rows {
        let mut cells = [None; COLUMNS];
        split_row(&row.bytes, |column, value| cells[column] = Some(value));
        let cell = |column: usize| cells[column].map(number);
        if cell(DEP_DELAY) > Some(30) && cell(DISTANCE).is_some_and(|miles| miles < 1000) {
            sum += cell(AIR_TIME).unwrap_or(0);
        }
        add(&mut groups, cells[DEST].unwrap(), 1, cell(ARR_DELAY).unwrap_or(i64::MIN));
    }
    (sum, groups)
}

/// `sum(air_time) WHERE dep_delay > 30 AND distance < 1000`
pub fn filtered_sum(block: &ColumnBlock<'_>) -> i64 {
    let delays = block.numbers(DEP_DELAY, i64::MIN);
    let distances = block.numbers(DISTANCE, i64::MAX);
    let times = block.numbers(AIR_TIME, 0);
    let rows = delays.into_iter().zip(distances).zip(times);
    rows.map(|((delay, miles), time)| i64::from((delay > 30) & (miles < 1000)) * time).sum()
}

/// `dest, count(*), max(arr_delay) GROUP BY dest`
pub fn group(block: &ColumnBlock<'_>, groups: &mut Groups) {
    let destinations = block.values(DEST).unwrap();
    let delays = block.numbers(ARR_DELAY, i64::MIN);
    let mut start = 0;
    // Rows in key order mostly have the destination of their predecessor.
    for end in 1..=delays.len() {
        let is_same = end < delays.len()
            && match &destinations.codes {
                Some(codes) => codes[end] == codes[start],
                None => number(destinations.get(end)) == number(destinations.get(start)),
            };
        if !is_same {
            let max = delays[start..end].iter().copied().max().unwrap();
            add(groups, destinations.get(start), (end - start) as u64, max);
            start = end;
        }
    }
}

fn add(groups: &mut Groups, destination: &[u8], count: u64, delay: i64) {
    match groups.get_mut(destination) {
        Some(group) => *group = (group.0 + count, group.1.max(delay)),
        None => drop(groups.insert(destination.to_vec(), (count, delay))),
    }
}
