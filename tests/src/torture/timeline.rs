//! A picture of a run: how many requests were answered, and which host had which fault when.

use super::report::{Seen, is_write};
use super::schedule::Fault;
use std::collections::BTreeMap;
use std::fmt::Write;

const LEFT: f64 = 130.0;
const PLOT_WIDTH: f64 = 1_400.0;
const RIGHT: f64 = 190.0;
const CURVE_HEIGHT: f64 = 150.0;
const ROW_HEIGHT: f64 = 26.0;
const TOP: f64 = 30.0;
/// Columns of the curve.
const COLUMNS: usize = 350;

fn colour(fault: Fault) -> &'static str {
    match fault {
        Fault::KillController | Fault::KillDrone => "#c0392b",
        Fault::StopController | Fault::StopDrone => "#8e44ad",
        Fault::Partition | Fault::OneWayPartition | Fault::PartialPartition => "#2c3e50",
        Fault::Loss => "#16a085",
        Fault::Delay => "#2e86c1",
        Fault::SlowLink => "#7fb3d5",
        Fault::DiskFull => "#d68910",
        Fault::SlowSync => "#f4d03f",
        Fault::LostDisk => "#e74c3c",
        Fault::ClockStep => "#a6acaf",
        Fault::RollingRestart => "#58d68d",
        Fault::MemberReplacement => "#1e8449",
        Fault::DroneUpgrade => "#af7ac5",
        Fault::EngineRestart => "#935116",
        Fault::StopGuard => "#17202a",
        Fault::HangingDisk => "#7e5109",
    }
}

fn float(number: u64) -> f64 {
    number as f64
}

/// The hosts that a fault hit, by the names in its target.
fn rows_of(target: &str) -> Vec<&str> {
    let names = target.split(' ').filter(|word| word.contains('-') && !word.starts_with(['+', '-']));
    let names: Vec<&str> = names.collect();
    if names.is_empty() { vec!["all members"] } else { names }
}

/// Answers and acknowledged writes a second, as two curves.
fn curves(out: &mut String, seen: &Seen<'_>, x_of: impl Fn(u64) -> f64) {
    let (from, column_us) = (seen.began_us, (seen.ended_us - seen.began_us).div_ceil(COLUMNS as u64).max(1));
    let mut counts = [[0_u64; COLUMNS]; 2];
    for operation in seen.operations {
        let Some(ended_us) = operation.ended_us.filter(|ended_us| *ended_us >= from) else { continue };
        let column = usize::try_from((ended_us - from) / column_us).unwrap_or(COLUMNS).min(COLUMNS - 1);
        counts[0][column] += 1;
        counts[1][column] += u64::from(is_write(operation));
    }
    let per_s = |count: u64| float(count) * 1e6 / float(column_us);
    let most = counts[0].iter().copied().max().unwrap_or(1).max(1);
    let y_of = |count: u64| TOP + CURVE_HEIGHT * (1.0 - float(count) / float(most));
    for (counts, colour, label) in
        [(counts[0], "#95a5a6", "answers"), (counts[1], "#1b6ca8", "acknowledged writes")]
    {
        let points: Vec<String> = (0_u64..)
            .zip(counts)
            .map(|(column, count)| format!("{:.1},{:.1}", x_of(from + column * column_us), y_of(count)))
            .collect();
        let _ = writeln!(out, r#"<polyline points="{}" fill="none" stroke="{colour}"/>"#, points.join(" "));
        let y = if colour == "#95a5a6" { TOP + 12.0 } else { TOP + 28.0 };
        let _ =
            writeln!(out, r#"<text x="{}" y="{y}" fill="{colour}">{label}</text>"#, LEFT + PLOT_WIDTH + 10.0);
    }
    let _ = writeln!(out, r#"<text x="5" y="{}">{:.0} a second</text>"#, TOP + 10.0, per_s(most));
}

/// Draws a run as SVG.
pub(super) fn draw(seen: &Seen<'_>) -> String {
    let length_us = float((seen.ended_us - seen.began_us).max(1));
    let x_of = |at_us: u64| LEFT + PLOT_WIDTH * float(at_us.saturating_sub(seen.began_us)) / length_us;
    let mut rows: BTreeMap<&str, f64> = BTreeMap::new();
    for made in seen.made {
        rows.extend(rows_of(&made.target).into_iter().map(|row| (row, 0.0)));
    }
    let first_row = TOP + CURVE_HEIGHT + 40.0;
    for (number, y) in (0_u32..).zip(rows.values_mut()) {
        *y = first_row + f64::from(number) * ROW_HEIGHT;
    }
    let bottom = first_row + float(rows.len() as u64) * ROW_HEIGHT;
    let (width, height) =
        (LEFT + PLOT_WIDTH + RIGHT, bottom.max(first_row + float(Fault::ALL.len() as u64) * 16.0) + 20.0);
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" font-family=\"sans-serif\" \
         font-size=\"12\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n"
    );
    curves(&mut out, seen, x_of);
    for minute in 0..=(seen.ended_us - seen.began_us) / 60_000_000 {
        let x = x_of(seen.began_us + minute * 60_000_000);
        let _ = writeln!(out, r##"<line x1="{x:.1}" y1="{TOP}" x2="{x:.1}" y2="{bottom}" stroke="#eee"/>"##);
        if minute % 5 == 0 {
            let _ =
                writeln!(out, r#"<text x="{x:.1}" y="{}">{minute} min</text>"#, TOP + CURVE_HEIGHT + 18.0);
        }
    }
    for (name, y) in &rows {
        let _ = writeln!(out, r#"<text x="5" y="{}">{name}</text>"#, y + 14.0);
    }
    for made in seen.made {
        let (x, healed, recovered) = (x_of(made.began_us), x_of(made.healed_us), x_of(made.recovered_us));
        for row in rows_of(&made.target) {
            let (y, colour, label) = (rows[row], colour(made.fault), made.fault.label());
            let bar = |from: f64, to: f64, opacity: f64| {
                format!(
                    "<rect x=\"{from:.1}\" y=\"{y}\" width=\"{:.1}\" height=\"{}\" fill=\"{colour}\" \
                     fill-opacity=\"{opacity}\"><title>{label}: {}</title></rect>",
                    (to - from).max(1.0),
                    ROW_HEIGHT - 6.0,
                    made.target
                )
            };
            // Pale until what was hit works again.
            let _ = writeln!(out, "{}\n{}", bar(x, healed, 0.75), bar(healed, recovered, 0.25));
        }
    }
    for (number, fault) in (0_u32..).zip(Fault::ALL) {
        let (x, y) = (LEFT + PLOT_WIDTH + 10.0, first_row + f64::from(number) * 16.0);
        let _ = writeln!(
            out,
            r#"<rect x="{x}" y="{y}" width="10" height="10" fill="{}"/><text x="{}" y="{}">{}</text>"#,
            colour(fault),
            x + 16.0,
            y + 10.0,
            fault.label()
        );
    }
    out + "</svg>\n"
}
