//! The chart of `bench compare`: for each request a bar for its rate, and one for its CPU time.

use crate::report::{Operation, Row, System};
use holdfast_tests::svg::{Svg, colour};

const WIDTH: f64 = 970.0;
const RATE_LEFT: f64 = 370.0;
const CPU_LEFT: f64 = 670.0;
/// Length of the longest bar of a column. Its number follows it.
const BAR_LENGTH_MAX: f64 = 220.0;
const BAR_HEIGHT: f64 = 14.0;
const ROW_HEIGHT: f64 = 20.0;
/// The chart shows the number of clients that is nearest to this one, for which the bars are set.
const CLIENTS: usize = 64;
/// Each group has the rows that are compared with this operation of the other systems.
const GROUPS: [(&str, Operation); 2] =
    [("To find a key's holder", Operation::Lookup), ("To acquire a key", Operation::Acquire)];

fn colour_of(system: System) -> &'static str {
    colour(match system {
        System::Holdfast => 0,
        System::Etcd | System::Etcd35 => 1,
        System::Zookeeper => 2,
    })
}

/// Pixels for one operation per second, and for one microsecond.
struct Scale {
    rate: f64,
    cpu: f64,
}

fn draw_row(svg: &mut Svg, top: f64, row: &Row, scale: &Scale) {
    let colour = colour_of(row.case.system);
    let baseline = top + BAR_HEIGHT - 3.0;
    svg.text((RATE_LEFT - 10.0, baseline), "end", &row.case.label());

    let rate = row.ops_per_s * scale.rate;
    svg.bar((RATE_LEFT, top), (rate, BAR_HEIGHT), colour, 1.0, "per second");
    svg.text((RATE_LEFT + rate + 5.0, baseline), "start", &format!("{:.0}", row.ops_per_s));

    let servers = row.servers_us() * scale.cpu;
    let load = row.load_us() * scale.cpu;
    svg.bar((CPU_LEFT, top), (servers, BAR_HEIGHT), colour, 1.0, "the servers");
    svg.bar((CPU_LEFT + servers, top), (load, BAR_HEIGHT), colour, 0.35, "the load");
    let both = format!("{:.0} + {:.0}", row.servers_us(), row.load_us());
    svg.text((CPU_LEFT + servers + load + 5.0, baseline), "start", &both);
}

/// Draws the lookups and the acquisitions as SVG.
pub fn draw(rows: &[Row]) -> String {
    let clients = rows.iter().map(|row| row.case.clients).min_by_key(|count| count.abs_diff(CLIENTS));
    let clients = clients.unwrap_or(CLIENTS);
    let groups = GROUPS.map(|(title, operation)| {
        let is_shown =
            |row: &&Row| row.case.clients == clients && row.case.operation.counterpart() == operation;
        let mut shown: Vec<&Row> = rows.iter().filter(is_shown).collect();
        shown.sort_by_key(|row| row.case.system != System::Holdfast);
        (title, shown)
    });
    let fitting = |figure: fn(&Row) -> f64| {
        BAR_LENGTH_MAX / groups.iter().flat_map(|(_, rows)| rows).map(|row| figure(row)).fold(1.0, f64::max)
    };
    let scale =
        Scale { rate: fitting(|row| row.ops_per_s), cpu: fitting(|row| row.servers_us() + row.load_us()) };

    let mut svg = Svg::default();
    svg.text((RATE_LEFT, 20.0), "start", &format!("operations per second, {clients} in flight"));
    svg.text((CPU_LEFT, 20.0), "start", "CPU for each in µs: servers + load (pale)");
    let mut top = 30.0;
    for (title, rows) in groups.iter().filter(|(_, rows)| !rows.is_empty()) {
        svg.line([(10.0, top), (WIDTH - 10.0, top)], "#ddd");
        svg.text((10.0, top + 16.0), "start", title);
        top += ROW_HEIGHT + 4.0;
        for row in rows {
            draw_row(&mut svg, top, row, &scale);
            top += ROW_HEIGHT;
        }
        top += 6.0;
    }
    svg.finish(WIDTH, top)
}
