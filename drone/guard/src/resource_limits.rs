//! Limits on what all processes of a backend use together. The kernel enforces them by control groups.
//!
//! | control groups | the backend's group | why |
//! | --- | --- | --- |
//! | version 1 | below the drone's, in the hierarchy of each controller | |
//! | version 2 | in [`SHARED_PARENT`], beside the drone's | a group with processes cannot limit groups below it |
//!
//! The drone does not move itself into a group below its own: a service manager could then not start the next drone while
//! backends run. Guard and init stay outside of the backend's groups, so no limit delays or kills them.

use crate::processes::if_there;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Component, Path, PathBuf};

/// Holds the groups of version 2. While it uses a controller, a service manager cannot switch that off above it.
const SHARED_PARENT: &str = "holdfast-backends";
/// One percent of the period in which a new group's CPU time is counted (100 ms), in microseconds.
const CPU_PERCENT_US: u64 = 1_000;

/// What a backend may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceLimits {
    /// Name of its groups, which no other backend of this machine has.
    pub group: String,
    /// Whether the operator allows a group beside the drone's, for which the restrictions of the drone's do not count.
    pub may_be_sibling: bool,
    /// Memory and swap together.
    pub memory_bytes: Option<u64>,
    /// Of one CPU.
    pub cpu_percent: Option<u64>,
    /// Each thread counts.
    pub processes: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Controller {
    Memory,
    Cpu,
    Pids,
}

impl Controller {
    fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Cpu => "cpu",
            Self::Pids => "pids",
        }
    }
}

/// Where the groups of one controller are made.
#[derive(Debug, PartialEq, Eq)]
enum Hierarchy {
    V1 { parent: PathBuf },
    V2 { mount: PathBuf, parent: PathBuf },
}

impl Hierarchy {
    fn find(controller: Controller) -> io::Result<Self> {
        let (groups, mounts) = (fs::read("/proc/self/cgroup")?, fs::read("/proc/self/mountinfo")?);
        Self::parse(controller, &String::from_utf8_lossy(&groups), &String::from_utf8_lossy(&mounts))
            .ok_or_else(|| {
                io::Error::other(format!("no control groups for {} are mounted", controller.name()))
            })
    }

    /// `groups` and `mounts` are the files `cgroup` and `mountinfo` of a process.
    fn parse(controller: Controller, groups: &str, mounts: &str) -> Option<Self> {
        let is_named = |list: &str| list.split(',').any(|name| name == controller.name());
        let groups = || groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let of_v1 = groups().find(|(controllers, _)| is_named(controllers));
        let (_, own) = of_v1.or_else(|| groups().find(|(controllers, _)| controllers.is_empty()))?;
        mounts.lines().find_map(|line| {
            let (place, file_system) = line.split_once(" - ")?;
            let (mut place, mut file_system) = (place.split(' '), file_system.split(' '));
            let (root, mount) = (place.nth(3)?, Path::new(place.next()?));
            let own = Path::new(own).strip_prefix(root).ok()?;
            // A group outside of this process's namespace is shown with `..`.
            if own.components().any(|part| part == Component::ParentDir) {
                return None;
            }
            match (file_system.next()?, file_system.nth(1)?) {
                ("cgroup", options) if is_named(options) => Some(Self::V1 { parent: mount.join(own) }),
                ("cgroup2", _) if of_v1.is_none() => {
                    let parent = mount.join(own.parent().unwrap_or(own)).join(SHARED_PARENT);
                    Some(Self::V2 { mount: mount.to_owned(), parent })
                }
                _ => None,
            }
        })
    }

    fn dir(&self, group: &str) -> PathBuf {
        let (Self::V1 { parent } | Self::V2 { parent, .. }) = self;
        parent.join(group)
    }

    /// Version 2 offers a controller to a group only if all groups above it pass the controller on.
    fn enable(&self, controller: Controller) -> io::Result<()> {
        let Self::V2 { mount, parent } = self else { return Ok(()) };
        let above: Vec<&Path> = parent.ancestors().take_while(|dir| dir.starts_with(mount)).collect();
        for dir in above.into_iter().rev() {
            let file = dir.join("cgroup.subtree_control");
            let enabled = fs::read_to_string(&file).map_err(at(&file))?;
            if enabled.split_ascii_whitespace().any(|name| name == controller.name()) {
                continue;
            }
            // For `cpu` and `pids` the kernel would agree, and make all groups below unusable for processes. Only the root of
            // the machine, which has no type, may have both.
            if dir.join("cgroup.type").exists() && !fs::read(dir.join("cgroup.procs"))?.is_empty() {
                let problem = "it has processes: start them, and the drone, in a group below it";
                return Err(at(dir)(io::Error::other(problem)));
            }
            write(&file, &format!("+{}", controller.name()))?;
        }
        Ok(())
    }

    fn limit(&self, dir: &Path, controller: Controller, value: u64) -> io::Result<()> {
        let set = |file: &str, value: u64| write(&dir.join(file), &value.to_string());
        // A kernel that does not count swap has no such file.
        let set_swap = |file, value| if_there(set(file, value)).map(drop);
        match (controller, self) {
            (Controller::Memory, Self::V1 { .. }) => {
                set("memory.limit_in_bytes", value)?;
                set_swap("memory.memsw.limit_in_bytes", value)
            }
            (Controller::Memory, Self::V2 { .. }) => {
                set("memory.max", value)?;
                set_swap("memory.swap.max", 0)
            }
            (Controller::Cpu, Self::V1 { .. }) => {
                set("cpu.cfs_quota_us", value.saturating_mul(CPU_PERCENT_US))
            }
            (Controller::Cpu, Self::V2 { .. }) => set("cpu.max", value.saturating_mul(CPU_PERCENT_US)),
            (Controller::Pids, _) => set("pids.max", value),
        }
    }
}

/// Adds the path to an error.
fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |e| io::Error::new(e.kind(), format!("{}: {e}", path.display()))
}

fn open(file: &Path) -> io::Result<File> {
    File::options().write(true).open(file).map_err(at(file))
}

fn write(file: &Path, text: &str) -> io::Result<()> {
    open(file)?.write_all(text.as_bytes()).map_err(at(file))
}

impl ResourceLimits {
    fn place(&self, hierarchy: &Hierarchy) -> io::Result<PathBuf> {
        if matches!(hierarchy, Hierarchy::V2 { .. }) && !self.may_be_sibling {
            return Err(io::Error::other("with control groups of version 2 it needs --sibling-cgroups"));
        }
        Ok(hierarchy.dir(&self.group))
    }

    /// Makes the groups. The backend enters each by one of these files and [`crate::control_group::enter`].
    pub(crate) fn make_groups(&self) -> io::Result<Vec<File>> {
        let make = |controller, value| {
            let hierarchy = Hierarchy::find(controller)?;
            let dir = self.place(&hierarchy)?;
            fs::create_dir_all(&dir).map_err(at(&dir))?;
            hierarchy.enable(controller)?;
            hierarchy.limit(&dir, controller, value)?;
            open(&dir.join("cgroup.procs"))
        };
        let wanted = [
            (Controller::Memory, self.memory_bytes),
            (Controller::Pids, self.processes),
            (Controller::Cpu, self.cpu_percent),
        ];
        let made = wanted.into_iter().filter_map(|(controller, value)| Some(make(controller, value?)));
        made.collect::<io::Result<_>>()
            .map_err(|e| io::Error::other(format!("resource_limits cannot be enforced on this drone: {e}")))
    }

    /// Whether the kernel has killed a process of the backend for lack of memory.
    pub(crate) fn ran_out_of_memory(&self) -> bool {
        let Ok(hierarchy) = Hierarchy::find(Controller::Memory) else { return false };
        let file = match hierarchy {
            Hierarchy::V1 { .. } => "memory.oom_control",
            Hierarchy::V2 { .. } => "memory.events",
        };
        let events = fs::read_to_string(hierarchy.dir(&self.group).join(file)).unwrap_or_default();
        events.lines().filter_map(|line| line.strip_prefix("oom_kill ")).any(|count| count != "0")
    }
}

/// Lifts the CPU limit of a backend that is being killed, if it has one: a process needs CPU time to give back its memory and
/// to close its files. After a failure that only takes longer.
pub fn lift_cpu_limit(group: &str) {
    let Ok(hierarchy) = Hierarchy::find(Controller::Cpu) else { return };
    let (file, unlimited) = match hierarchy {
        Hierarchy::V1 { .. } => ("cpu.cfs_quota_us", "-1"),
        Hierarchy::V2 { .. } => ("cpu.max", "max"),
    };
    let _ = write(&hierarchy.dir(group).join(file), unlimited);
}

/// Removes the groups of a backend that has ended, if it has any. An empty group costs little, so a failure is ignored.
pub fn remove_groups(group: &str) {
    let controllers = [Controller::Memory, Controller::Cpu, Controller::Pids];
    for hierarchy in controllers.into_iter().flat_map(Hierarchy::find) {
        let _ = fs::remove_dir(hierarchy.dir(group));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_backend_leaves_the_drones_group_unless_the_operator_allows_it() {
        let below = Hierarchy::V1 { parent: PathBuf::new() };
        let beside = Hierarchy::V2 { mount: PathBuf::new(), parent: PathBuf::new() };
        for may_be_sibling in [false, true] {
            let limits = ResourceLimits {
                group: "b".to_owned(),
                may_be_sibling,
                memory_bytes: None,
                cpu_percent: None,
                processes: Some(1),
            };
            assert_eq!((limits.place(&below).is_ok(), limits.place(&beside).is_ok()), (true, may_be_sibling));
        }
    }

    #[test]
    fn groups_are_below_the_drones_in_version_1_and_beside_it_in_2() {
        let v2 = "30 25 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw,nsdelegate";
        let hybrid = "30 25 0:26 / /cg/unified rw - cgroup2 cgroup2 rw\n\
                      31 25 0:27 / /cg/cpuset rw - cgroup cgroup rw,cpuset\n\
                      32 25 0:28 / /cg/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct";
        let container = "32 25 0:28 /docker/1 /cg/cpu rw - cgroup cgroup rw,cpu";
        for (groups, mounts, dir) in [
            ("0::/system.slice/drone.service", v2, Some("/cg/system.slice/holdfast-backends/b")),
            ("0::/", v2, Some("/cg/holdfast-backends/b")),
            ("0::/../other", v2, None),
            ("3:cpuset:/x\n2:cpu,cpuacct:/drone\n0::/y", hybrid, Some("/cg/cpu,cpuacct/drone/b")),
            ("2:cpu:/docker/1", container, Some("/cg/cpu/b")),
            ("2:cpu:/\n0::/", v2, None),
            ("0::/", "", None),
        ] {
            let found = Hierarchy::parse(Controller::Cpu, groups, mounts).map(|found| found.dir("b"));
            assert_eq!(found, dir.map(PathBuf::from), "{groups}");
        }
    }
}
