//! The blocking API inside the application's tokio runtime.

use std::sync::mpsc::sync_channel;
use std::time::Duration;

use helenus_driver::blocking::Session;
use tokio::runtime::Builder;

/// Runs `test` as a task on the only thread of each kind of runtime, and fails if it hangs.
fn run_in_runtimes<F: Future<Output = ()> + Send + 'static>(test: fn() -> F) {
    for runtime in [
        Builder::new_current_thread().enable_all().build().unwrap(),
        Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap(),
        // This one has neither timers nor sockets.
        Builder::new_current_thread().build().unwrap(),
    ] {
        let (sender, receiver) = sync_channel(1);
        std::thread::spawn(move || sender.send(runtime.block_on(runtime.spawn(test()))));
        receiver.recv_timeout(Duration::from_secs(120)).unwrap().unwrap();
    }
}

#[test]
fn connect_does_not_deadlock() {
    run_in_runtimes(|| async {
        let session = Session::connect([crate::backends::address()]).unwrap();
        assert_eq!(session.query("SELECT key FROM system.local", ()).unwrap().len(), 1);
    });
}

#[test]
fn converted_session_outlasts_the_tasks_budget() {
    run_in_runtimes(|| async {
        for session in [crate::embedded().await, crate::connected().await] {
            let session = Session::from(session);
            session.script("CREATE TABLE t (k int PRIMARY KEY)").unwrap();
            let insert = session.prepare("INSERT INTO t (k) VALUES (?)").unwrap();
            // After 128 operations, tokio's channels wait until the task has yielded.
            for key in 0..200 {
                session.execute(&insert, (key,)).unwrap();
            }
            assert_eq!(session.scalar::<i64>("SELECT count(*) FROM t", ()).unwrap(), 200);
            session.close().unwrap();
        }
    });
}

#[test]
fn session_outlives_the_runtime_that_connected_it() {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let session = Session::from(runtime.block_on(crate::connected()));
    drop(runtime);
    assert_eq!(session.query("SELECT key FROM system.local", ()).unwrap().len(), 1);
}
