//! The rows of `bench compare`, the ratios between the systems, and their bars.

use crate::load::{Measured, float};
use crate::place::Connections;
use crate::results::median_and_max;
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
}

/// What its clients do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum Operation {
    Lookup,
    LookupTemplate,
    Acquire,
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
    fn is_etcd(self) -> bool {
        matches!(self, Self::Etcd | Self::Etcd35)
    }
}

impl Operation {
    /// Returns whether a system has this operation.
    fn is_of(self, system: System) -> bool {
        match self {
            Self::Acquire | Self::Renew => true,
            Self::Lookup => system == System::Holdfast || system.is_etcd(),
            _ => system == System::Holdfast,
        }
    }

    /// Returns the operation of the other systems that it is compared with.
    pub fn counterpart(self) -> Self {
        match self {
            Self::Lookup | Self::LookupTemplate => Self::Lookup,
            Self::Acquire | Self::Lock | Self::LongLock | Self::EmptyWrite => Self::Acquire,
            Self::Renew | Self::RenewBatched => Self::Renew,
            Self::RenewLock => Self::RenewLock,
        }
    }
}

/// What one row measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Case {
    pub system: System,
    pub operation: Operation,
    /// Requests in flight.
    pub clients: usize,
    pub connections: Connections,
}

impl Case {
    /// Returns the cases that exist, ordered by operation.
    pub fn all(operations: &[Operation], systems: &[System], clients: usize) -> Vec<Self> {
        let mut cases = Vec::new();
        for &operation in operations {
            for &system in systems.iter().filter(|system| operation.is_of(**system)) {
                let case = Self { system, operation, clients, connections: Connections::PerClient };
                if case.can_share() {
                    cases.push(Self { connections: Connections::Shared, ..case });
                }
                cases.push(case);
            }
        }
        cases
    }

    /// Returns whether [`Connections::Shared`] is a case of its own. One client of another system has nothing to share.
    fn can_share(self) -> bool {
        use Operation::{Acquire, Lock, Lookup, LookupTemplate};
        match self.system {
            System::Holdfast => matches!(self.operation, Acquire | Lock | Lookup | LookupTemplate),
            System::Etcd | System::Etcd35 => self.clients > 1,
            System::Zookeeper => self.clients > 1 && self.operation == Acquire,
        }
    }

    /// Names the system, its request and its connections for a reader.
    pub fn label(self) -> String {
        let system = match self.system {
            System::Holdfast => "Holdfast",
            System::Etcd => "etcd 3.4",
            System::Etcd35 => "etcd 3.5",
            System::Zookeeper => "ZooKeeper",
        };
        let request = match (self.operation, self.system) {
            (Operation::Lookup, System::Holdfast) => "connect to a held key",
            (Operation::Lookup, _) => "linearizable read",
            (Operation::LookupTemplate, _) => "held key by template, with a token",
            (Operation::Acquire, System::Holdfast) => "connect to a free key",
            (Operation::Acquire, System::Zookeeper) => "ephemeral node",
            (Operation::Acquire | Operation::Lock, _) => "lock",
            (Operation::LongLock, _) => "lock, kept and renewed",
            (Operation::EmptyWrite, _) => "empty write",
            (Operation::Renew, _) => "renewal",
            (Operation::RenewBatched, _) => "renewal in a batch",
            (Operation::RenewLock, _) => "renewal of a lock",
        };
        let connections = match (self.system, self.connections) {
            (System::Holdfast, Connections::Shared) => ", Rust client",
            (System::Holdfast, Connections::PerClient) => ", raw",
            (System::Zookeeper, Connections::Shared) => ", one session",
            (_, Connections::Shared) => ", one connection",
            (_, Connections::PerClient) => "",
        };
        format!("{system}: {request}{connections}")
    }
}

/// One row of `target/bench.json`. Each figure is the median of the turns.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Row {
    #[serde(flatten)]
    pub case: Case,
    /// Operations per second; of `renew_batched`, keys.
    pub ops_per_s: f64,
    /// Median time of a request, in microseconds; of `renew_batched`, of a frame.
    pub p50_us: u64,
    /// 99th percentile of the same.
    pub p99_us: u64,
    /// CPU seconds of the servers for 1,000 operations.
    pub cpu_s_per_1000: f64,
    /// The same of this process, which runs the clients and the simulated drones.
    pub load_cpu_s_per_1000: f64,
    /// Bytes that reached the disk for an operation, on all nodes.
    pub bytes_per_op: f64,
    /// Cache flushes of the disk for an operation, if they are counted. Only the page shows them.
    #[serde(skip)]
    pub syncs_per_op: Option<f64>,
    /// The rates of the slowest and of the fastest turn. Only the page shows them.
    #[serde(skip)]
    pub rate_range: (f64, f64),
}

fn rounded(value: f64, digits: i32) -> f64 {
    let scale = 10f64.powi(digits);
    (value * scale).round() / scale
}

impl Row {
    /// Makes the row of at least one turn.
    pub fn new(case: Case, turns: &[Measured]) -> Self {
        let median = |values: Vec<f64>| median_and_max(values).map(|(median, _)| median);
        let of =
            |figure: fn(&Measured) -> f64| median(turns.iter().map(figure).collect()).unwrap_or_default();
        let syncs = turns.iter().filter_map(|turn| Some(float(turn.flushes?) / float(turn.ops)));
        let rates = || turns.iter().map(Measured::ops_per_s);
        Self {
            case,
            ops_per_s: rounded(of(Measured::ops_per_s), 1),
            p50_us: of(|turn| float(turn.p50_us)) as u64,
            p99_us: of(|turn| float(turn.p99_us)) as u64,
            cpu_s_per_1000: rounded(of(Measured::servers_us_per_op) / 1000.0, 5),
            load_cpu_s_per_1000: rounded(of(Measured::driver_us_per_op) / 1000.0, 5),
            bytes_per_op: rounded(of(|turn| turn.bytes_per_op), 1),
            syncs_per_op: median(syncs.collect()),
            rate_range: (rates().fold(f64::INFINITY, f64::min), rates().fold(0.0, f64::max)),
        }
    }

    /// Returns the CPU time of the servers for an operation, in microseconds.
    pub fn servers_us(&self) -> f64 {
        self.cpu_s_per_1000 * 1000.0
    }

    /// Returns that of the load.
    pub fn load_us(&self) -> f64 {
        self.load_cpu_s_per_1000 * 1000.0
    }
}

/// A bound on a ratio.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Bar {
    AtLeast(f64),
    AtMost(f64),
    Below(f64),
}

impl Bar {
    /// Returns the bound as text, and whether `value` meets it.
    pub fn verdict(self, value: f64) -> String {
        let (sign, bar, met) = match self {
            Self::AtLeast(bar) => ("≥", bar, value >= bar),
            Self::AtMost(bar) => ("≤", bar, value <= bar),
            Self::Below(bar) => ("<", bar, value < bar),
        };
        format!("{sign} {bar}: {}", if met { "met" } else { "MISSED" })
    }
}

/// A row of Holdfast beside another system. A ratio is Holdfast's figure divided by the best among that system's variants.
#[derive(Debug)]
pub struct Comparison<'a> {
    pub ours: &'a Row,
    /// The variant with the highest rate.
    pub fastest: &'a Row,
    pub rate: f64,
    /// Of the servers' CPU time for an operation.
    pub cpu: f64,
    pub p50: f64,
    pub p99: f64,
}

impl<'a> Comparison<'a> {
    fn new(ours: &'a Row, variants: &[&'a Row]) -> Option<Self> {
        let fastest = *variants.iter().max_by(|a, b| a.ops_per_s.total_cmp(&b.ops_per_s))?;
        let to_least = |figure: fn(&Row) -> f64| {
            figure(ours) / variants.iter().map(|row| figure(row)).fold(f64::INFINITY, f64::min)
        };
        Some(Self {
            ours,
            fastest,
            rate: ours.ops_per_s / fastest.ops_per_s,
            cpu: to_least(Row::servers_us),
            p50: to_least(|row| float(row.p50_us)),
            p99: to_least(|row| float(row.p99_us)),
        })
    }

    /// Returns each bar that the project has set for it, with its verdict.
    pub fn verdicts(&self) -> Vec<String> {
        use Operation::{Acquire, Lock, LongLock, Lookup, LookupTemplate, Renew};
        use System::{Etcd, Etcd35, Zookeeper};
        let rate = |bar| format!("rate {}", Bar::AtLeast(bar).verdict(self.rate));
        let Case { operation, clients, connections, .. } = self.ours.case;
        let is_rust_client = connections == Connections::Shared;
        match (operation, clients, self.fastest.case.system) {
            (Lookup | LookupTemplate, 64, Etcd | Etcd35) if is_rust_client => {
                vec![rate(2.0), format!("CPU {}", Bar::Below(1.0).verdict(self.cpu))]
            }
            (Acquire, 64, Etcd | Etcd35) if is_rust_client => vec![rate(1.2)],
            (Lock, 64, Zookeeper) if is_rust_client => vec![rate(2.0)],
            (Lookup, 1, Etcd | Etcd35) => vec![format!("p50 {}", Bar::AtMost(1.0).verdict(self.p50))],
            (LongLock, 64, Zookeeper) => vec![rate(1.5)],
            (Renew, 64, Etcd | Etcd35) => vec![rate(1.0)],
            _ => Vec::new(),
        }
    }
}

/// Compares each row of Holdfast with each other system that has its [counterpart](Operation::counterpart).
///
/// `renew_batched` is compared with none, because one request to etcd or ZooKeeper renews any number of keys.
pub fn comparisons(rows: &[Row]) -> Vec<Comparison<'_>> {
    let mut found = Vec::new();
    for ours in rows.iter().filter(|row| row.case.system == System::Holdfast) {
        let Case { operation, clients, .. } = ours.case;
        let peers: &[System] = match operation {
            Operation::RenewBatched => &[],
            _ => &[System::Etcd, System::Etcd35, System::Zookeeper],
        };
        for &peer in peers {
            let is_variant = |Case { system, operation: theirs, clients: as_many, .. }: Case| {
                system == peer && theirs == operation.counterpart() && as_many == clients
            };
            let variants: Vec<&Row> = rows.iter().filter(|row| is_variant(row.case)).collect();
            found.extend(Comparison::new(ours, &variants));
        }
    }
    found
}

/// Returns Holdfast's rate of acquisitions at 256 clients divided by that at 64, if both were measured.
pub fn scaling(rows: &[Row]) -> Option<f64> {
    let rate = |clients: usize| {
        let connections = Connections::PerClient;
        let case = Case { system: System::Holdfast, operation: Operation::Acquire, clients, connections };
        rows.iter().find(|row| row.case == case).map(|row| row.ops_per_s)
    };
    Some(rate(256)? / rate(64)?)
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use Operation::{Acquire, Lock, Lookup, LookupTemplate, Renew};
    use System::{Etcd, Holdfast, Zookeeper};

    /// A second in which the servers take `cpu_us` for each operation, and the load 20.
    pub fn turn(ops: u64, cpu_us: f64) -> Measured {
        Measured {
            ops,
            seconds: 1.0,
            p50_us: 10,
            p99_us: 20,
            servers_cpu_s: float(ops) * cpu_us / 1e6,
            bytes_per_op: 2.5,
            flushes: Some(ops / 2),
            driver_cpu_s: float(ops) * 20.0 / 1e6,
        }
    }

    pub fn row(system: System, operation: Operation, ops: u64, cpu_us: f64) -> Row {
        let case = Case { system, operation, clients: 64, connections: Connections::PerClient };
        Row::new(case, &[turn(ops, cpu_us)])
    }

    pub fn shared(mut row: Row) -> Row {
        row.case.connections = Connections::Shared;
        row
    }

    #[test]
    fn a_row_has_exactly_the_documented_fields() {
        let expected = serde_json::json!({
            "system": "etcd", "operation": "acquire", "clients": 64, "connections": "per_client",
            "ops_per_s": 500.0, "p50_us": 10, "p99_us": 20, "cpu_s_per_1000": 1.5,
            "load_cpu_s_per_1000": 0.02, "bytes_per_op": 2.5,
        });
        assert_eq!(serde_json::to_value(row(Etcd, Acquire, 500, 1_500.0)).unwrap(), expected);
    }

    #[test]
    fn each_figure_is_the_median_of_its_turns() {
        let case = row(Etcd, Renew, 1, 1.0).case;
        let row = Row::new(case, &[turn(300, 200.0), turn(100, 100.0), turn(200, 900.0)]);
        assert_eq!((row.ops_per_s, row.servers_us(), row.rate_range), (200.0, 200.0, (100.0, 300.0)));
    }

    #[test]
    fn the_rust_client_comes_first_and_a_peer_shares_only_among_several_clients() {
        let labels = |clients| {
            let cases = Case::all(&[Acquire], &[Holdfast, Etcd, Zookeeper], clients);
            cases.into_iter().map(Case::label).collect::<Vec<_>>()
        };
        let all = [
            "Holdfast: connect to a free key, Rust client",
            "Holdfast: connect to a free key, raw",
            "etcd 3.4: lock, one connection",
            "etcd 3.4: lock",
            "ZooKeeper: ephemeral node, one session",
            "ZooKeeper: ephemeral node",
        ];
        assert_eq!(labels(64), all);
        assert_eq!(labels(1), [all[0], all[1], all[3], all[5]]);
    }

    #[test]
    fn each_ratio_is_to_the_variant_of_etcd_that_is_best_at_it() {
        let rows = [
            shared(row(Holdfast, LookupTemplate, 1_200, 120.0)),
            row(Etcd, Acquire, 800, 10.0),
            row(Etcd, Lookup, 600, 150.0),
            shared(row(Etcd, Lookup, 450, 100.0)),
        ];
        let [comparison] = &comparisons(&rows)[..] else { panic!("not one comparison") };
        assert_eq!((comparison.rate, comparison.cpu), (2.0, 1.2));
        assert_eq!(comparison.verdicts(), ["rate ≥ 2: met", "CPU < 1: MISSED"]);
    }

    #[test]
    fn the_bar_for_locks_is_the_rust_client_against_the_best_mode_of_zookeeper() {
        for (ops, verdict) in [(200, "rate ≥ 2: met"), (199, "rate ≥ 2: MISSED")] {
            let rows = [
                shared(row(Holdfast, Lock, ops, 1.0)),
                row(Holdfast, Lock, ops, 1.0),
                row(Etcd, Acquire, 50, 1.0),
                row(Zookeeper, Acquire, 60, 1.0),
                shared(row(Zookeeper, Acquire, 100, 1.0)),
            ];
            let verdicts: Vec<_> = comparisons(&rows).iter().map(Comparison::verdicts).collect();
            assert_eq!(verdicts, [vec![], vec![verdict], vec![], vec![]]);
        }
    }
}
