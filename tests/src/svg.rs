//! The SVG writer behind the plots of all tests and benchmarks. Coordinates are pixels from the top left corner.

/// A position: x and y.
pub type Point = (f64, f64);

/// The colour and the marker of each series. A marker is a path relative to the point that it marks.
const SERIES: [(&str, &str); 5] = [
    ("#1b6ca8", "m-4 0 a4 4 0 1 0 8 0 a4 4 0 1 0 -8 0"),
    ("#c8553d", "m-4 -4 h8 v8 h-8"),
    ("#3a7d44", "m0 -5 l5 9 h-10"),
    ("#7d4e9f", "m0 -5 l5 5 l-5 5 l-5 -5"),
    ("#8a6d1d", "m0 5 l5 -9 h-10"),
];

/// Returns the colour of the series with this number.
pub fn colour(series: usize) -> &'static str {
    SERIES[series % SERIES.len()].0
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

/// The elements of a picture.
#[derive(Debug, Default)]
pub struct Svg(Vec<String>);

impl Svg {
    /// Writes text whose `start`, `middle` or `end` is at the point.
    pub fn text(&mut self, (x, y): Point, anchor: &str, text: &str) {
        self.0.push(format!(r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}">{}</text>"#, escape(text)));
    }

    /// Draws a line through the points.
    pub fn line(&mut self, points: impl IntoIterator<Item = Point>, colour: &str) {
        let points: Vec<String> = points.into_iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
        self.0.push(format!(r#"<polyline points="{}" fill="none" stroke="{colour}"/>"#, points.join(" ")));
    }

    /// Fills a rectangle, given its top left corner and its size.
    pub fn bar(&mut self, (x, y): Point, (width, height): Point, colour: &str, opacity: f64, tooltip: &str) {
        self.0.push(format!(
            r#"<rect x="{x:.1}" y="{y:.1}" width="{width:.1}" height="{height:.1}" fill="{colour}" fill-opacity="{opacity}"><title>{}</title></rect>"#,
            escape(tooltip)
        ));
    }

    /// Draws the marker of a series.
    pub fn mark(&mut self, (x, y): Point, series: usize) {
        let (colour, shape) = SERIES[series % SERIES.len()];
        self.0.push(format!(r#"<path d="M{x:.1} {y:.1} {shape} z" fill="{colour}"/>"#));
    }

    /// Lists the markers and names of the series below and to the right of the point.
    pub fn legend<'a>(&mut self, (x, top): Point, names: impl IntoIterator<Item = &'a str>) {
        for (series, name) in names.into_iter().enumerate() {
            let y = top + 14.0 + 20.0 * series as f64;
            self.mark((x + 16.0, y), series);
            self.text((x + 28.0, y + 4.0), "start", name);
        }
    }

    /// Returns the document.
    pub fn finish(self, width: f64, height: f64) -> String {
        format!(
            r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12" fill="#222">
<rect width="100%" height="100%" fill="#fff"/>
{}
</svg>
"##,
            self.0.join("\n")
        )
    }
}
