//! CPU and disk writes of processes, from `/proc`.

use crate::disk::{self, Disk};
use crate::load::float;
use crate::problem::{During, Result};
use nix::unistd::{SysconfVar, sysconf};
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

/// What some processes have used since their start.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Usage {
    /// User and system time in seconds, that of their ended children included.
    pub cpu_s: f64,
    /// `write_bytes` of `/proc/PID/io`, used only where [`disk`] finds no block device.
    written_bytes: u64,
}

/// The processes of a system and the disk that they write to.
#[derive(Debug, Clone)]
pub struct Servers {
    /// Their descendants count too.
    pub pids: Vec<u32>,
    dir: PathBuf,
    disk: Option<Disk>,
}

impl Servers {
    /// Takes servers that have their data below `dir`.
    pub fn new(pids: Vec<u32>, dir: &Path) -> Self {
        Self { pids, dir: dir.to_owned(), disk: Disk::below(dir).ok() }
    }

    /// Returns the CPU time used so far, in seconds.
    pub fn cpu_s(&self) -> Result<f64> {
        Ok(of(&self.pids)?.cpu_s)
    }

    /// Returns the bytes written to the disk so far, by any process. Without a block device it counts these processes only.
    pub fn written_bytes(&self) -> Result<u64> {
        match self.disk {
            Some(disk) => disk.written_bytes(),
            None => Ok(of(&self.pids)?.written_bytes),
        }
    }

    /// Returns the cache flushes of the disk so far, by any process, if they are counted.
    pub fn flushes(&self) -> Option<u64> {
        self.disk?.flushes()
    }

    /// Writes everything to the disk that was not written yet.
    pub fn sync(&self) -> Result<()> {
        disk::sync(&self.dir)
    }
}

/// Steal time: how long the cores of a virtual machine had work, and its host ran something else. No process is charged for it,
/// and every request waits for it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Steal {
    stolen_ticks: u64,
    all_ticks: u64,
}

impl Steal {
    /// Reads the counters of `/proc/stat`.
    pub fn read() -> Result<Self> {
        let text = std::fs::read_to_string("/proc/stat").during("/proc/stat")?;
        Self::parse(&text).during("the steal time in /proc/stat")
    }

    fn parse(text: &str) -> Option<Self> {
        // User, nice, system, idle, iowait, irq, softirq, steal. The fields after them repeat parts of the first two.
        let fields = text.lines().next()?.split_whitespace().skip(1).take(8);
        let ticks: Vec<u64> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
        Some(Self { stolen_ticks: *ticks.get(7)?, all_ticks: ticks.iter().sum() })
    }

    /// Returns the part of all cores' time that was stolen since `earlier`, in percent.
    pub fn percent_since(self, earlier: Self) -> f64 {
        let stolen = self.stolen_ticks.saturating_sub(earlier.stolen_ticks);
        100.0 * float(stolen) / float(self.all_ticks.saturating_sub(earlier.all_ticks).max(1))
    }
}

/// One line of `/proc/PID/stat`.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Stat {
    parent: u32,
    own_ticks: u64,
    /// Those of its ended children included.
    ticks: u64,
}

/// The command's name may hold blanks and parentheses, so the fields are counted from the last parenthesis.
fn parse_stat(text: &str) -> Option<Stat> {
    let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
    // Fields 3, 4, …: state, ppid, …; utime, stime, cutime, cstime are fields 14 to 17.
    let tick = |at: usize| fields.get(at)?.parse::<u64>().ok();
    let own_ticks = tick(11)? + tick(12)?;
    Some(Stat { parent: fields.get(1)?.parse().ok()?, own_ticks, ticks: own_ticks + tick(13)? + tick(14)? })
}

fn seconds(ticks: u64) -> Result<f64> {
    let per_second = sysconf(SysconfVar::CLK_TCK).ok().flatten().during("the length of a clock tick")?;
    Ok(float(ticks) / float(per_second.unsigned_abs()))
}

fn written(pid: u32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    text.lines().find_map(|line| line.strip_prefix("write_bytes: "))?.trim().parse().ok()
}

fn stats() -> HashMap<u32, Stat> {
    let Ok(entries) = std::fs::read_dir("/proc") else { return HashMap::new() };
    entries
        .flatten()
        .filter_map(|entry| {
            let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
            Some((pid, parse_stat(&std::fs::read_to_string(entry.path().join("stat")).ok()?)?))
        })
        .collect()
}

/// Returns `roots` and all their descendants.
fn with_descendants(roots: &[u32], stats: &HashMap<u32, Stat>) -> HashSet<u32> {
    let mut found: HashSet<u32> = roots.iter().copied().filter(|pid| stats.contains_key(pid)).collect();
    loop {
        let more: Vec<u32> = stats
            .iter()
            .filter(|(pid, stat)| found.contains(&stat.parent) && !found.contains(pid))
            .map(|(pid, _)| *pid)
            .collect();
        if more.is_empty() {
            return found;
        }
        found.extend(more);
    }
}

/// Sums up `roots` and their descendants. It is an error if one of `roots` has ended or cannot be read.
fn of(roots: &[u32]) -> Result<Usage> {
    let stats = stats();
    let mut usage = Usage::default();
    for pid in with_descendants(roots, &stats) {
        let Some(stat) = stats.get(&pid) else { continue };
        usage.cpu_s += seconds(stat.ticks)?;
        usage.written_bytes += written(pid).unwrap_or(0);
    }
    for pid in roots {
        written(*pid).during(format!("/proc/{pid}/io cannot be read"))?;
    }
    Ok(usage)
}

/// Returns the user and system time of a process without its children, in seconds.
pub fn own_cpu_s(pid: u32) -> Result<f64> {
    let path = format!("/proc/{pid}/stat");
    let text = std::fs::read_to_string(&path).during(&path)?;
    seconds(parse_stat(&text).during(path)?.own_ticks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steal_is_a_part_of_all_time_with_that_of_guests_counted_once() {
        let earlier = Steal::parse("cpu  10 0 10 10 0 0 0 10 0 0\ncpu0 1").unwrap();
        let later = Steal::parse("cpu  60 0 20 25 0 0 0 35 50 0\ncpu0 1").unwrap();
        assert_eq!(later.percent_since(earlier), 25.0);
        assert_eq!(Steal::parse("cpu  1 2 3 4"), None);
    }

    #[test]
    fn a_stat_line_is_read_whatever_the_name() {
        let line = "42 (a) b (c)) S 7 42 42 0 -1 4194304 100 0 0 0 11 12 13 14 20 0 1 0 5 6 7";
        assert_eq!(parse_stat(line), Some(Stat { parent: 7, own_ticks: 23, ticks: 50 }));
        assert_eq!(parse_stat("42 (a) S 7"), None);
    }

    #[test]
    fn descendants_of_descendants_count_and_others_do_not() {
        let stats = [(1, 0), (2, 1), (3, 2), (4, 9), (9, 0)]
            .map(|(pid, parent)| (pid, Stat { parent, own_ticks: 1, ticks: 1 }))
            .into_iter()
            .collect();
        assert_eq!(with_descendants(&[1, 77], &stats), HashSet::from([1, 2, 3]));
    }

    #[test]
    fn this_process_is_seen_and_one_that_is_not_there_is_an_error() {
        let own = std::process::id();
        let before = of(&[own]).unwrap();
        assert!(before.cpu_s >= 0.0);
        assert!(of(&[u32::MAX]).is_err());
    }
}
