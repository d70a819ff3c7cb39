//! Compactions that change hands.

use helenus_storage::{Job, JobStep};

use super::*;
use crate::passed_jobs::PassedJobs;

/// A compaction that has not begun, beside the node's own threads, which do nothing meanwhile.
fn job(lab: &Lab, node: &Node) -> Job {
    fill(node);
    let position = node.engine().flush(None).unwrap();
    lab.runtime.run_for(Duration::from_secs(1));
    assert!(node.engine().is_flushed(None, position));
    let table = node.metadata().schema().tables().values().find(|one| one.name == "t").unwrap().id;
    node.engine().compact(table).unwrap();
    node.engine().next_job(JobKind::Compaction).unwrap()
}

#[test]
fn a_job_goes_once_to_who_has_asked() {
    let lab = Lab::new();
    let node = lab.open().unwrap();
    let job = job(&lab, &node);
    let passed_jobs = PassedJobs::default();
    let job = passed_jobs.pass(job).expect("nobody has asked");
    passed_jobs.ask();
    assert!(passed_jobs.take().is_none());
    let job = passed_jobs.pass(job).expect("who has asked was given something else to do");
    passed_jobs.ask();
    assert!(passed_jobs.pass(job).is_none());
    let mut job = passed_jobs.take().expect("the job");
    assert!(passed_jobs.take().is_none());
    let before = node.engine().metrics().compactions.get();
    while job.step(&mut Budget::new(1000)).unwrap() != JobStep::Done {}
    assert_eq!(node.engine().metrics().compactions.get(), before + 1);
}

/// A job keeps files of the engine open and busy.
#[test]
fn what_nobody_has_taken_is_given_up_when_the_node_closes() {
    let lab = Lab::new();
    let node = lab.open().unwrap();
    let job = job(&lab, &node);
    node.shared.passed_jobs.ask();
    assert!(node.shared.passed_jobs.pass(job).is_none());
    assert_eq!(node.engine().running_compactions().len(), 1);
    let kept = node.clone();
    lab.close(node);
    assert!(kept.engine().running_compactions().is_empty());
}
