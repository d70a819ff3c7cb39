//! Output of `tasks`, and task progress lines.

use std::io;

use helenus_common::task::{TaskState, TaskStatus};

use super::Out;
use super::layout::{format_size, header_row, write_columns};

pub(in crate::admin) fn tasks(out: Out<'_>, tasks: Vec<TaskStatus>) -> io::Result<()> {
    if tasks.is_empty() {
        return writeln!(out, "There are no tasks");
    }
    let mut rows = vec![header_row(["ID", "Kind", "Description", "State", "Elapsed", "Progress"])];
    for task in &tasks {
        rows.push(vec![
            task.id.to_string(),
            task.kind.clone(),
            task.description.clone(),
            task.state.to_string(),
            elapsed(task),
            details(task).join(", "),
        ]);
    }
    write_columns(out, &rows)
}

pub(in crate::admin) fn cancelled_task(out: Out<'_>, task: TaskStatus) -> io::Result<()> {
    let TaskStatus { id, kind, state, .. } = task;
    match state {
        TaskState::Completed | TaskState::Failed => {
            writeln!(out, "Task {id} ({kind}) has already {state}")
        }
        _ => writeln!(out, "Requested cancellation of task {id} ({kind})"),
    }
}

/// Describes a running task in one line.
pub(in crate::admin) fn task_progress(task: &TaskStatus) -> String {
    let mut parts = vec![format!("{} for {}", task.state, elapsed(task))];
    parts.extend(details(task));
    format!("{} (task {}): {}", task.kind, task.id, parts.join(", "))
}

fn elapsed(task: &TaskStatus) -> String {
    match task.elapsed_millis / 1000 {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        seconds => format!("{}h{:02}m", seconds / 3600, seconds / 60 % 60),
    }
}

fn details(task: &TaskStatus) -> Vec<String> {
    let counts_bytes = task.unit == "bytes";
    let amount = task.total.map(|total| {
        if counts_bytes {
            format!("{} of {}", format_size(task.completed), format_size(total))
        } else {
            format!("{} of {total} {}", task.completed, task.unit)
        }
    });
    let bytes = (task.bytes > 0 && !counts_bytes).then(|| format_size(task.bytes));
    let waiting = task.waiting.as_ref().map(|reason| {
        if reason.starts_with("waiting") { reason.clone() } else { format!("waiting: {reason}") }
    });
    let error = task.error.as_ref().and_then(|error| error.lines().next()).map(str::to_owned);
    [amount, bytes, task.activity.clone(), waiting, error].into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use helenus_common::task::Task;

    use super::*;

    #[test]
    fn progress_line_names_what_the_task_waits_for() {
        let task = Task::detached();
        task.set_total(8, "ranges");
        task.advance(3);
        task.add_bytes(2048);
        task.set_activity("shop.orders");
        task.set_waiting(Some("10.0.0.2 is down".into()));
        let status = TaskStatus { kind: "repair".into(), elapsed_millis: 65_000, ..task.status() };
        assert_eq!(
            task_progress(&status),
            "repair (task 0): running for 1m05s, 3 of 8 ranges, 2.00 KiB, shop.orders, waiting: \
             10.0.0.2 is down"
        );
    }
}
