//! Prints request traces from `system_traces`.

use std::time::Duration;

use cql_lite::types::Value;
use cql_lite::types::text::print_uuid;
use helenus_platform::runtime::Runtime;

use super::error::ShellError;
use super::print::table::Page;
use super::session::Session;

/// Maximum number of polls for a complete trace, and the delay between them.
const POLL_ATTEMPTS_MAX: u32 = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Prints the trace session `id`, waiting briefly for it to complete.
pub(super) fn print_session(session: &mut Session, id: &[u8; 16]) -> Result<(), ShellError> {
    let id = print_uuid(id);
    let query = format!(
        "SELECT request, started_at, coordinator, duration, client FROM system_traces.sessions \
         WHERE session_id = {id}"
    );
    let mut session_row = Vec::new();
    for attempt in 0..POLL_ATTEMPTS_MAX {
        if attempt > 0 {
            session.runtime.block_on(session.runtime.sleep(POLL_INTERVAL));
        }
        session_row = session.query_all(&query)?.into_iter().next().unwrap_or_default();
        if matches!(session_row.get(3), Some(Some(_))) {
            break;
        }
    }
    let [request, started, coordinator, duration, client] = session_row.as_slice() else {
        return session.sink.write_result(&format!("\nSession {id} wasn't found.\n"));
    };
    let events = session.query_all(&format!(
        "SELECT activity, event_id, source, source_elapsed FROM system_traces.events \
         WHERE session_id = {id}"
    ))?;
    let start_micros = match started {
        Some(Value::Timestamp(millis)) => millis.saturating_mul(1_000),
        _ => 0,
    };
    let row = |activity, micros, source, elapsed| {
        vec![activity, format_micros(micros), format_value(source), elapsed, format_value(client)]
    };
    let mut rows = vec![row(format_value(request), start_micros, coordinator, "0".to_owned())];
    for event in &events {
        let [activity, event_id, source, source_elapsed] = event.as_slice() else { continue };
        let event_micros = match event_id {
            Some(Value::Timeuuid(id)) => timeuuid_micros(id),
            _ => start_micros,
        };
        let elapsed =
            if source_elapsed.is_some() { format_value(source_elapsed) } else { "--".to_owned() };
        rows.push(row(format_value(activity), event_micros, source, elapsed));
    }
    if let Some(Value::Int(duration)) = duration {
        let end = start_micros.saturating_add(i64::from(*duration));
        rows.push(row("Request complete".to_owned(), end, coordinator, duration.to_string()));
    }
    let names = ["activity", "timestamp", "source", "source_elapsed", "client"];
    let page = Page { names: names.map(str::to_owned).to_vec(), rows };
    let events = match session.row_width() {
        Some(width) => page.fitted_table(width).unwrap_or_else(|| page.fitted_expanded(0, width)),
        None => page.table(true),
    };
    session.sink.write_result(&format!("\nTracing session: {id}\n\n{events}\n"))
}

fn format_value(value: &Option<Value>) -> String {
    match value {
        Some(Value::Text(text) | Value::Ascii(text)) => text.clone(),
        Some(Value::Inet(address)) => address.to_string(),
        Some(Value::Int(number)) => number.to_string(),
        _ => String::new(),
    }
}

/// Formats microseconds since the epoch as a date and time.
fn format_micros(micros: i64) -> String {
    let mut text = String::new();
    super::print::datetime::print(&mut text, "%Y-%m-%d %H:%M:%S", micros.div_euclid(1_000), true);
    format!("{text}.{:06}", micros.rem_euclid(1_000_000))
}

/// Returns the timestamp of a version 1 UUID in microseconds since the epoch.
fn timeuuid_micros(id: &[u8; 16]) -> i64 {
    let [a, b, c, d, e, f, g, h, ..] = *id;
    let ticks = i64::from_be_bytes([g & 0x0f, h, e, f, a, b, c, d]);
    // UUID timestamps count 100 ns intervals since 1582-10-15.
    ticks.saturating_sub(0x01b2_1dd2_1381_4000) / 10
}

#[cfg(test)]
mod tests {
    use super::*;
    use cql_lite::types::text::parse_uuid;

    #[test]
    fn event_time_is_decoded_from_timeuuid() {
        // The UUID of 2024-02-29T12:30:00.123456Z.
        let ticks: u64 = 0x01b2_1dd2_1381_4000 + 1_709_209_800_123_456 * 10;
        let text = format!(
            "{:08x}-{:04x}-1{:03x}-8000-000000000000",
            ticks & 0xffff_ffff,
            ticks >> 32 & 0xffff,
            ticks >> 48
        );
        let micros = timeuuid_micros(&parse_uuid(&text).unwrap());
        assert_eq!(micros, 1_709_209_800_123_456);
        assert_eq!(format_micros(micros), "2024-02-29 12:30:00.123456");
    }
}
