//! Table, size and address formatting that matches nodetool.

use std::collections::BTreeSet;
use std::io::{self, Write};

use serde::Serialize;

pub(crate) type Out<'a> = &'a mut dyn Write;

pub(crate) fn write_json(out: Out<'_>, value: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer_pretty(&mut *out, value)?;
    writeln!(out)
}

/// Selects exact or human-readable sizes (nodetool's `-H`).
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct SizeFormat {
    /// Show sizes in KiB, MiB, GiB or TiB instead of bytes
    #[arg(short = 'H', long)]
    pub(crate) human_readable: bool,
}

impl SizeFormat {
    /// Formats an exact size as a bare number.
    pub(crate) fn number(self, bytes: u64) -> String {
        if self.human_readable { format_size(bytes) } else { bytes.to_string() }
    }

    /// Formats an exact size with the unit `bytes`.
    pub(crate) fn with_unit(self, bytes: u64) -> String {
        if self.human_readable { format_size(bytes) } else { format!("{bytes} bytes") }
    }
}

/// Formats a size as nodetool does: `104.55 KiB`.
pub(crate) fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 4] = ["KiB", "MiB", "GiB", "TiB"];
    if bytes < 1024 {
        return format!("{bytes} bytes");
    }
    let mut value = bytes as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    format!("{value:.2} {}", UNITS[unit])
}

/// Formats the remaining time as nodetool does: `0h01m05s`.
pub(crate) fn format_remaining(seconds: f64) -> String {
    let seconds = seconds.ceil() as u64;
    format!("{}h{:02}m{:02}s", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// Formats an age with its two largest units: `19h 4m`.
pub(crate) fn format_age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m {}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h {}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d {}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

/// A table with a header and one row for each item, which is built column by column.
pub(crate) struct Columns<'a, T> {
    items: &'a [T],
    rows: Vec<Vec<String>>,
}

impl<'a, T> Columns<'a, T> {
    pub(crate) fn new(items: &'a [T]) -> Self {
        Columns { items, rows: vec![Vec::new(); 1 + items.len()] }
    }

    pub(crate) fn add(&mut self, header: &str, cell: &dyn Fn(&T) -> String) {
        self.rows[0].push(header.to_owned());
        for (row, item) in self.rows[1..].iter_mut().zip(self.items) {
            row.push(cell(item));
        }
    }

    pub(crate) fn write(&self, out: Out<'_>) -> io::Result<()> {
        write_columns(out, &self.rows)
    }
}

/// Writes rows as left-aligned columns separated by two spaces.
pub(crate) fn write_columns(out: Out<'_>, rows: &[Vec<String>]) -> io::Result<()> {
    let mut widths = vec![0; rows.first().map_or(0, Vec::len)];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        let line = cells.collect::<Vec<_>>().join("  ");
        writeln!(out, "{}", line.trim_end())?;
    }
    Ok(())
}

/// Formats a size, or `?` if it is unknown.
pub(crate) fn size_or_unknown(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "?".to_owned(), format_size)
}

/// Returns a formatter of node addresses, which includes ports if requested or if two nodes share
/// an IP address. `nodes` has the address and an identifier of each node in the output.
pub(crate) fn address_formatter<'a>(
    nodes: impl Iterator<Item = (&'a str, impl Ord)>,
    print_port: bool,
) -> impl Fn(&str, u16) -> String {
    let nodes: BTreeSet<_> = nodes.collect();
    let addresses: BTreeSet<_> = nodes.iter().map(|node| node.0).collect();
    let with_ports = print_port || addresses.len() < nodes.len();
    move |address, port| if with_ports { format!("{address}:{port}") } else { address.to_owned() }
}

pub(crate) fn describe_running(is_running: bool) -> &'static str {
    if is_running { "running" } else { "not running" }
}

pub(crate) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(crate) fn write_unreachable(out: Out<'_>, addresses: &[String]) -> io::Result<()> {
    match addresses {
        [] => Ok(()),
        _ => writeln!(out, "\nIncomplete: no response from {}", addresses.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_match_nodetool() {
        assert_eq!(format_size(0), "0 bytes");
        assert_eq!(format_size(1023), "1023 bytes");
        assert_eq!(format_size(107_059), "104.55 KiB");
        assert_eq!(format_size(5 << 40), "5.00 TiB");
        assert_eq!(format_size(u64::MAX), "16777216.00 TiB");
    }

    #[test]
    fn ports_are_shown_only_for_shared_addresses() {
        let distinct_ips =
            address_formatter([("10.0.0.1", "a"), ("10.0.0.2", "b")].into_iter(), false);
        assert_eq!(distinct_ips("10.0.0.1", 7000), "10.0.0.1");
        let shared_ip =
            address_formatter([("10.0.0.1", "a"), ("10.0.0.1", "b")].into_iter(), false);
        assert_eq!(shared_ip("10.0.0.1", 7000), "10.0.0.1:7000");
        // `ring` lists a node once per token.
        let repeated = address_formatter([("10.0.0.1", "a"), ("10.0.0.1", "a")].into_iter(), false);
        assert_eq!(repeated("10.0.0.1", 7000), "10.0.0.1");
    }

    #[test]
    fn columns_fit_their_widest_cell() {
        let rows = [vec!["a".to_string(), "bb".into()], vec!["ccc".into(), "d".into()]];
        let mut out = Vec::new();
        write_columns(&mut out, &rows).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), "a    bb\nccc  d\n");
    }
}
