//! Prints results side by side, with ratios to the best competing engine.

use crate::engines::EngineKind;
use crate::measure::{METRIC_NAMES, Measurement};
use crate::workloads::Group;

/// Prints a table with one line per workload and engine. Each value of the first engine is followed
/// by its ratio to the best other engine: higher is better for ops/s, lower for all other metrics.
pub fn print(group: Group, engines: &[EngineKind], medians: &[Vec<Measurement>]) {
    println!("\n{}", group.name());
    print!("{:<34} {:<8}", "", "");
    METRIC_NAMES.iter().for_each(|name| print!(" {name:>16}"));
    println!();
    for (workload_index, first) in medians[0].iter().enumerate() {
        for (engine_index, engine) in engines.iter().enumerate() {
            let workload = if engine_index == 0 { first.workload.as_str() } else { "" };
            print!("{workload:<34} {:<8}", engine.name());
            for metric in 0..METRIC_NAMES.len() {
                let value = medians[engine_index][workload_index].values[metric];
                let competitor_values =
                    medians[1..].iter().map(|all| all[workload_index].values[metric]);
                let best = match metric {
                    0 => competitor_values.fold(0.0, f64::max),
                    _ => competitor_values.fold(f64::INFINITY, f64::min),
                };
                let ratio = match engine_index {
                    0 if best.is_finite() && best > 0.0 => format!("{:>5.2}x", value / best),
                    _ => format!("{:6}", ""),
                };
                print!(" {:>9} {ratio}", format_value(value));
            }
            println!();
        }
    }
}

/// Formats a value with about three significant digits, or as an integer if it is large.
fn format_value(value: f64) -> String {
    match value {
        0.0 => "-".to_owned(),
        small if small < 10.0 => format!("{small:.2}"),
        middle if middle < 100.0 => format!("{middle:.1}"),
        large => format!("{large:.0}"),
    }
}
