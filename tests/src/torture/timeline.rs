//! A picture of a run: how many requests were answered, and which host had which fault when.

use super::report::{RunRecord, is_write};
use super::schedule::Fault;
use crate::svg::{self, Svg};
use std::collections::BTreeMap;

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
        Fault::DiskFull | Fault::AllDisksFull => "#d68910",
        Fault::BadCertificates => "#1a5276",
        Fault::SlowSync => "#f4d03f",
        Fault::LostDisk => "#e74c3c",
        Fault::ClockStep => "#a6acaf",
        Fault::RollingRestart => "#58d68d",
        Fault::MemberReplacement => "#1e8449",
        Fault::DroneUpgrade => "#af7ac5",
        Fault::EngineRestart => "#935116",
        Fault::StopGuard => "#17202a",
        Fault::HangingDisk => "#7e5109",
        Fault::GreedyBackend => "#dc7633",
        Fault::CopiedDataDir | Fault::ClonedDrone | Fault::ReplacedMachine => "#5b2c6f",
        Fault::StoreDown | Fault::StoreSlow | Fault::StoreResponsesLost => "#0e6251",
        Fault::EmptiedCopy | Fault::FlippedBits | Fault::LostCopy | Fault::ReadOnlyCopies => "#b7950b",
        Fault::DestroyedMachine | Fault::LateCommit => "#e91e8c",
        Fault::PowerCutController | Fault::PowerCutAllControllers => "#000000",
        Fault::PowerCutDrone | Fault::TornCopy => "#566573",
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
fn curves(svg: &mut Svg, seen: &RunRecord<'_>, x_of: impl Fn(u64) -> f64) {
    let from = seen.began_us;
    let column_us = (seen.ended_us - seen.began_us).div_ceil(COLUMNS as u64).max(1);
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
    for (series, counts) in counts.into_iter().enumerate() {
        let columns = (0_u64..).zip(counts);
        svg.line(
            columns.map(|(column, count)| (x_of(from + column * column_us), y_of(count))),
            svg::colour(series),
        );
    }
    svg.legend((LEFT + PLOT_WIDTH, TOP), ["responses", "acknowledged writes"]);
    svg.text((5.0, TOP + 10.0), "start", &format!("{:.0} a second", per_s(most)));
}

/// Draws a run as SVG.
pub(super) fn draw(seen: &RunRecord<'_>) -> String {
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
    let mut svg = Svg::default();
    for minute in 0..=(seen.ended_us - seen.began_us) / 60_000_000 {
        let x = x_of(seen.began_us + minute * 60_000_000);
        svg.line([(x, TOP), (x, bottom)], "#eee");
        if minute % 5 == 0 {
            svg.text((x, TOP + CURVE_HEIGHT + 18.0), "start", &format!("{minute} min"));
        }
    }
    curves(&mut svg, seen, x_of);
    rows.iter().for_each(|(name, y)| svg.text((5.0, y + 14.0), "start", name));
    for made in seen.made {
        let began = x_of(made.began_us);
        let healed = x_of(made.healed_us);
        let recovered = x_of(made.recovered_us);
        let tooltip = format!("{}: {}", made.fault.label(), made.target);
        for row in rows_of(&made.target) {
            // Pale until what was hit works again.
            for (from, to, opacity) in [(began, healed, 0.75), (healed, recovered, 0.25)] {
                let size = ((to - from).max(1.0), ROW_HEIGHT - 6.0);
                svg.bar((from, rows[row]), size, colour(made.fault), opacity, &tooltip);
            }
        }
    }
    let x = LEFT + PLOT_WIDTH + 10.0;
    let mut y = first_row;
    for fault in Fault::ALL {
        svg.bar((x, y), (10.0, 10.0), colour(fault), 1.0, fault.label());
        svg.text((x + 16.0, y + 10.0), "start", fault.label());
        y += 16.0;
    }
    svg.finish(LEFT + PLOT_WIDTH + RIGHT, bottom.max(y) + 20.0)
}
