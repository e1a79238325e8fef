//! The logarithmic axis of a plot.

use holdfast_tests::svg::Svg;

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
