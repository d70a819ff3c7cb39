//! Prepared statements of the embedded backend.

use std::sync::Arc;

use arc_swap::ArcSwap;
use cql_lite::wire::{ColumnSpec as WireColumn, Prepared as WirePrepared};

use super::convert::column;
use crate::ColumnSpec;

/// The result of a PREPARE request to the embedded node.
pub(crate) struct EmbeddedPrepared {
    pub(crate) text: Box<str>,
    pub(super) keyspace: Option<Arc<str>>,
    pub(super) id: Vec<u8>,
    pub(crate) markers: Vec<ColumnSpec>,
    /// Replaced when a schema change alters the result metadata.
    pub(super) result_columns: ArcSwap<ResultColumns>,
}

/// The statement's most recent result metadata.
pub(super) struct ResultColumns {
    pub(super) metadata_id: Vec<u8>,
    /// `None` if the statement returns no rows or its columns vary.
    pub(super) columns: Option<Arc<[ColumnSpec]>>,
}

impl std::fmt::Debug for EmbeddedPrepared {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Prepared").field("text", &self.text).finish_non_exhaustive()
    }
}

pub(super) fn wire_columns(columns: Vec<WireColumn>) -> Arc<[ColumnSpec]> {
    columns.into_iter().map(column).collect()
}

impl EmbeddedPrepared {
    pub(super) fn new(text: &str, keyspace: Option<Arc<str>>, prepared: WirePrepared) -> Self {
        let columns = prepared.columns.filter(|columns| !columns.is_empty()).map(wire_columns);
        let result = ResultColumns { metadata_id: prepared.result_metadata_id, columns };
        Self {
            text: text.into(),
            keyspace,
            id: prepared.id,
            markers: prepared.bindings.into_iter().map(column).collect(),
            result_columns: ArcSwap::from_pointee(result),
        }
    }

    pub(super) fn replace_result_columns(&self, metadata_id: Vec<u8>, columns: Arc<[ColumnSpec]>) {
        self.result_columns.store(Arc::new(ResultColumns { metadata_id, columns: Some(columns) }));
    }
}
