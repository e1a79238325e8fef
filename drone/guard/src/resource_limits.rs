//! The cgroups of a process backend. They enforce its limits, and with or without limits they keep it from taking the CPU time and
//! the process ids that the drone and the guards need. Guard and init stay outside, so no limit delays or kills them.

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

/// One percent of the period in which a new cgroup's CPU time is counted (100 ms), in microseconds.
const CPU_PERCENT_US: u64 = 1_000;
/// Backends together get this much of the processes and threads that the drone can have.
const TASKS_PERCENT: u64 = 75;
/// The processes and threads that an isolated backend can have, unless it names a limit.
pub const ISOLATED_PROCESSES_DEFAULT: u64 = 4_096;
/// Why a memory limit, which includes swap, cannot be enforced.
pub const SWAP_NOT_COUNTED: &str =
    "the machine has swap, which its kernel does not count; turn swap off, or boot with swapaccount=1";
/// An empty cgroup that is older than this is not waiting for its backend.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);
const CONTROLLERS: [Controller; 3] = [Controller::Memory, Controller::Pids, Controller::Cpu];

/// What a backend may use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceLimits {
    /// Name of its cgroups, which no other backend of this machine has.
    pub group: String,
    /// Whether the operator allows a cgroup beside the drone's, outside the drone's restrictions.
    pub may_be_sibling: bool,
    /// Memory and swap together.
    pub memory_bytes: Option<u64>,
    /// Of one CPU.
    pub cpu_percent: Option<u64>,
    /// Each thread counts.
    pub processes: Option<u64>,
    /// Applies if `processes` is absent. Unlike that limit, it does not fail the start without cgroups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processes_default: Option<u64>,
}

/// The way into a backend's cgroup of one controller.
struct Entrance {
    controller: Controller,
    /// The cgroup enforces a limit, so the backend must not run without it.
    is_required: bool,
    file: io::Result<File>,
}

/// The cgroups that were created for a backend.
pub(crate) struct BackendGroups {
    entrances: Vec<Entrance>,
    tasks_max: Option<u64>,
}

impl BackendGroups {
    /// Moves this process, which must have one thread, into its cgroups, and does without those that enforce no limit and are
    /// unavailable. Async-signal-safe.
    pub(crate) fn enter(&self) -> io::Result<()> {
        precedence::die_first_without_memory();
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

    /// Whether the backend belongs in the parent of those with limits. A threaded cgroup can enforce the
    /// default too, is faster to enter and stays in the drone's unit, but it needs delegation.
    fn needs_limited_parent(&self, hierarchy: &Hierarchy) -> bool {
        self.has_limits()
            || (self.processes_default.is_some() && self.may_be_sibling && !hierarchy.is_delegated())
    }

    fn may_use(&self, is_v2: bool) -> bool {
        self.may_be_sibling || !(is_v2 && self.has_limits())
    }

    /// Creates the cgroups. Fails only if a limit cannot be enforced. `freezes` asks for one of version 2.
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

    /// The cgroup for the command of `holdfast run`, if it needs one: where real-time CPU time is budgeted by cgroup and the caller's
    /// has none, the guard cannot [outweigh](precedence::outweigh_command) the command. Only version 1 has such budgets.
    pub(crate) fn for_command() -> Option<Self> {
        let hierarchy = Hierarchies::read().find(Controller::Cpu).ok()?;
        let budget = number(hierarchy.own_and_above().next()?.join("cpu.rt_runtime_us"));
        (budget == Some(0)).then(|| {
            remove_abandoned(&hierarchy);
            Self {
                group: format!("holdfast-run-{}-{}", std::process::id(), crate::boot_ms()),
                ..Self::default()
            }
        })
    }

    /// Moves this process into that cgroup, if it may.
    pub(crate) fn enter_as_command(&self) {
        let entrance =
            Hierarchies::read().find(Controller::Cpu).and_then(|cpu| cpu.create(&self.group, false));
        let _ = entrance.and_then(|entrance| command_cgroup::enter(&entrance));
    }

    /// Whether the kernel has killed a process of the backend for lack of memory.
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
    // A kernel that does not count swap has no such file.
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

/// Whether any swap area is in use. A kernel without swap has no such list.
pub fn machine_has_swap() -> bool {
    fs::read_to_string("/proc/swaps").is_ok_and(|areas| areas.lines().count() > 1)
}

fn number(file: impl AsRef<Path>) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// The directories of this process's memory cgroup and of all above it.
pub fn own_memory_cgroups() -> Vec<PathBuf> {
    let memory = Hierarchies::read().find(Controller::Memory);
    memory.iter().flat_map(Hierarchy::own_and_above).map(Path::to_owned).collect()
}

/// Where a backend's memory cgroup is, if it has a memory limit.
pub fn memory_cgroup_of(group: &str) -> Option<PathBuf> {
    Some(Hierarchies::read().find(Controller::Memory).ok()?.parent(true).join(group))
}

/// The backends' share of the processes and threads that the machine can have.
pub fn machine_tasks_max() -> Option<u64> {
    ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"]
        .into_iter()
        .filter_map(number)
        .min()
        .map(share)
}

/// The same, within the limits of the drone's cgroups and of its user.
fn tasks_max(hierarchies: &Hierarchies) -> Option<u64> {
    let pids = hierarchies.find(Controller::Pids);
    let of_groups =
        pids.iter().flat_map(Hierarchy::own_and_above).filter_map(|dir| number(dir.join("pids.max")));
    let of_user =
        if geteuid().is_root() { None } else { getrlimit(Resource::RLIMIT_NPROC).ok().map(|(soft, _)| soft) };
    of_groups.chain(of_user).map(share).chain(machine_tasks_max()).min()
}

fn share(tasks: u64) -> u64 {
    tasks.saturating_mul(TASKS_PERCENT) / 100
}

/// Lifts the CPU limit of a backend that is being killed, if it has one: a process needs CPU time to give back its memory and
/// to close its files. After a failure that only takes longer.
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

/// Removes the empty cgroups that crashes have left.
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

/// For a drone that starts: removes the cgroups that crashes have left, and tries to create those of `probe`,
/// a backend that names no limits. Returns why that failed, for each controller for which it did.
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
