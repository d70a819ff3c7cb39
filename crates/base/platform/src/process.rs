//! What the operating system knows about this process. Only Linux reports its use of resources.
#![expect(clippy::disallowed_methods, reason = "reads kernel interfaces, not the database's files")]

/// The unit of CPU times in `/proc`, which is part of the Linux ABI.
const USER_HZ: u64 = 100;

/// Returns the user and system CPU time since the process started.
pub fn cpu_millis() -> Option<u64> {
    parse_cpu_millis(&read_proc("self/stat")?)
}

/// Like [`cpu_millis`], for any process.
pub fn cpu_millis_of(process_id: u32) -> Option<u64> {
    parse_cpu_millis(&read_proc(&format!("{process_id}/stat"))?)
}

/// Returns the name of the machine's processor.
pub fn cpu_model() -> Option<String> {
    let info = read_proc("cpuinfo")?;
    let line = info.lines().find(|line| line.starts_with("model name"))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

/// Returns the version of the kernel.
pub fn kernel_release() -> Option<String> {
    Some(read_proc("sys/kernel/osrelease")?.trim().to_owned())
}

/// Returns the resident memory.
pub fn resident_bytes() -> Option<u64> {
    Some(number_after(&read_proc("self/status")?, "VmRSS:")? * 1024)
}

/// Returns the number of open files and sockets.
pub fn open_files() -> Option<usize> {
    if !cfg!(target_os = "linux") {
        return None;
    }
    Some(std::fs::read_dir("/proc/self/fd").ok()?.count())
}

/// Returns the limit on open files and sockets.
pub fn open_file_limit() -> Option<u64> {
    number_after(&read_proc("self/limits")?, "Max open files")
}

/// Returns whether the process that started this one has exited, given the current `parent`.
pub fn is_adopted_by(parent: u32) -> bool {
    if cfg!(target_os = "macos") {
        // launchd adopts all orphans.
        return parent == 1;
    }
    // A process is in the session of its original parent unless it leads its own, whereas `init`
    // is usually in another.
    let own_id = std::process::id();
    match (session_of(own_id), session_of(parent)) {
        (Some(own), Some(parents)) => own != own_id && own != parents,
        _ => false,
    }
}

fn session_of(process_id: u32) -> Option<u32> {
    let status = read_proc(&format!("{process_id}/stat"))?;
    // The program's name is in parentheses. The state, parent, group and session follow it.
    let (_, fields) = status.rsplit_once(')')?;
    fields.split_whitespace().nth(3)?.parse().ok()
}

fn read_proc(name: &str) -> Option<String> {
    if !cfg!(target_os = "linux") {
        return None;
    }
    std::fs::read_to_string(format!("/proc/{name}")).ok()
}

/// Sums `utime` and `stime`, fields 14 and 15 in proc_pid_stat(5). Field 2 may contain anything.
fn parse_cpu_millis(stat: &str) -> Option<u64> {
    let fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    let ticks = fields.map(|ticks| ticks.parse::<u64>().ok()).sum::<Option<u64>>()?;
    Some(ticks * 1000 / USER_HZ)
}

fn number_after(text: &str, line_prefix: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(line_prefix))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_files() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 900 0 3 0 250 75 11 13 20 0 9 0";
        assert_eq!(parse_cpu_millis(stat), Some(3250));
        let limits = "Max processes  unlimited  unlimited\nMax open files  1024  4096  files\n";
        assert_eq!(number_after(limits, "Max open files"), Some(1024));
        assert_eq!(number_after(limits, "Max processes"), None);
    }
}
