//! The page that `bench compare` ends with: Markdown, and a plot beside it.

use crate::load::float;
use crate::plot::{self, Panel, Series};
use crate::problem::{During, Result};
use crate::report::{self, Operation, Row, System};
use std::path::Path;
use std::process::Command;

/// Stands for a fact that cannot be read, which must not fail a run.
const UNKNOWN: &str = "unknown";

const NOTES: &str = "Syncs are cache flushes of the block device, of all nodes together. The kernel merges concurrent ones.
A dash means that the device counts none. etcd and ZooKeeper renew in memory, and one request renews a whole session.
PostgreSQL is one node. `tests/bench/README.md` describes each operation.";

/// Returns the first line that a program prints, or "unknown".
pub fn first_line(program: impl AsRef<std::ffi::OsStr>, args: &[&str]) -> String {
    let stdout = Command::new(program).args(args).output().map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&stdout).lines().next().unwrap_or(UNKNOWN).to_owned()
}

fn proc_field(path: &str, name: &str) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let field = text.lines().find_map(|line| line.strip_prefix(name)?.split_once(':'));
    field.map_or(UNKNOWN, |(_, value)| value.trim()).to_owned()
}

/// Returns the load averages over 1, 5 and 15 minutes.
pub fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_else(|_| UNKNOWN.to_owned());
    text.split_whitespace().take(3).collect::<Vec<_>>().join(", ")
}

/// Describes the processor, the memory and the kernel.
pub fn machine() -> String {
    format!(
        "{} cores of {} for servers and load together, {} of memory, {}",
        std::thread::available_parallelism().map_or(0, usize::from),
        proc_field("/proc/cpuinfo", "model name"),
        proc_field("/proc/meminfo", "MemTotal"),
        first_line("uname", &["-srm"]),
    )
}

fn table(head: &str, lines: impl Iterator<Item = String>) -> String {
    let rule = vec!["---"; head.split('|').count()].join(" | ");
    let all = [head.to_owned(), rule].into_iter().chain(lines);
    all.map(|line| format!("| {line} |")).collect::<Vec<_>>().join("\n")
}

fn bars(rows: &[Row]) -> String {
    let lines = report::ratios(rows).into_iter().filter_map(|ratio| {
        let verdict = ratio.bar?.verdict(ratio.value);
        Some(format!("{} | {:.3} | {verdict}", ratio.what, ratio.value))
    });
    table("Holdfast's | ratio | bar", lines)
}

fn measurements(rows: &[Row]) -> String {
    let lines = rows.iter().map(|row| {
        format!(
            "{} | {} | {} | {:.0} | {:.2} | {:.2} | {:.4} | {:.0} | {}",
            row.operation,
            row.clients,
            row.system,
            row.ops_per_s,
            float(row.p50_us) / 1000.0,
            float(row.p99_us) / 1000.0,
            row.cpu_s_per_1000,
            row.bytes_per_op,
            row.syncs_per_op.map_or_else(|| "–".to_owned(), |syncs| format!("{syncs:.4}")),
        )
    });
    table("operation | clients | system | ops/s | p50 ms | p99 ms | CPU ms/op | bytes/op | syncs/op", lines)
}

fn ratios(rows: &[Row]) -> String {
    let lines = report::pairs(rows).into_iter().map(|(ours, theirs)| {
        let time = |our_us: u64, their_us: u64| {
            if ours.operation != Operation::RenewBatched {
                format!("{:.2}", float(our_us) / float(their_us.max(1)))
            } else {
                "–".to_owned()
            }
        };
        format!(
            "{} | {} | {} | {:.2} | {} | {}",
            ours.operation,
            ours.clients,
            theirs.system,
            ours.ops_per_s / theirs.ops_per_s,
            time(ours.p50_us, theirs.p50_us),
            time(ours.p99_us, theirs.p99_us),
        )
    });
    table("operation | clients | Holdfast divided by | ops/s | p50 | p99", lines)
}

fn panel(rows: &[Row], title: &'static str, operation: Operation, value: fn(&Row) -> f64) -> Panel {
    let mut series = Vec::new();
    for system in System::ALL {
        let own = rows.iter().filter(|row| row.system == system && row.operation == operation);
        let points: Vec<(f64, f64)> = own.map(|row| (float(row.clients as u64), value(row))).collect();
        if !points.is_empty() {
            series.push(Series { name: system.to_string(), points });
        }
    }
    Panel { title, series }
}

/// Writes the page to `path`, and its plot to the same name with `.svg`. `facts` describe the run, one line each.
pub fn write(path: &Path, facts: &[String], rows: &[Row]) -> Result<()> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).during(parent.display())?;
    }
    let panels = vec![
        panel(rows, "acquisitions per second", Operation::Acquire, |row| row.ops_per_s),
        panel(rows, "p99 of an acquisition, ms", Operation::Acquire, |row| float(row.p99_us) / 1000.0),
        panel(rows, "single renewals per second", Operation::Renew, |row| row.ops_per_s),
    ];
    let svg = path.with_extension("svg");
    let picture = plot::draw("Over the number of clients; both axes are logarithmic", panels);
    std::fs::write(&svg, picture).during(svg.display())?;
    let parts = [
        format!("# Benchmark results\n\n- {}", facts.join("\n- ")),
        format!("## Bars\n\n{}", bars(rows)),
        format!("![Rates and times]({})", svg.file_name().unwrap_or_default().to_string_lossy()),
        format!("## Measurements\n\n{}\n\n{NOTES}", measurements(rows)),
        format!("## Ratios\n\n{}\n", ratios(rows)),
    ];
    std::fs::write(path, parts.join("\n\n")).during(path.display())?;
    println!("written to {}", path.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_shows_missed_bars_ratios_and_syncs() {
        let row = |system: System, clients: usize, ops_per_s: f64| Row {
            system,
            operation: Operation::Acquire,
            clients,
            ops_per_s,
            p50_us: 10,
            p99_us: 20,
            cpu_s_per_1000: 0.1,
            bytes_per_op: 1.0,
            syncs_per_op: Some(0.5),
        };
        let rows = [
            row(System::Holdfast, 64, 500.0),
            row(System::Etcd35, 64, 100.0),
            row(System::Holdfast, 256, 600.0),
            Row { operation: Operation::Lock, ..row(System::Holdfast, 64, 800.0) },
            row(System::Zookeeper, 64, 1_000.0),
        ];
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/page.md");
        write(&path, &[machine()], &rows).unwrap();
        let page = std::fs::read_to_string(&path).unwrap();
        for part in ["0.800 | ≥ 1.00: MISSED", "1.200 | ≥ 1.00: met", "etcd35 | 5.00 | 1.00", "| 0.5000 |"]
        {
            assert!(page.contains(part), "{part} is not in {page}");
        }
        assert!(path.with_extension("svg").is_file());
    }
}
