//! The process's limit on open files and sockets.

use rustix::process::{Resource, getrlimit, setrlimit};

/// Raises the open file limit to the hard limit and returns the resulting limit, or `None` if
/// unlimited. Shells and service managers often default to 1024, which is too low for a server.
pub fn raise_open_file_limit() -> Option<u64> {
    let mut limit = getrlimit(Resource::Nofile);
    let before = limit.current;
    limit.current = limit.maximum;
    // This fails if the kernel's own limit is lower, in which case the old limit stays.
    match setrlimit(Resource::Nofile, limit) {
        Ok(()) => limit.current,
        Err(_) => before,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raises_limit_to_hard_limit() {
        let mut lower = getrlimit(Resource::Nofile);
        let hard = lower.maximum;
        lower.current = Some(200);
        setrlimit(Resource::Nofile, lower).unwrap();
        assert_eq!(raise_open_file_limit(), hard);
        assert_eq!(getrlimit(Resource::Nofile).current, hard);
    }
}
