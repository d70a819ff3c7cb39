//! A test suite that runs against both backends: an embedded node, and a node served over TCP by
//! this process. Results and errors must be identical.
#![expect(clippy::unwrap_used, reason = "tests report failure by panicking")]
#![expect(clippy::disallowed_methods, reason = "inspects data directories directly")]

mod backends;
mod blocking;
mod bulk;
mod cdc;
mod conversions;
mod errors;
mod examples;
mod lifecycle;
mod paging;
mod rejected_open;
mod statements;
mod types;

use std::future::Future;

use helenus_driver::{Result, Session};

pub(crate) use backends::{connected, embedded};

/// Runs `test` on a session whose default keyspace is private to the test.
pub(crate) fn run_with_session<F: Future<Output = Result<()>>>(
    session: impl Future<Output = Session>,
    test: impl FnOnce(Session) -> F,
) {
    let result = helenus_driver::wait(async {
        let session = session.await;
        test(session).await
    });
    result.unwrap();
}

/// Defines each test once per backend.
macro_rules! both {
    ($($name:ident)*) => {
        mod on_embedded {
            $(#[test] fn $name() { crate::run_with_session(crate::embedded(), super::$name); })*
        }
        mod on_cluster {
            $(#[test] fn $name() { crate::run_with_session(crate::connected(), super::$name); })*
        }
    };
}
pub(crate) use both;
