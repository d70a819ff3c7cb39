//! The statistics of a text index, across the sources of a table.

use helenus_platform::codec::Reader;

use super::file::Summary;
use super::memtable::{MemtableIndex, RankedValues};
use super::options::IndexOptions;
use super::search::{ReadAccess, Suspend};
use super::text::{TextPostings, TextStatistics};
use crate::error::Error;

/// Counts the texts that contain each of `terms`. SSTables that lack the index are left out.
///
/// A suspended call starts anew, but keeps its progress in indexing the memtables. After that, the
/// budget is only spent on SSTables if `is_bounded`.
pub(crate) fn text_statistics(
    index: &IndexOptions,
    terms: &[Vec<u8>],
    is_bounded: bool,
    access: &mut ReadAccess<'_>,
) -> Result<TextStatistics, Suspend> {
    let mut total = TextStatistics { texts_with_term: vec![0; terms.len()], ..Default::default() };
    for memtable in access.view.memtables() {
        let opened = MemtableIndex::open(memtable, index, access)?;
        let RankedValues::Texts(set) = &opened.ranked_rows()?.values else {
            return Err(Error::invalid("the index has no texts").into());
        };
        total.texts += set.texts;
        total.length += set.length;
        for (count, term) in total.texts_with_term.iter_mut().zip(terms) {
            *count += set.count(term);
        }
    }
    for file in access.view.sstables().iter().filter_map(|sstable| sstable.index_file()) {
        let Some(ordinal) = file.ordinal(index.id) else { continue };
        for segment in 0..file.segments.len() {
            if is_bounded {
                access.budget.spend(4 * (1 + terms.len() as u64));
                access.advance()?;
            }
            access.read_index(&file, |blocks| {
                let totals = file.summary(blocks, segment, Summary::Totals(ordinal))?;
                let mut totals = Reader::new(&totals);
                for sum in [&mut total.texts, &mut total.length] {
                    *sum = sum.saturating_add(totals.varint().map_err(Error::from)?);
                }
                for (count, term) in total.texts_with_term.iter_mut().zip(terms) {
                    if let Some(postings) = file.postings(blocks, segment, ordinal, term)? {
                        *count = count.saturating_add(TextPostings::count(&postings)?);
                    }
                }
                Ok(())
            })?;
        }
    }
    Ok(total)
}
