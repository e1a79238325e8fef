//! The cgroups of a process backend. They enforce its limits, and always keep it from starving the drone and
//! the guards of CPU time and PIDs. Guard and init stay outside, so no limit delays or kills them.

use crate::command_cgroup;
use crate::hierarchy::{Controller, Hierarchies, Hierarchy, write};
use crate::precedence;
use crate::processes::if_there;
use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// One percent of a cgroup's default CPU period (100 ms), in microseconds.
const CPU_PERCENT_US: u64 = 1_000;
/// The percentage of the drone's limit on processes and threads that all backends together may use.
const TASKS_PERCENT: u64 = 75;
/// The default limit on an isolated backend's processes and threads.
pub const ISOLATED_PROCESSES_DEFAULT: u64 = 4_096;
/// The error when a memory limit cannot be enforced, because the kernel does not account for swap.
pub const SWAP_NOT_COUNTED: &str =
    "the machine has swap, which its kernel does not count; turn swap off, or boot with swapaccount=1";
/// An empty cgroup older than this counts as left over from a crash.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);
const CONTROLLERS: [Controller; 3] = [Controller::Memory, Controller::Pids, Controller::Cpu];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceLimits {
    /// The name of the backend's cgroups, which is unique on this machine.
    pub group: String,
    /// Whether the backend's cgroup may be a sibling of the drone's, where the drone's limits do not apply.
    pub may_be_sibling: bool,
    /// The limit on memory and swap together.
    pub memory_bytes: Option<u64>,
    /// The CPU limit, in percent of one CPU.
    pub cpu_percent: Option<u64>,
    /// The limit on processes, in which each thread counts.
    pub processes: Option<u64>,
    /// The process limit if `processes` is unset. Best effort: without cgroups, the backend still starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processes_default: Option<u64>,
}

/// The open file through which a process enters one of the backend's cgroups.
struct Entrance {
    controller: Controller,
    /// True if the cgroup enforces a limit, so that the backend must not run without it.
    is_required: bool,
    file: io::Result<File>,
}

pub(crate) struct BackendGroups {
    entrances: Vec<Entrance>,
    tasks_max: Option<u64>,
}

impl BackendGroups {
    /// Moves this single-threaded process into the backend's cgroups. Fails only if it cannot enter one that
    /// enforces a requested limit. Async-signal-safe.
    pub(crate) fn enter(&self) -> io::Result<()> {
        precedence::raise_oom_score();
        for entrance in &self.entrances {
            match (entrance.file.as_ref().map(command_cgroup::enter), entrance.controller) {
                (Ok(Ok(())), _) => {}
                (Ok(Err(e)), _) if entrance.is_required => return Err(e),
                (_, Controller::Cpu) => precedence::yield_cpu(),
                (_, Controller::Pids) => self.tasks_max.into_iter().for_each(precedence::limit_tasks),
                (_, Controller::Memory | Controller::Freezer) => {}
            }
        }
        Ok(())
    }
}

impl ResourceLimits {
    fn of(&self, controller: Controller) -> Option<u64> {
        match controller {
            Controller::Memory => self.memory_bytes,
            Controller::Cpu => self.cpu_percent,
            Controller::Pids => self.processes,
            Controller::Freezer => None,
        }
    }

    fn has_limits(&self) -> bool {
        CONTROLLERS.into_iter().any(|controller| self.of(controller).is_some())
    }

    fn limit_or_default(&self, controller: Controller) -> Option<u64> {
        match controller {
            Controller::Pids => self.processes.or(self.processes_default),
            _ => self.of(controller),
        }
    }

    /// Returns true if the backend's cgroup is placed like that of a backend with limits: in v2, outside the
    /// drone's cgroup. With only the default process limit, that happens only if it is allowed and systemd
    /// has not delegated the drone's cgroup. A threaded cgroup is preferred: it is faster to enter, and stays
    /// in the drone's systemd unit.
    fn needs_limited_parent(&self, hierarchy: &Hierarchy) -> bool {
        self.has_limits()
            || (self.processes_default.is_some() && self.may_be_sibling && !hierarchy.is_delegated())
    }

    fn may_use(&self, is_v2: bool) -> bool {
        self.may_be_sibling || !(is_v2 && self.has_limits())
    }

    /// Creates the backend's cgroups. If `freezes` is set and none of them is v2, adds a v2 cgroup in which
    /// the backend's processes can be frozen. Fails only if a requested limit cannot be enforced.
    pub(crate) fn make_groups(&self, freezes: bool) -> io::Result<BackendGroups> {
        let hierarchies = Hierarchies::read();
        let mut groups = self.make_limit_groups(&hierarchies)?;
        let is_v2 =
            |it: &Entrance| it.file.is_ok() && hierarchies.find(it.controller).is_ok_and(|it| it.is_v2);
        if freezes && !groups.entrances.iter().any(is_v2) {
            let file =
                hierarchies.find(Controller::Freezer).and_then(|found| found.create(&self.group, false));
            groups.entrances.push(Entrance { controller: Controller::Freezer, is_required: false, file });
        }
        Ok(groups)
    }

    fn make_limit_groups(&self, hierarchies: &Hierarchies) -> io::Result<BackendGroups> {
        let mut groups = BackendGroups { entrances: Vec::new(), tasks_max: tasks_max(hierarchies) };
        for controller in CONTROLLERS {
            let is_required = self.of(controller).is_some();
            if controller == Controller::Memory && !is_required {
                continue;
            }
            match hierarchies.find(controller).and_then(|found| self.make_group(&found, groups.tasks_max)) {
                Err(e) if is_required => {
                    let name = match controller {
                        Controller::Memory => "memory_limit_bytes",
                        Controller::Cpu => "cpu_percent",
                        Controller::Pids | Controller::Freezer => "processes_max",
                    };
                    let problem = format!("resource_limits.{name} cannot be enforced on this drone: {e}");
                    return Err(io::Error::other(problem));
                }
                file => groups.entrances.push(Entrance { controller, is_required, file }),
            }
        }
        Ok(groups)
    }

    fn make_group(&self, hierarchy: &Hierarchy, tasks_max: Option<u64>) -> io::Result<File> {
        if !self.may_use(hierarchy.is_v2) {
            return Err(io::Error::other("with control groups of version 2 it needs --sibling-cgroups"));
        }
        let has_limits = self.needs_limited_parent(hierarchy);
        let entrance = hierarchy.create(&self.group, has_limits)?;
        let parent = hierarchy.parent(has_limits);
        if let (Controller::Pids, Some(tasks_max)) = (hierarchy.controller, tasks_max) {
            limit(hierarchy, &parent, tasks_max)?;
        }
        if let Some(value) = self.limit_or_default(hierarchy.controller) {
            limit(hierarchy, &parent.join(&self.group), value)?;
        }
        Ok(entrance)
    }

    /// Returns the settings of a CPU cgroup that keeps the command of `holdfast run` from starving the guard.
    /// Returns `None` unless the caller's v1 cgroup has no real-time budget: only then does that cgroup deny
    /// the guard the [real-time priority](precedence::outweigh_command) that normally protects it.
    pub(crate) fn for_command() -> Option<Self> {
        let hierarchy = Hierarchies::read().find(Controller::Cpu).ok()?;
        let budget = number(hierarchy.own_and_ancestors().next()?.join("cpu.rt_runtime_us"));
        (budget == Some(0)).then(|| {
            remove_abandoned(&hierarchy);
            Self {
                group: format!("holdfast-run-{}-{}", std::process::id(), crate::boot_ms()),
                ..Self::default()
            }
        })
    }

    /// Creates the CPU cgroup that [`Self::for_command`] named, and moves this process there. Ignores errors.
    pub(crate) fn enter_as_command(&self) {
        let entrance =
            Hierarchies::read().find(Controller::Cpu).and_then(|cpu| cpu.create(&self.group, false));
        let _ = entrance.and_then(|entrance| command_cgroup::enter(&entrance));
    }

    /// Returns true if the OOM killer has killed a process of the backend.
    pub(crate) fn ran_out_of_memory(&self) -> bool {
        let Ok(hierarchy) = Hierarchies::read().find(Controller::Memory) else { return false };
        let file = if hierarchy.is_v2 { "memory.events" } else { "memory.oom_control" };
        let events =
            fs::read_to_string(hierarchy.parent(true).join(&self.group).join(file)).unwrap_or_default();
        events.lines().filter_map(|line| line.strip_prefix("oom_kill ")).any(|count| count != "0")
    }
}

fn limit(hierarchy: &Hierarchy, dir: &Path, value: u64) -> io::Result<()> {
    let set = |file: &str, value: u64| write(&dir.join(file), &value.to_string());
    // The swap file is missing on a kernel without swap accounting.
    let set_swap = |file, value| match if_there(set(file, value))? {
        None if machine_has_swap() => Err(io::Error::other(SWAP_NOT_COUNTED)),
        _ => Ok(()),
    };
    match (hierarchy.controller, hierarchy.is_v2) {
        (Controller::Memory, false) => {
            set("memory.limit_in_bytes", value)?;
            set_swap("memory.memsw.limit_in_bytes", value)
        }
        (Controller::Memory, true) => {
            set("memory.max", value)?;
            set_swap("memory.swap.max", 0)
        }
        (Controller::Cpu, false) => set("cpu.cfs_quota_us", value.saturating_mul(CPU_PERCENT_US)),
        (Controller::Cpu, true) => set("cpu.max", value.saturating_mul(CPU_PERCENT_US)),
        (Controller::Pids, _) => set("pids.max", value),
        (Controller::Freezer, _) => Ok(()),
    }
}

/// Returns true if any swap area is in use. A kernel without swap has no `/proc/swaps`.
pub fn machine_has_swap() -> bool {
    fs::read_to_string("/proc/swaps").is_ok_and(|areas| areas.lines().count() > 1)
}

fn number(file: impl AsRef<Path>) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

pub fn own_memory_cgroups() -> Vec<PathBuf> {
    let memory = Hierarchies::read().find(Controller::Memory);
    memory.iter().flat_map(Hierarchy::own_and_ancestors).map(Path::to_owned).collect()
}

/// Returns the directory of a backend's memory cgroup `group`, assuming that the backend has a memory limit.
pub fn memory_cgroup_of(group: &str) -> Option<PathBuf> {
    Some(Hierarchies::read().find(Controller::Memory).ok()?.parent(true).join(group))
}

/// Returns the backends' share of the machine's limit on processes and threads.
pub fn machine_tasks_max() -> Option<u64> {
    ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"]
        .into_iter()
        .filter_map(number)
        .min()
        .map(share)
}

/// Like [`machine_tasks_max`], but also within the limits of the drone's cgroups and user.
fn tasks_max(hierarchies: &Hierarchies) -> Option<u64> {
    let pids = hierarchies.find(Controller::Pids);
    let of_groups =
        pids.iter().flat_map(Hierarchy::own_and_ancestors).filter_map(|dir| number(dir.join("pids.max")));
    let of_user =
        if geteuid().is_root() { None } else { getrlimit(Resource::RLIMIT_NPROC).ok().map(|(soft, _)| soft) };
    of_groups.chain(of_user).map(share).chain(machine_tasks_max()).min()
}

fn share(tasks: u64) -> u64 {
    tasks.saturating_mul(TASKS_PERCENT) / 100
}

/// Lifts the CPU limit of a backend that is being killed, since exiting needs CPU time. Best effort.
pub fn lift_cpu_limit(group: &str) {
    let Ok(hierarchy) = Hierarchies::read().find(Controller::Cpu) else { return };
    let (file, unlimited) = if hierarchy.is_v2 { ("cpu.max", "max") } else { ("cpu.cfs_quota_us", "-1") };
    for dir in hierarchy.group_dirs(group) {
        let _ = write(&dir.join(file), unlimited);
    }
}

fn all_hierarchies() -> impl Iterator<Item = Hierarchy> {
    let hierarchies = Hierarchies::read();
    CONTROLLERS
        .into_iter()
        .chain([Controller::Freezer])
        .flat_map(move |controller| hierarchies.find(controller))
}

/// Removes an ended backend's cgroups, and their parents if it was the last. Ignores failures.
pub fn remove_groups(group: &str) {
    for hierarchy in all_hierarchies() {
        hierarchy.group_dirs(group).for_each(|dir| command_cgroup::remove_subtree(&dir));
        for dir in hierarchy.parents() {
            let _ = fs::remove_dir(dir);
        }
    }
}

fn remove_abandoned(hierarchy: &Hierarchy) {
    for parent in hierarchy.parents() {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            let age = entry.metadata().and_then(|it| it.modified()).ok().and_then(|at| at.elapsed().ok());
            let mut lists = ["cgroup.threads", "tasks"]
                .into_iter()
                .filter_map(|file| fs::read(entry.path().join(file)).ok());
            if age.is_some_and(|age| age > ABANDONED_AFTER)
                && lists.next().is_some_and(|list| list.is_empty())
            {
                command_cgroup::remove_subtree(&entry.path());
            }
        }
    }
}

/// Removes cgroups left by crashes when a drone starts. Then tests cgroup support by creating the cgroups of
/// `probe`, a dummy backend without limits. Returns an error message for each controller that failed.
pub fn prepare_groups(probe: &ResourceLimits) -> Vec<String> {
    all_hierarchies().for_each(|hierarchy| remove_abandoned(&hierarchy));
    let groups = probe.make_limit_groups(&Hierarchies::read());
    remove_groups(&probe.group);
    let entrances = groups.into_iter().flat_map(|groups| groups.entrances);
    entrances.filter_map(|it| it.file.err().map(|e| format!("{}: {e}", it.controller.name()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_bounds_only_processes_and_yields_to_a_named_limit() {
        let bounded = ResourceLimits { processes_default: Some(10), ..ResourceLimits::default() };
        assert_eq!(CONTROLLERS.map(|it| bounded.limit_or_default(it)), [None, Some(10), None]);
        assert!(!bounded.has_limits());
        let raised = ResourceLimits { processes: Some(20), ..bounded };
        assert_eq!(raised.limit_or_default(Controller::Pids), Some(20));
    }

    #[test]
    fn no_backend_leaves_the_drones_group_unless_the_operator_allows_it() {
        for may_be_sibling in [false, true] {
            let unlimited = ResourceLimits { may_be_sibling, ..ResourceLimits::default() };
            let limited = ResourceLimits { processes: Some(1), ..unlimited.clone() };
            assert!(unlimited.may_use(false) && unlimited.may_use(true) && limited.may_use(false));
            assert_eq!(limited.may_use(true), may_be_sibling);
        }
    }
}
