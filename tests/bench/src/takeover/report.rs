//! The table and the picture.

use super::Measured;
use super::trial::{Fault, Takeover};
use crate::results::median_and_worst;
use holdfast_tests::svg::{Svg, colour};
use std::collections::BTreeMap;

const WIDTH: f64 = 900.0;
const LEFT: f64 = 250.0;
const RIGHT: f64 = 30.0;
const TOP: f64 = 56.0;
const ROW_HEIGHT: f64 = 16.0;
/// Seconds between two lines of the grid.
const TICK_S: f64 = 10.0;
/// What the bars mean, and their colours as numbers of series.
const BARS: [(&str, usize); 3] = [("the holder runs", 0), ("the successor runs", 2), ("both run", 1)];

/// The runs of one wrapper with one ttl.
struct Column<'a>(Vec<&'a Measured>);

impl Column<'_> {
    fn title(&self, quote: &str) -> String {
        let Measured { wrapper, ttl_s, is_default, .. } = self.0[0];
        let (command, version) =
            wrapper.split_at(wrapper.match_indices(' ').nth(1).map_or(wrapper.len(), |at| at.0));
        format!(
            "{quote}{command}{quote}{version}, ttl {ttl_s} s{}",
            if *is_default { " (default)" } else { "" }
        )
    }

    fn after(&self, fault: Fault) -> Vec<Takeover> {
        self.0.iter().filter(|one| one.fault == fault).map(|one| one.takeover).collect()
    }
}

fn columns(results: &[Measured]) -> Vec<Column<'_>> {
    let mut columns: BTreeMap<_, Vec<_>> = BTreeMap::new();
    results.iter().for_each(|one| columns.entry((one.system, one.ttl_s)).or_default().push(one));
    columns.into_values().map(Column).collect()
}

fn overlap(runs: &[Takeover]) -> String {
    if runs.iter().all(|run| run.overlap_s == 0.0) {
        return "0".to_owned();
    }
    let lasts = if runs.iter().any(|run| run.overlap_lasts) { ", and on" } else { "" };
    median_and_worst(runs.iter().map(|run| run.overlap_s).collect(), 1) + lasts
}

/// Formats when the successors started, and how many never did.
pub fn successor(runs: &[Takeover], decimals: usize) -> String {
    let times: Vec<f64> = runs.iter().filter_map(|run| run.successor_s).collect();
    match runs.len() - times.len() {
        0 => median_and_worst(times, decimals),
        missing => format!("{}; none in {missing} of {} runs", median_and_worst(times, decimals), runs.len()),
    }
}

/// A table of medians and worst cases, in seconds.
pub fn table(results: &[Measured]) -> String {
    let columns = columns(results);
    let row = |head: &str, cell: &dyn Fn(&Column<'_>) -> String| {
        format!("| {head} | {} |\n", columns.iter().map(cell).collect::<Vec<_>>().join(" | "))
    };
    let mut table = row("the holder's | seconds", &|column| column.title("`"));
    table += &row("--- | ---", &|_| "---:".to_owned());
    for fault in Fault::ALL {
        let head = format!("{} | two commands run at once for", fault.label());
        table += &row(&head, &|column| overlap(&column.after(fault)));
    }
    for fault in Fault::ALL {
        let head = format!("{} | the successor starts after", fault.label());
        table += &row(&head, &|column| successor(&column.after(fault), 1));
    }
    table + &row("*runs in all* |", &|column| column.0.len().to_string())
}

/// Draws a timeline for each fault and column: that of the run in which the successor started after the median time.
pub fn picture(results: &[Measured]) -> String {
    let end_s = results.iter().map(|one| one.takeover.watched_s).fold(1.0, f64::max);
    let x = |at_s: f64| LEFT + at_s / end_s * (WIDTH - LEFT - RIGHT);
    let (mut svg, mut top, mut left) = (Svg::default(), TOP, LEFT);
    svg.text(
        (LEFT, 20.0),
        "start",
        "which command runs, in seconds after the fault; the median run of each row",
    );
    for (name, series) in BARS {
        svg.bar((left, 30.0), (12.0, 12.0), colour(series), 1.0, name);
        svg.text((left + 18.0, 40.0), "start", name);
        left += 160.0;
    }
    for fault in Fault::ALL {
        svg.text((LEFT, top + ROW_HEIGHT), "start", &format!("The holder's {}", fault.label()));
        top += 1.5 * ROW_HEIGHT;
        for column in columns(results) {
            let mut runs = column.after(fault);
            runs.sort_by(|a, b| a.successor_s.unwrap_or(end_s).total_cmp(&b.successor_s.unwrap_or(end_s)));
            let Some(run) = runs.get(runs.len() / 2) else { continue };
            let next_s = run.successor_s.unwrap_or(run.watched_s);
            let spans = [(0.0, run.holder_s), (next_s, run.watched_s), (next_s, next_s + run.overlap_s)];
            svg.text((LEFT - 8.0, top + 11.0), "end", &column.title(""));
            for ((name, series), (from_s, to_s)) in BARS.into_iter().zip(spans).filter(|(_, at)| at.0 < at.1)
            {
                let tooltip = format!("{name} from {from_s:.1} to {to_s:.1} s");
                svg.bar(
                    (x(from_s), top),
                    (x(to_s) - x(from_s), ROW_HEIGHT - 3.0),
                    colour(series),
                    1.0,
                    &tooltip,
                );
            }
            top += ROW_HEIGHT;
        }
    }
    svg.line([(LEFT, TOP + ROW_HEIGHT), (LEFT, top + 4.0), (x(end_s), top + 4.0)], "#333");
    for tick_s in (0..).map(|tick| f64::from(tick) * TICK_S).take_while(|tick_s| *tick_s <= end_s) {
        svg.line([(x(tick_s), top + 4.0), (x(tick_s), top + 9.0)], "#333");
        svg.text((x(tick_s), top + 22.0), "middle", &format!("{tick_s} s"));
    }
    svg.finish(WIDTH, top + 36.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_overlap_or_missing_successor_among_many_runs_is_shown() {
        let clean = Takeover {
            holder_s: 4.0,
            successor_s: Some(6.0),
            overlap_s: 0.0,
            overlap_lasts: false,
            watched_s: 75.0,
        };
        assert_eq!((overlap(&[clean]), successor(&[clean], 1)), ("0".to_owned(), "6.0 (6.0)".to_owned()));
        let lasting = Takeover { overlap_s: 69.0, overlap_lasts: true, ..clean };
        assert_eq!(overlap(&[clean, clean, lasting]), "0.0 (69.0), and on");
        let blocked = Takeover { successor_s: None, ..clean };
        assert_eq!(successor(&[clean, blocked], 1), "6.0 (6.0); none in 1 of 2 runs");
    }
}
