//! Each run as a mark: one row for each fault and system, over a logarithmic axis of time.

use super::page::{outages, systems};
use super::{Fault, Measured};
use crate::load::float;
use crate::plot::LogAxis;
use holdfast_tests::svg::Svg;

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
    let x = LogAxis::around(results.iter().map(|one| one.outage_ms.max(1.0)), (LEFT, WIDTH - RIGHT));
    let group_height = float(systems.len() as u64) * ROW_HEIGHT + GAP;
    let bottom = TOP + group_height * float(Fault::ALL.len() as u64);
    let mut svg = Svg::default();
    svg.text((LEFT, 20.0), "start", "time without an acknowledged write after the leader was lost, ms");
    x.draw(&mut svg, TOP, bottom);
    let mut top = TOP;
    for fault in Fault::ALL {
        svg.text((LEFT - 10.0, top + group_height / 2.0), "end", fault.label());
        for (at, system) in systems.iter().enumerate() {
            let y = top + GAP / 2.0 + ROW_HEIGHT * (float(at as u64) + 0.5);
            outages(results, system, fault).into_iter().for_each(|ms| svg.mark((x.at(ms.max(1.0)), y), at));
        }
        top += group_height;
        svg.line([(LEFT, top), (WIDTH - RIGHT, top)], "#eee");
    }
    svg.legend((WIDTH - RIGHT, TOP), systems);
    svg.finish(WIDTH, bottom + 40.0)
}
