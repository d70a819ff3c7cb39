//! The process's limit on open files and sockets.

use rustix::process::{Resource, getrlimit, setrlimit};

/// Raises the open file limit to the hard limit and returns the resulting limit, or `None` if
/// unlimited. Shells and service managers often default to 1024, which is too low for a server.
pub fn raise_open_file_limit() -> Option<u64> {
    let mut limit = getrlimit(Resource::Nofile);
    let original_limit = limit.current;
    limit.current = limit.maximum;
    // This fails if the kernel's own limit is lower, in which case the old limit stays.
    match setrlimit(Resource::Nofile, limit) {
        Ok(()) => limit.current,
        Err(_) => original_limit,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raises_limit_to_hard_limit() {
        let mut lowered_limit = getrlimit(Resource::Nofile);
        let hard_limit = lowered_limit.maximum;
        lowered_limit.current = Some(200);
        setrlimit(Resource::Nofile, lowered_limit).unwrap();
        assert_eq!(raise_open_file_limit(), hard_limit);
        assert_eq!(getrlimit(Resource::Nofile).current, hard_limit);
    }
}
