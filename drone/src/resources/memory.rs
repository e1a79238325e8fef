//! Measures the memory available to backends, and detects a shortage.

use std::fs;
use std::path::{Path, PathBuf};

/// Memory is short once less than this percentage is available, and until twice as much is available again.
const AVAILABLE_PERCENT_MIN: u64 = 3;
/// Memory pressure stalls count as a shortage only while less than this percentage of memory is available.
/// With more available, the cause may be a single backend at its own memory limit.
const STALLS_COUNT_BELOW_PERCENT: u64 = 20;
/// Memory pressure is high if all tasks were stalled on memory for more than this percentage of the last
/// minute. Once memory counts as short, half of this percentage is enough (hysteresis).
const STALLED_PERCENT_MAX: f64 = 40.0;

/// The memory that backends share: the machine's, within the limits of some cgroups.
#[derive(Debug)]
pub struct MemoryPool {
    /// The directories of the memory cgroups that contain all backends.
    pub cgroups: Vec<PathBuf>,
}

impl MemoryPool {
    pub fn bytes(&self) -> Option<u64> {
        self.cgroups.iter().filter_map(|dir| cgroup_limit(dir)).chain(machine_bytes()).min()
    }

    /// Returns true if memory is running out. Unreadable figures count as plenty.
    pub fn is_short(&self, was_short: bool) -> bool {
        let machine = read("/proc/meminfo");
        let of_machine = figure(&machine, "MemAvailable:").zip(figure(&machine, "MemTotal:"));
        let all = self.cgroups.iter().filter_map(|dir| cgroup_available(dir)).chain(of_machine);
        let percent = all.filter_map(|(available, total)| available.checked_div(total / 100)).min();
        is_short(percent.unwrap_or(100), stalled_percent(&read("/proc/pressure/memory")), was_short)
    }
}

fn is_short(available_percent: u64, stalled_percent: Option<f64>, was_short: bool) -> bool {
    let margin: u8 = if was_short { 2 } else { 1 };
    let stalls = stalled_percent.is_some_and(|percent| percent * f64::from(margin) > STALLED_PERCENT_MAX);
    available_percent
        < u64::from(margin) * if stalls { STALLS_COUNT_BELOW_PERCENT } else { AVAILABLE_PERCENT_MIN }
}

pub fn machine_bytes() -> Option<u64> {
    figure(&read("/proc/meminfo"), "MemTotal:")?.checked_mul(1024)
}

/// Returns a v1 or v2 cgroup's memory limit in bytes. An unlimited v1 cgroup reports a huge number.
pub fn cgroup_limit(dir: &Path) -> Option<u64> {
    number(dir, ["memory.max", "memory.limit_in_bytes"])
}

/// Returns a cgroup's available memory, counting its page cache as free, and its limit, in bytes.
fn cgroup_available(dir: &Path) -> Option<(u64, u64)> {
    let (limit, used) = (cgroup_limit(dir)?, number(dir, ["memory.current", "memory.usage_in_bytes"])?);
    let stat = read(dir.join("memory.stat"));
    // cgroup v1 includes child cgroups only in the `total_` figures.
    let total = |name: &str| figure(&stat, &format!("total_{name}")).or_else(|| figure(&stat, name));
    let cache = total("active_file")?.saturating_add(total("inactive_file")?);
    Some((limit.saturating_sub(used.saturating_sub(cache)), limit))
}

fn stalled_percent(pressure: &str) -> Option<f64> {
    let line = pressure.lines().find(|line| line.starts_with("full "))?;
    line.split(' ').find_map(|field| field.strip_prefix("avg60="))?.parse().ok()
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn number(dir: &Path, files: [&str; 2]) -> Option<u64> {
    files.into_iter().find_map(|file| read(dir.join(file)).trim().parse().ok())
}

/// Parses the number on the line of `text` that begins with `name`.
fn figure(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    rest.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_short_when_little_is_available_and_until_clearly_more_is() {
        for (available, stalled, expected) in [
            (2, None, [true, true]),
            (5, Some(0.0), [false, true]),
            (6, None, [false, false]),
            (15, Some(50.0), [true, true]),
            (15, Some(30.0), [false, true]),
            (60, Some(99.0), [false, false]),
        ] {
            assert_eq!([false, true].map(|was| is_short(available, stalled, was)), expected, "{available}");
        }
        let pressure = "some avg10=9.00 avg60=8.00 avg300=7.00 total=1\nfull avg10=3.00 avg60=2.50 avg300=1.00 total=1\n";
        assert_eq!([pressure, ""].map(stalled_percent), [Some(2.5), None]);
    }

    #[test]
    fn a_cgroup_of_either_version_limits_the_pool_and_its_page_cache_is_available() {
        for (limit, usage, stat) in [
            ("memory.max", "memory.current", "inactive_file 50\nactive_file 30\n"),
            (
                "memory.limit_in_bytes",
                "memory.usage_in_bytes",
                "inactive_file 1\nactive_file 1\ntotal_inactive_file 50\ntotal_active_file 30\n",
            ),
        ] {
            let dir = tempfile::tempdir().unwrap();
            for (file, text) in [(limit, "10000\n"), (usage, "9990\n"), ("memory.stat", stat)] {
                fs::write(dir.path().join(file), text).unwrap();
            }
            assert_eq!(cgroup_available(dir.path()), Some((90, 10_000)));
            let pool = MemoryPool { cgroups: vec![dir.path().to_owned()] };
            assert_eq!((pool.bytes(), pool.is_short(false)), (Some(10_000), true));
            fs::write(dir.path().join(limit), "max\n").unwrap();
            assert_eq!(pool.bytes(), machine_bytes());
        }
    }
}
