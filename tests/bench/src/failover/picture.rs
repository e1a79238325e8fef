//! Each run as a mark: one row for each fault and system, over a logarithmic axis of time.

use super::page::{outages, systems};
use super::{Fault, Measured};
use crate::load::float;
use crate::plot::{decades, line, mark, short, text};

const WIDTH: f64 = 900.0;
const LEFT: f64 = 170.0;
const RIGHT: f64 = 130.0;
const TOP: f64 = 40.0;
const ROW_HEIGHT: f64 = 18.0;
/// Between the rows of two faults.
const GAP: f64 = 14.0;

/// Draws the results as SVG.
pub fn draw(results: &[Measured]) -> String {
    let systems = systems(results);
    let times = || results.iter().map(|one| one.outage_ms.max(1.0));
    let (low, high) = decades(times().fold(f64::INFINITY, f64::min), times().fold(1.0, f64::max));
    let x_of = |ms: f64| LEFT + (ms.max(1.0).log10() - low) / (high - low) * (WIDTH - LEFT - RIGHT);
    let group_height = float(systems.len() as u64) * ROW_HEIGHT + GAP;
    let bottom = TOP + group_height * float(Fault::ALL.len() as u64);
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{}\" font-family=\"sans-serif\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n",
        bottom + 40.0
    );
    text(
        &mut out,
        LEFT,
        20.0,
        "start",
        14,
        "time without an acknowledged write after the leader was lost, ms",
    );
    let mut exponent = low;
    while exponent <= high {
        let ms = 10f64.powf(exponent);
        line(&mut out, (x_of(ms), TOP), (x_of(ms), bottom), "#ddd");
        text(&mut out, x_of(ms), bottom + 16.0, "middle", 11, &short(ms.round()));
        exponent += 1.0;
    }
    let mut top = TOP;
    for fault in Fault::ALL {
        text(&mut out, LEFT - 10.0, top + group_height / 2.0, "end", 12, fault.label());
        for (at, system) in systems.iter().enumerate() {
            let y = top + GAP / 2.0 + ROW_HEIGHT * (float(at as u64) + 0.5);
            outages(results, system, fault).into_iter().for_each(|ms| mark(&mut out, at, x_of(ms), y));
        }
        top += group_height;
        line(&mut out, (LEFT, top), (WIDTH - RIGHT, top), "#eee");
    }
    for (at, system) in systems.iter().enumerate() {
        let y = TOP + 10.0 + 20.0 * float(at as u64);
        mark(&mut out, at, WIDTH - RIGHT + 16.0, y);
        text(&mut out, WIDTH - RIGHT + 28.0, y + 4.0, "start", 12, system);
    }
    out + "</svg>\n"
}
