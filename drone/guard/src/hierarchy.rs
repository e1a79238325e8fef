//! Places the cgroups of process backends. All backends share one parent, so that together they have no more
//! CPU weight than one thread of the drone or of a guard.
//!
//! - In cgroup v1, the parent is below the drone's cgroup, in the hierarchy of each controller.
//! - In v2 without limits, it is a threaded cgroup in [`CONTROL`], below the drone's cgroup. The drone's
//!   cgroup has processes, so only threaded controllers can be used below it.
//! - In v2 with limits, it is beside the drone's cgroup, since `memory` is not a threaded controller.
//! - A backend with files needs a v2 cgroup, to be frozen for its saves. If it has no other, it gets one in
//!   [`FREEZER_PARENT`], below the drone's cgroup.
//!
//! The drone never moves into a child cgroup, or a service manager could not restart it while backends run.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

/// The parent cgroup of all backends. While a cgroup controller such as `cpu` is enabled in it, systemd
/// cannot disable that controller in its ancestors.
const SHARED_PARENT: &str = "holdfast-backends";
/// The cgroup in which systemd runs a delegated unit's `ExecReload=`. Beside threaded cgroups it must be
/// threaded too, but restarting the unit removes it if it is empty. So the backends' threaded cgroups go
/// inside it, which keeps it alive and threaded while they run, whichever drone version starts next.
const CONTROL: &str = ".control";
const FREEZER_PARENT: &str = "holdfast-freezer";
/// How often to try creating a cgroup, since an exiting guard may remove the empty parent meanwhile.
const CREATE_ATTEMPTS_MAX: u32 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Controller {
    Memory,
    Cpu,
    Pids,
    /// The freezer of cgroup v2, which every cgroup has.
    Freezer,
}

impl Controller {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Cpu => "cpu",
            Self::Pids => "pids",
            Self::Freezer => "freezer",
        }
    }
}

/// The contents of `/proc/self/cgroup` and `/proc/self/mountinfo`.
pub(crate) struct Hierarchies {
    groups: String,
    mounts: String,
}

impl Hierarchies {
    /// Reads this process's cgroups and mounts from `/proc`, treating an unreadable file as empty.
    pub(crate) fn read() -> Self {
        let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        Self { groups: read("/proc/self/cgroup"), mounts: read("/proc/self/mountinfo") }
    }

    pub(crate) fn find(&self, controller: Controller) -> io::Result<Hierarchy> {
        self.parse(controller)
            .ok_or_else(|| io::Error::other(format!("no cgroups for {} are mounted", controller.name())))
    }

    fn parse(&self, controller: Controller) -> Option<Hierarchy> {
        let is_named = |list: &str| list.split(',').any(|name| name == controller.name());
        let groups = || self.groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let of_v1 =
            groups().find(|(controllers, _)| is_named(controllers) && controller != Controller::Freezer);
        let (_, own) = of_v1.or_else(|| groups().find(|(controllers, _)| controllers.is_empty()))?;
        self.mounts.lines().find_map(|line| {
            let (mount_fields, file_system) = line.split_once(" - ")?;
            let mut mount_fields = mount_fields.split(' ');
            let mut file_system = file_system.split(' ');
            let root = mount_fields.nth(3)?;
            let mount = Path::new(mount_fields.next()?);
            let own = Path::new(own).strip_prefix(root).ok()?;
            // A cgroup outside of this process's namespace is shown with `..`.
            if own.components().any(|part| part == Component::ParentDir) {
                return None;
            }
            let is_v2 = match (file_system.next()?, file_system.nth(1)?) {
                ("cgroup", options) if is_named(options) && controller != Controller::Freezer => false,
                ("cgroup2", _) if of_v1.is_none() => true,
                _ => return None,
            };
            Some(Hierarchy { controller, is_v2, mount: mount.to_owned(), own: mount.join(own) })
        })
    }
}

#[derive(Debug)]
pub(crate) struct Hierarchy {
    pub(crate) controller: Controller,
    pub(crate) is_v2: bool,
    mount: PathBuf,
    own: PathBuf,
}

impl Hierarchy {
    pub(crate) fn own_and_ancestors(&self) -> impl Iterator<Item = &Path> {
        self.own.ancestors().take_while(|dir| dir.starts_with(&self.mount))
    }

    /// Returns the parent cgroup for backends, which depends on whether they have limits.
    pub(crate) fn parent(&self, has_limits: bool) -> PathBuf {
        match (self.is_v2, has_limits) {
            _ if self.controller == Controller::Freezer => self.own.join(FREEZER_PARENT),
            (false, _) => self.own.join(SHARED_PARENT),
            (true, false) => self.own.join(CONTROL).join(SHARED_PARENT),
            (true, true) => self.own_and_ancestors().nth(1).unwrap_or(&self.own).join(SHARED_PARENT),
        }
    }

    /// Returns every parent cgroup that this drone's backends may have.
    pub(crate) fn parents(&self) -> Vec<PathBuf> {
        let mut parents = vec![self.parent(false), self.parent(true)];
        parents.dedup();
        parents
    }

    pub(crate) fn group_dirs(&self, group: &str) -> impl Iterator<Item = PathBuf> {
        self.parents().into_iter().map(move |parent| parent.join(group))
    }

    /// Creates a backend's cgroup in its [parent](Self::parent), and opens the file for entering it.
    pub(crate) fn create(&self, group: &str, has_limits: bool) -> io::Result<File> {
        let is_freezer = self.controller == Controller::Freezer;
        let is_threaded = self.is_v2 && !has_limits && !is_freezer;
        // Next to a threaded cgroup, only threaded ones can hold processes (except directly below the root).
        // So create one only in a cgroup that is delegated to the drone.
        if is_threaded && !self.is_delegated() {
            return Err(at(&self.own)(io::Error::other("it is not delegated (systemd: Delegate=cpu pids)")));
        }
        let parent = self.parent(has_limits);
        let dir = parent.join(group);
        if !(1..CREATE_ATTEMPTS_MAX).any(|_| fs::create_dir_all(&dir).is_ok()) {
            fs::create_dir_all(&dir).map_err(at(&dir))?;
        }
        // Prefer `cgroup.threads` or `tasks` to `cgroup.procs`: moving a whole process into a cgroup takes a
        // global lock and waits for an RCU grace period.
        let entrance = if is_freezer && self.own.join("cgroup.type").exists() {
            "cgroup.procs"
        } else if is_freezer {
            [&parent, &dir]
                .into_iter()
                .try_for_each(|below| write(&below.join("cgroup.type"), "threaded"))?;
            "cgroup.threads"
        } else if is_threaded {
            let control = self.own.join(CONTROL);
            for below in [&control, &parent, &dir] {
                write(&below.join("cgroup.type"), "threaded")?;
            }
            for above in [&self.own, &control, &parent] {
                self.enable_controller(above, is_threaded)?;
            }
            "cgroup.threads"
        } else if self.is_v2 {
            let above: Vec<&Path> =
                parent.ancestors().take_while(|dir| dir.starts_with(&self.mount)).collect();
            for above in above.into_iter().rev() {
                self.enable_controller(above, is_threaded)?;
            }
            "cgroup.procs"
        } else {
            "tasks"
        };
        open(&dir.join(entrance))
    }

    /// Enables the controller for the children of `dir`. Cgroup v2 requires that in every ancestor.
    fn enable_controller(&self, dir: &Path, is_threaded: bool) -> io::Result<()> {
        let file = dir.join("cgroup.subtree_control");
        let enabled = fs::read_to_string(&file).map_err(at(&file))?;
        if enabled.split_ascii_whitespace().any(|name| name == self.controller.name()) {
            return Ok(());
        }
        // Refuse if `dir` has processes. The kernel would still enable `cpu` and `pids`, but that makes all
        // non-threaded children unusable. Only the root cgroup, which has no `cgroup.type`, is exempt.
        if !is_threaded && dir.join("cgroup.type").exists() && !fs::read(dir.join("cgroup.procs"))?.is_empty()
        {
            let problem = "it has processes: start them, and the drone, in a group below it";
            return Err(at(dir)(io::Error::other(problem)));
        }
        write(&file, &format!("+{}", self.controller.name()))
    }

    /// Returns true if systemd has marked this process's cgroup as delegated.
    pub(crate) fn is_delegated(&self) -> bool {
        let Ok(path) = CString::new(self.own.as_os_str().as_bytes()) else { return false };
        [c"user.delegate", c"trusted.delegate"].into_iter().any(|name| {
            let mut value = 0u8;
            // SAFETY: both strings are valid, and `value` is writable for one byte.
            let length = unsafe { libc::getxattr(path.as_ptr(), name.as_ptr(), (&raw mut value).cast(), 1) };
            length == 1 && value == b'1'
        })
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |e| io::Error::new(e.kind(), format!("{}: {e}", path.display()))
}

fn open(file: &Path) -> io::Result<File> {
    File::options().write(true).open(file).map_err(at(file))
}

pub(crate) fn write(file: &Path, text: &str) -> io::Result<()> {
    open(file)?.write_all(text.as_bytes()).map_err(at(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backend_with_limits_in_version_2_leaves_the_drones_cgroup() {
        let v2 = "30 25 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw,nsdelegate";
        let hybrid = "30 25 0:26 / /cg/unified rw - cgroup2 cgroup2 rw\n\
                      31 25 0:27 / /cg/cpuset rw - cgroup cgroup rw,cpuset\n\
                      32 25 0:28 / /cg/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct";
        let container = "32 25 0:28 /docker/1 /cg/cpu rw - cgroup cgroup rw,cpu";
        for (groups, mounts, above) in [
            (
                "0::/system.slice/d.service",
                v2,
                Some(["/cg/system.slice/d.service/.control", "/cg/system.slice"]),
            ),
            ("0::/", v2, Some(["/cg/.control", "/cg"])),
            ("0::/../other", v2, None),
            ("3:cpuset:/x\n2:cpu,cpuacct:/drone\n0::/y", hybrid, Some(["/cg/cpu,cpuacct/drone"; 2])),
            ("2:cpu:/docker/1", container, Some(["/cg/cpu"; 2])),
            ("2:cpu:/\n0::/", v2, None),
            ("0::/", "", None),
        ] {
            let all = Hierarchies { groups: groups.to_owned(), mounts: mounts.to_owned() };
            let found = all.parse(Controller::Cpu).map(|it| [it.parent(false), it.parent(true)]);
            assert_eq!(
                found,
                above.map(|dirs| dirs.map(|dir| Path::new(dir).join(SHARED_PARENT))),
                "{groups}"
            );
        }
    }
}
