//! The names of the fields in which a file carries write times and TTLs.

/// The time of the export in milliseconds since 1970, from which the TTLs count.
pub(super) const EXPORT_TIME: &str = "export_time()";

pub(super) fn write_time_name(column: &str) -> String {
    format!("writetime({column})")
}

pub(super) fn ttl_name(column: &str) -> String {
    format!("ttl({column})")
}
