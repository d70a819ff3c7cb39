//! The front end: the files of `assets/`, embedded as they are.

use std::sync::Arc;

use axum::Router;
use axum::http::header;
use axum::routing::get;

use crate::console::ServerState;

const CSS: &str = "text/css; charset=utf-8";
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

macro_rules! asset {
    ($name:literal, $content_type:expr) => {
        (concat!("/", $name), $content_type, include_bytes!(concat!("../../assets/", $name)))
    };
}

/// The path, content type and content of each file.
const ASSETS: &[(&str, &str, &[u8])] = &[
    ("/", "text/html; charset=utf-8", include_bytes!("../../assets/index.html")),
    asset!("icon.svg", "image/svg+xml"),
    asset!("console.css", CSS),
    asset!("api.js", JAVASCRIPT),
    asset!("app.js", JAVASCRIPT),
    asset!("backups.js", JAVASCRIPT),
    asset!("charts.js", JAVASCRIPT),
    asset!("draft.js", JAVASCRIPT),
    asset!("format.js", JAVASCRIPT),
    asset!("problems.js", JAVASCRIPT),
    asset!("result.js", JAVASCRIPT),
    asset!("trace.js", JAVASCRIPT),
    asset!("ui.js", JAVASCRIPT),
    asset!("pages/editor.js", JAVASCRIPT),
    asset!("pages/overview.js", JAVASCRIPT),
    asset!("pages/partitions.js", JAVASCRIPT),
    asset!("pages/statements.js", JAVASCRIPT),
    asset!("pages/tables.js", JAVASCRIPT),
    asset!("pages/tasks.js", JAVASCRIPT),
    asset!("vendor/uPlot.LICENSE", "text/plain; charset=utf-8"),
    asset!("vendor/uPlot.iife.min.js", JAVASCRIPT),
    asset!("vendor/uPlot.min.css", CSS),
];

pub(crate) fn router() -> Router<Arc<ServerState>> {
    ASSETS.iter().fold(Router::new(), |router, &(path, content_type, content)| {
        router.route(
            path,
            get(move || async move { ([(header::CONTENT_TYPE, content_type)], content) }),
        )
    })
}
