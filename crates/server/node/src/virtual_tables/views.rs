//! The tables that report the build of materialized views. Unlike in Cassandra, a build is one
//! operation of the whole cluster, so every node reports the same state.

use helenus_cluster::state::ClusterState;
use helenus_schema::Table;
use helenus_schema::system::values::{Cell, boolean, text, uuid};

use super::number;

fn row(view: &Table, cells: impl IntoIterator<Item = Cell>) -> Vec<Cell> {
    [text(&view.keyspace), text(&view.name)].into_iter().chain(cells).collect()
}

/// Returns the rows of `system.built_views`.
pub(super) fn built_views(state: &ClusterState) -> Vec<Vec<Cell>> {
    let built = state.schema.views().filter(|view| state.view_build(view.id).is_built());
    built.map(|view| row(view, [boolean(true)])).collect()
}

/// Returns the rows of `system.view_builds_in_progress`: one for each view, over the whole ring.
/// `last_token` ends the finished part of the ring that starts at its lowest token.
pub(super) fn builds_in_progress(state: &ClusterState) -> Vec<Vec<Cell>> {
    let mut rows = Vec::new();
    for view in state.schema.views() {
        let build = state.view_build(view.id);
        if build.is_built() {
            continue;
        }
        let fill = build.fill();
        let finished = fill.tokens.first().filter(|(first, _)| first.0 == i64::MIN);
        let cells = [
            text(i64::MIN.to_string()),
            text(i64::MAX.to_string()),
            number(fill.live_pointers),
            finished.and_then(|(_, last)| text(last.0.to_string())),
        ];
        rows.push(row(view, cells));
    }
    rows
}

/// Returns the rows of `system_distributed.view_build_status`: one for each view and member.
pub(super) fn build_status(state: &ClusterState) -> Vec<Vec<Cell>> {
    let mut rows = Vec::new();
    for view in state.schema.views() {
        let status = if state.view_build(view.id).is_built() { "SUCCESS" } else { "STARTED" };
        for member in state.members.active() {
            rows.push(row(view, [uuid(member.host_id.0), text(status)]));
        }
    }
    rows
}
