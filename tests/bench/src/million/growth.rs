//! The table of what changes between the first stage and the last. A missed bar is shown, and fails nothing.

use super::rates::Rates;
use super::{Holding, Report};
use crate::load::float;
use crate::report::Bar;

/// For the rates of connects, in relation to those of the first stage.
const RATE_BAR: Bar = Bar::AtLeast(0.85);

struct Stage<'a> {
    hold: &'a Holding,
    rates: &'a Rates,
}

/// A row of the table: its name, its decimals, its bar, and how it is read.
type Figure = (&'static str, usize, Option<Bar>, fn(&Stage<'_>) -> f64);

const FIGURES: [Figure; 14] = [
    ("keys held", 0, None, |stage| float(stage.rates.keys)),
    ("connects to held keys, per second", 0, Some(RATE_BAR), |stage| stage.rates.held.ops_per_s()),
    ("the controllers' CPU for each, µs", 0, None, |stage| stage.rates.held.servers_us_per_op()),
    ("the load's CPU for each, µs", 0, None, |stage| stage.rates.held.driver_us_per_op()),
    ("connects to free keys, per second", 0, Some(RATE_BAR), |stage| stage.rates.free.ops_per_s()),
    ("the controllers' CPU for each, µs", 0, None, |stage| stage.rates.free.servers_us_per_op()),
    ("the load's CPU for each, µs", 0, None, |stage| stage.rates.free.driver_us_per_op()),
    ("keys held after those connects", 0, None, |stage| float(stage.rates.keys_after)),
    ("while holding: renewals per second", 0, None, |stage| stage.hold.renewals_per_s),
    ("the controllers' CPU, cores", 2, None, |stage| stage.hold.controllers_cpu),
    ("the load's CPU, cores", 2, None, |stage| stage.hold.driver_cpu),
    ("written to disk, MB/s", 1, None, |stage| stage.hold.written_bytes_per_s / 1e6),
    ("connect p99, ms", 1, None, |stage| stage.hold.p99_ms),
    ("memory of the largest controller, MiB", 0, None, |stage| float(stage.hold.resident_bytes >> 20)),
];

/// Returns the table as Markdown, or `None` if nothing was measured.
pub fn table(report: &Report) -> Option<String> {
    let first = Stage { hold: report.hold.first()?, rates: report.rates.first()? };
    let last = Stage { hold: report.hold.last()?, rates: report.rates.last()? };
    let mut table =
        "| | first stage | last stage | ratio | bar |\n| --- | ---: | ---: | ---: | --- |\n".to_owned();
    for (name, decimals, bar, read) in FIGURES {
        let few = read(&first);
        let many = read(&last);
        let ratio = many / few;
        let verdict = bar.map(|bar| bar.verdict(ratio)).unwrap_or_default();
        table += &format!("| {name} | {few:.decimals$} | {many:.decimals$} | {ratio:.2} × | {verdict} |\n");
    }
    Some(table)
}
