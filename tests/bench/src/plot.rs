//! Plots as SVG: panels with logarithmic axes, and the three panels of `bench million`.

use crate::load::float;
use crate::million::Report;
use holdfast_tests::svg::{Svg, colour};

const WIDTH: f64 = 860.0;
const PANEL_HEIGHT: f64 = 220.0;
const LEFT: f64 = 80.0;
const RIGHT: f64 = 200.0;
const TOP: f64 = 50.0;
const GAP: f64 = 60.0;

/// A line of a panel.
struct Series {
    name: String,
    points: Vec<(f64, f64)>,
}

/// Lines that share a vertical axis.
struct Panel {
    title: &'static str,
    series: Vec<Series>,
}

/// Formats a number as 1 k, 10 k or 1 M.
fn short(value: f64) -> String {
    match value {
        v if v >= 1e6 => format!("{} M", v / 1e6),
        v if v >= 1e3 => format!("{} k", v / 1e3),
        v => format!("{v}"),
    }
}

/// Returns the exponents of the powers of ten around `low` and `high`.
fn decades(low: f64, high: f64) -> (f64, f64) {
    let low = low.max(1e-3).log10().floor();
    (low, high.max(1e-3).log10().ceil().max(low + 1.0))
}

/// A logarithmic axis between two powers of ten.
pub struct LogAxis {
    /// The exponents at its ends.
    decades: (f64, f64),
    /// The coordinates of its ends.
    ends: (f64, f64),
}

impl LogAxis {
    /// Returns an axis that covers all values.
    pub fn around(values: impl Iterator<Item = f64>, ends: (f64, f64)) -> Self {
        let (low, high) = values.fold((f64::INFINITY, 0.0), |(low, high), v| (v.min(low), v.max(high)));
        Self { decades: decades(low.min(high), high), ends }
    }

    /// Returns the coordinate of a value.
    pub fn at(&self, value: f64) -> f64 {
        let ((low, high), (from, to)) = (self.decades, self.ends);
        from + (value.max(1e-3).log10() - low) / (high - low) * (to - from)
    }

    fn ticks(&self) -> impl Iterator<Item = f64> {
        (self.decades.0 as i32..=self.decades.1 as i32).map(|exponent| 10f64.powi(exponent))
    }

    /// Draws it as a horizontal axis, with a grid line at each power of ten.
    pub fn draw(&self, svg: &mut Svg, top: f64, bottom: f64) {
        for tick in self.ticks() {
            svg.line([(self.at(tick), top), (self.at(tick), bottom)], "#ddd");
            svg.text((self.at(tick), bottom + 16.0), "middle", &short(tick));
        }
    }
}

fn panel(svg: &mut Svg, top: f64, x: &LogAxis, panel: &Panel) {
    let (right, bottom) = (WIDTH - RIGHT, top + PANEL_HEIGHT);
    let values = panel.series.iter().flat_map(|series| series.points.iter().map(|point| point.1));
    let y = LogAxis::around(values, (bottom, top));
    svg.text((LEFT, top - 10.0), "start", panel.title);
    x.draw(svg, top, bottom);
    for tick in y.ticks() {
        svg.line([(LEFT, y.at(tick)), (right, y.at(tick))], "#ddd");
        svg.text((LEFT - 8.0, y.at(tick) + 4.0), "end", &short(tick));
    }
    svg.line([(LEFT, top), (LEFT, bottom), (right, bottom)], "#333");
    for (number, series) in panel.series.iter().enumerate() {
        let points = || series.points.iter().map(|point| (x.at(point.0), y.at(point.1)));
        svg.line(points(), colour(number));
        points().for_each(|point| svg.mark(point, number));
    }
    svg.legend((right, top), panel.series.iter().map(|series| series.name.as_str()));
}

fn panels(report: &Report) -> Vec<Panel> {
    let fill = |name: &str, value: fn(&crate::million::Filled) -> f64| Series {
        name: name.to_owned(),
        points: report.fill.iter().map(|row| (float(row.keys), value(row))).collect(),
    };
    let hold = |name: &str, value: fn(&crate::million::Holding) -> f64| Series {
        name: name.to_owned(),
        points: report.hold.iter().map(|row| (float(row.keys), value(row))).collect(),
    };
    vec![
        Panel {
            title: "operations per second",
            series: vec![
                fill("connects, 64 clients", |row| row.connects_per_s),
                hold("renewals while held", |row| row.renewals_per_s),
            ],
        },
        Panel {
            title: "time of a connect, ms",
            series: vec![
                fill("p50, 64 clients", |row| row.p50_ms),
                fill("p99, 64 clients", |row| row.p99_ms),
                hold("p50 while held", |row| row.p50_ms),
                hold("p99 while held", |row| row.p99_ms),
            ],
        },
        Panel {
            title: "largest resident memory of a controller, MiB; CPU of all three, % of a core",
            series: vec![
                hold("MiB", |row| float(row.resident_bytes >> 20)),
                hold("CPU %", |row| row.controllers_cpu * 100.0),
            ],
        },
    ]
}

/// Draws the result of a run.
pub fn svg(report: &Report) -> String {
    let title = format!(
        "Three controllers, {} drones and the load on {} cores, over the number of keys held",
        report.drones, report.cores
    );
    draw(&title, panels(report))
}

/// Draws the panels that have points, one below the other.
fn draw(title: &str, panels: Vec<Panel>) -> String {
    let panels: Vec<Panel> = panels
        .into_iter()
        .filter(|panel| panel.series.iter().any(|series| !series.points.is_empty()))
        .collect();
    let keys = panels.iter().flat_map(|p| &p.series).flat_map(|s| &s.points).map(|point| point.0);
    let x = LogAxis::around(keys, (LEFT, WIDTH - RIGHT));
    let mut svg = Svg::default();
    svg.text((LEFT, 20.0), "start", title);
    let mut top = TOP;
    for one in &panels {
        panel(&mut svg, top, &x, one);
        top += PANEL_HEIGHT + GAP;
    }
    svg.finish(WIDTH, top + 20.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axes_are_round() {
        assert_eq!(decades(3.0, 900.0), (0.0, 3.0));
        assert_eq!(decades(1_000.0, 1_000.0), (3.0, 4.0));
        let axis = LogAxis::around([0.02, 70.0].into_iter(), (400.0, 0.0));
        assert_eq!(axis.ticks().map(short).collect::<Vec<_>>(), ["0.01", "0.1", "1", "10", "100"]);
        assert_eq!((axis.at(1.0), axis.at(100.0)), (200.0, 0.0));
        assert_eq!((short(1e6), short(5e4), short(0.5)), ("1 M".into(), "50 k".into(), "0.5".into()));
    }
}
