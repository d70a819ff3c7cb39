//! Tables, sizes and shares as nodetool prints them.

use std::io;

use super::Out;

/// A size as nodetool prints it: `104.55 KiB`.
pub(super) fn size(bytes: u64) -> String {
    const UNITS: [&str; 4] = ["KiB", "MiB", "GiB", "TiB"];
    if bytes < 1024 {
        return format!("{bytes} bytes");
    }
    let mut value = bytes as f64 / 1024.0;
    let mut units = UNITS.iter();
    let mut unit = units.next().unwrap_or(&"KiB");
    while value >= 1024.0
        && let Some(larger) = units.next()
    {
        value /= 1024.0;
        unit = larger;
    }
    format!("{value:.2} {unit}")
}

/// Rows in columns as wide as their widest cell, with two spaces between.
pub(super) fn table(out: Out<'_>, rows: &[Vec<String>]) -> io::Result<()> {
    let columns = rows.first().map_or(0, Vec::len);
    let widths: Vec<usize> = (0..columns)
        .map(|at| rows.iter().filter_map(|row| row.get(at)).map(|c| c.chars().count()).max())
        .map(Option::unwrap_or_default)
        .collect();
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        let line = cells.collect::<Vec<_>>().join("  ");
        writeln!(out, "{}", line.trim_end())?;
    }
    Ok(())
}

/// A size that may not be known.
pub(super) fn size_or_unknown(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "?".to_owned(), size)
}

/// The first row of a table.
pub(super) fn head<const N: usize>(names: [&str; N]) -> Vec<String> {
    names.map(str::to_owned).to_vec()
}

/// Addresses as they are shown: without their ports, unless nodes differ by these alone.
pub(super) struct Addresses {
    with_ports: bool,
}

impl Addresses {
    /// Of all nodes that are shown together, each with its host id.
    pub(super) fn of<'a>(nodes: impl Iterator<Item = (&'a str, &'a str)>) -> Addresses {
        let mut nodes: Vec<_> = nodes.collect();
        nodes.sort_unstable();
        nodes.dedup();
        let with_ports = nodes.windows(2).any(|pair| match pair {
            [one, other] => one.0 == other.0,
            _ => false,
        });
        Addresses { with_ports }
    }

    /// One of them.
    pub(super) fn show(&self, address: &str, port: u16) -> String {
        match self.with_ports {
            true => format!("{address}:{port}"),
            false => address.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_those_of_nodetool() {
        assert_eq!(size(0), "0 bytes");
        assert_eq!(size(1023), "1023 bytes");
        assert_eq!(size(107_059), "104.55 KiB");
        assert_eq!(size(5 << 40), "5.00 TiB");
        assert_eq!(size(u64::MAX), "16777216.00 TiB");
    }

    #[test]
    fn ports_are_shown_where_they_tell_nodes_apart() {
        let apart = Addresses::of([("10.0.0.1", "a"), ("10.0.0.2", "b")].into_iter());
        assert_eq!(apart.show("10.0.0.1", 7000), "10.0.0.1");
        let together = Addresses::of([("10.0.0.1", "a"), ("10.0.0.1", "b")].into_iter());
        assert_eq!(together.show("10.0.0.1", 7000), "10.0.0.1:7000");
        // A node that is there once for each of its tokens.
        let repeated = Addresses::of([("10.0.0.1", "a"), ("10.0.0.1", "a")].into_iter());
        assert_eq!(repeated.show("10.0.0.1", 7000), "10.0.0.1");
    }

    #[test]
    fn columns_are_as_wide_as_they_must_be() {
        let rows = [vec!["a".to_string(), "bb".into()], vec!["ccc".into(), "d".into()]];
        let mut out = Vec::new();
        table(&mut out, &rows).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), "a    bb\nccc  d\n");
    }
}
