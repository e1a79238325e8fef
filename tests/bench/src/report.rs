//! The rows of `bench compare`, their table, and the ratios between the systems.

use crate::load::{Measured, float};
use crate::problem::{Result, problem};
use clap::ValueEnum;
use serde::Serialize;
use std::fmt;

/// What is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum System {
    Holdfast,
    Etcd,
    Etcd35,
    Zookeeper,
    Postgres,
}

/// What its clients do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum Operation {
    Acquire,
    Lookup,
    Lock,
    LongLock,
    EmptyWrite,
    Renew,
    RenewBatched,
    RenewLock,
}

fn write_name(value: &impl ValueEnum, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    f.pad(value.to_possible_value().as_ref().map_or("", |value| value.get_name()))
}

impl fmt::Display for System {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_name(self, f)
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_name(self, f)
    }
}

impl System {
    /// All systems, in the order of the table.
    pub const ALL: [Self; 5] = [Self::Holdfast, Self::Etcd, Self::Etcd35, Self::Zookeeper, Self::Postgres];
}

impl Operation {
    /// All operations, in the order of the table.
    pub const ALL: [Self; 8] = [
        Self::Acquire,
        Self::Lookup,
        Self::Lock,
        Self::LongLock,
        Self::EmptyWrite,
        Self::Renew,
        Self::RenewBatched,
        Self::RenewLock,
    ];

    /// Returns whether a system has this operation.
    pub fn is_of(self, system: System) -> bool {
        match self {
            Self::Acquire | Self::Renew => true,
            Self::Lookup => matches!(system, System::Holdfast | System::Etcd | System::Etcd35),
            _ => system == System::Holdfast,
        }
    }
}

/// One row of `target/bench.json`. Its fields are fixed: see `tests/bench/README.md`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Row {
    /// The system.
    pub system: System,
    /// The operation.
    pub operation: Operation,
    /// Requests in flight.
    pub clients: usize,
    /// Operations per second; of `renew_batched`, keys.
    pub ops_per_s: f64,
    /// Median time of a request, in microseconds; of `renew_batched`, of a frame.
    pub p50_us: u64,
    /// 99th percentile of the same.
    pub p99_us: u64,
    /// CPU seconds of the servers for 1,000 operations.
    pub cpu_s_per_1000: f64,
    /// Bytes that reached the disk for an operation, on all nodes.
    pub bytes_per_op: f64,
    /// Cache flushes of the disk for an operation, if they are counted. Only the page shows them.
    #[serde(skip)]
    pub syncs_per_op: Option<f64>,
}

fn rounded(value: f64, digits: i32) -> f64 {
    let scale = 10f64.powi(digits);
    (value * scale).round() / scale
}

impl Row {
    /// Makes the row of a measurement.
    pub fn new(system: System, operation: Operation, clients: usize, measured: &Measured) -> Self {
        let ops = float(measured.ops.max(1));
        Self {
            system,
            operation,
            clients,
            ops_per_s: rounded(ops / measured.seconds, 1),
            p50_us: measured.p50_us,
            p99_us: measured.p99_us,
            cpu_s_per_1000: rounded(measured.servers_cpu_s / ops * 1000.0, 5),
            bytes_per_op: rounded(measured.bytes_per_op, 1),
            syncs_per_op: measured.flushes.map(|flushes| float(flushes) / ops),
        }
    }
}

/// Returns the row whose rate is the middle one of its repetitions.
pub fn middle(system: System, operation: Operation, rows: &[Row]) -> Option<Row> {
    let mut rows: Vec<&Row> =
        rows.iter().filter(|row| (row.system, row.operation) == (system, operation)).collect();
    rows.sort_by(|a, b| a.ops_per_s.total_cmp(&b.ops_per_s));
    rows.get(rows.len() / 2).copied().cloned()
}

/// Holdfast compared with another system.
#[derive(Debug, Clone, PartialEq)]
pub struct Ratio {
    /// What is compared, as text.
    pub what: String,
    /// Holdfast's value divided by the other's.
    pub value: f64,
    /// The bar that the project has set, if any.
    pub bar: Option<Bar>,
}

/// A bound on a ratio.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Bar {
    /// The ratio must be at least this.
    AtLeast(f64),
    /// The ratio must be at most this.
    AtMost(f64),
}

impl Bar {
    /// Returns the bound as text, and whether `value` meets it.
    pub fn verdict(self, value: f64) -> String {
        let (sign, bar, met) = match self {
            Self::AtLeast(bar) => ("≥", bar, value >= bar),
            Self::AtMost(bar) => ("≤", bar, value <= bar),
        };
        format!("{sign} {bar:.2}: {}", if met { "met" } else { "MISSED" })
    }
}

/// Prints figures, each given as a name, a value and an upper limit. The error names those above their limit.
pub fn check_limits<'a>(figures: impl IntoIterator<Item = (&'a str, f64, f64)>) -> Result<()> {
    let mut missed = Vec::new();
    for (what, value, limit) in figures {
        let met = value <= limit;
        println!("{value:>10.1}  {what} (at most {limit:.0}){}", if met { "" } else { "  MISSED" });
        if !met {
            missed.push(what);
        }
    }
    if missed.is_empty() { Ok(()) } else { problem(format!("missed: {}", missed.join("; "))) }
}

/// Returns the bar for the ratio of one of Holdfast's values to a peer's.
fn bar(ours: &Row, value: &str, peer: System) -> Option<Bar> {
    use System::{Etcd, Etcd35, Zookeeper};
    match (ours.operation, ours.clients, value, peer) {
        (Operation::Lookup, 1, "p50", Etcd | Etcd35) => Some(Bar::AtMost(1.0)),
        (Operation::Lookup | Operation::Renew, 64, "ops/s", Etcd | Etcd35)
        | (Operation::Lock, 64, "ops/s", Zookeeper) => Some(Bar::AtLeast(1.0)),
        (Operation::LongLock, 64, "ops/s", Zookeeper) => Some(Bar::AtLeast(1.5)),
        _ => None,
    }
}

/// Pairs each row of Holdfast with the same row of each other system.
///
/// `lock`, `long_lock` and `empty_write` are paired with `acquire`. `renew_batched` is paired only with PostgreSQL's `renew`,
/// because one request to etcd or ZooKeeper renews any number of keys.
pub fn pairs(rows: &[Row]) -> Vec<(&Row, &Row)> {
    let mut pairs = Vec::new();
    for ours in rows.iter().filter(|row| row.system == System::Holdfast) {
        for theirs in rows.iter().filter(|row| row.system != System::Holdfast) {
            let comparable = match ours.operation {
                Operation::RenewBatched => {
                    theirs.operation == Operation::Renew && theirs.system == System::Postgres
                }
                Operation::Lock | Operation::LongLock | Operation::EmptyWrite => {
                    theirs.operation == Operation::Acquire
                }
                operation => theirs.operation == operation,
            };
            if comparable && theirs.clients == ours.clients {
                pairs.push((ours, theirs));
            }
        }
    }
    pairs
}

/// Compares Holdfast with each other system, and its acquisitions at 256 clients with those at 64.
pub fn ratios(rows: &[Row]) -> Vec<Ratio> {
    let mut ratios = Vec::new();
    for (ours, theirs) in pairs(rows) {
        let compared = theirs.operation;
        let mut add = |name: &str, value: f64| {
            ratios.push(Ratio {
                what: format!(
                    "{name} of {} at {:>3} clients, to {compared} of {}",
                    ours.operation, ours.clients, theirs.system
                ),
                value,
                bar: bar(ours, name, theirs.system),
            });
        };
        add("ops/s", ours.ops_per_s / theirs.ops_per_s);
        if ours.operation != Operation::RenewBatched {
            add("p50", float(ours.p50_us) / float(theirs.p50_us.max(1)));
            add("p99", float(ours.p99_us) / float(theirs.p99_us.max(1)));
        }
    }
    let acquire = |clients: usize| {
        rows.iter().find(|row| {
            (row.system, row.operation, row.clients) == (System::Holdfast, Operation::Acquire, clients)
        })
    };
    if let (Some(many), Some(few)) = (acquire(256), acquire(64)) {
        ratios.push(Ratio {
            what: "ops/s of acquire at 256 clients, to its own at 64".to_owned(),
            value: many.ops_per_s / few.ops_per_s,
            bar: Some(Bar::AtLeast(1.0)),
        });
    }
    ratios
}

/// Returns the head of the table.
pub fn head() -> String {
    format!(
        "{:<9} {:<14} {:>7} {:>10} {:>9} {:>9} {:>11} {:>9} {:>11}",
        "system", "operation", "clients", "ops/s", "p50 ms", "p99 ms", "cpu s/1000", "bytes/op", "driver cpu"
    )
}

/// Returns one line of the table. `driver cpu` is that of this process.
pub fn line(row: &Row, measured: &Measured) -> String {
    let ms = |us: u64| float(us) / 1000.0;
    format!(
        "{:<9} {:<14} {:>7} {:>10.0} {:>9.2} {:>9.2} {:>11.4} {:>9.0} {:>10.0}%",
        row.system,
        row.operation,
        row.clients,
        row.ops_per_s,
        ms(row.p50_us),
        ms(row.p99_us),
        row.cpu_s_per_1000,
        row.bytes_per_op,
        measured.driver_cpu_s / measured.seconds * 100.0,
    )
}

/// Returns the ratios as text, with the bars.
pub fn ratio_lines(ratios: &[Ratio]) -> Vec<String> {
    ratios
        .iter()
        .map(|ratio| {
            let bar = ratio.bar.map(|bar| format!("   bar {}", bar.verdict(ratio.value))).unwrap_or_default();
            format!("{:>8.2} × {}{bar}", ratio.value, ratio.what)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(system: System, operation: Operation, ops_per_s: f64, p99_us: u64) -> Row {
        Row {
            system,
            operation,
            clients: 64,
            ops_per_s,
            p50_us: 10,
            p99_us,
            cpu_s_per_1000: 0.1,
            bytes_per_op: 1.0,
            syncs_per_op: None,
        }
    }

    #[test]
    fn a_row_has_exactly_the_agreed_fields() {
        let measured = Measured {
            ops: 2_000,
            seconds: 4.0,
            p50_us: 5,
            p99_us: 9,
            servers_cpu_s: 3.0,
            bytes_per_op: 2.5,
            flushes: Some(10),
            driver_cpu_s: 1.0,
        };
        let row = Row::new(System::Etcd, Operation::Acquire, 64, &measured);
        let value = serde_json::to_value(&row).unwrap();
        let mut names: Vec<&str> = value.as_object().unwrap().keys().map(String::as_str).collect();
        names.sort_unstable();
        assert_eq!(
            names,
            [
                "bytes_per_op",
                "clients",
                "cpu_s_per_1000",
                "operation",
                "ops_per_s",
                "p50_us",
                "p99_us",
                "system"
            ]
        );
        assert_eq!((row.ops_per_s, row.cpu_s_per_1000, row.bytes_per_op), (500.0, 1.5, 2.5));
    }

    #[test]
    fn batches_are_compared_with_single_renewals() {
        let rows = [
            row(System::Holdfast, Operation::Acquire, 900.0, 30),
            row(System::Holdfast, Operation::RenewBatched, 700.0, 99),
            row(System::Etcd, Operation::Acquire, 100.0, 100),
            row(System::Etcd, Operation::Renew, 50.0, 100),
            row(System::Postgres, Operation::Renew, 100.0, 100),
        ];
        let ratios = ratios(&rows);
        let lines = ratio_lines(&ratios);
        assert_eq!(ratios.len(), 4, "{lines:?}");
        assert!(lines[0].contains("9.00 ×") && lines[2].contains("0.30 ×"), "{lines:?}");
        assert!(lines[3].contains("renew_batched") && lines[3].contains("7.00 ×"), "{lines:?}");
    }

    #[test]
    fn locks_must_match_the_rate_of_zookeeper() {
        for (ops_per_s, verdict) in [(100.0, "met"), (99.0, "MISSED")] {
            let rows = [
                row(System::Holdfast, Operation::Lock, ops_per_s, 30),
                row(System::Zookeeper, Operation::Acquire, 100.0, 100),
            ];
            let lines = ratio_lines(&ratios(&rows));
            assert!(lines[0].ends_with(verdict), "{lines:?}");
        }
    }

    #[test]
    fn locks_are_compared_with_the_acquisitions_of_etcd_and_have_no_bar() {
        let rows = [
            row(System::Holdfast, Operation::Lock, 900.0, 30),
            row(System::Etcd, Operation::Acquire, 100.0, 100),
            row(System::Etcd, Operation::Renew, 50.0, 100),
        ];
        let values: Vec<_> = ratios(&rows).into_iter().map(|ratio| (ratio.value, ratio.bar)).collect();
        assert_eq!(values, [(9.0, None), (1.0, None), (0.3, None)]);
    }

    #[test]
    fn lookups_are_compared_with_the_reads_of_etcd() {
        let systems: Vec<_> = System::ALL.into_iter().filter(|it| Operation::Lookup.is_of(*it)).collect();
        assert_eq!(systems, [System::Holdfast, System::Etcd, System::Etcd35]);
        let rows = [
            row(System::Holdfast, Operation::Lookup, 900.0, 30),
            row(System::Etcd, Operation::Acquire, 100.0, 100),
            row(System::Etcd, Operation::Lookup, 450.0, 60),
        ];
        let values: Vec<_> = ratios(&rows).into_iter().map(|ratio| (ratio.value, ratio.bar)).collect();
        assert_eq!(values, [(2.0, Some(Bar::AtLeast(1.0))), (1.0, None), (0.5, None)]);
    }

    #[test]
    fn the_middle_of_repetitions_is_taken() {
        let rows = [3.0, 1.0, 2.0].map(|rate| row(System::Etcd, Operation::Renew, rate, 1));
        assert_eq!(middle(System::Etcd, Operation::Renew, &rows).unwrap().ops_per_s, 2.0);
        assert!(middle(System::Holdfast, Operation::Renew, &rows).is_none());
        assert!(middle(System::Etcd, Operation::Acquire, &rows).is_none());
    }
}
