//! A set of token ranges for each table.

use std::collections::BTreeMap;

use helenus_cluster::table_set::TableSet;
use helenus_storage::model::TokenRanges;

use super::job::Tokens;

/// Maps tables to tokens. Tables with the same tokens share an entry.
#[derive(Clone, Debug, Default)]
pub(super) struct TableRanges(BTreeMap<TokenRanges, TableSet>);

impl TableRanges {
    /// Adds `tokens` to each of `tables`.
    pub(super) fn insert(&mut self, tables: &TableSet, tokens: &[Tokens]) {
        if tokens.is_empty() {
            return;
        }
        let added = TokenRanges::new(tokens);
        let groups = self.group(tables);
        for others in self.0.values_mut() {
            *others = others.difference(tables);
        }
        self.0.retain(|_, others| !others.is_empty());
        for (group, current) in groups {
            self.0.entry(current.union(&added)).or_default().insert_all(&group);
        }
    }

    /// Divides `tables` into non-empty groups that have the same tokens, which may be none.
    pub(super) fn group(&self, tables: &TableSet) -> Vec<(TableSet, TokenRanges)> {
        let mut groups = Vec::new();
        let mut rest = tables.clone();
        for (tokens, set) in &self.0 {
            groups.push((rest.intersection(set), tokens.clone()));
            rest = rest.difference(set);
        }
        groups.push((rest, TokenRanges::default()));
        groups.retain(|(group, _)| !group.is_empty());
        groups
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn to_vec(&self) -> Vec<(TableSet, Vec<Tokens>)> {
        self.0.iter().map(|(tokens, tables)| (tables.clone(), tokens.to_vec())).collect()
    }
}
