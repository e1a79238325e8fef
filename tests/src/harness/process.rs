//! One child process: started so that it can't outlive the test, with its log kept.

use super::machine::{Machine, PowerCut};
use super::namespace::Namespace;
use super::wait::{LONG, wait_until};
use holdfast_test_support::target_dir;
use holdfast_test_support::wait_until_stopped;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid, User};
use std::fs::OpenOptions;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

/// How much of a log is shown, in lines.
const LOG_TAIL_LINES: usize = 60;

/// `target/tmp`, as Cargo's `CARGO_TARGET_TMPDIR`.
pub fn target_tmp() -> PathBuf {
    let tmp = target_dir().with_file_name("tmp");
    std::fs::create_dir_all(&tmp).expect("target/tmp");
    tmp
}

/// A binary of the workspace. Cargo builds those of other crates only when asked to. `HOLDFAST_TEST_PROGRAMS` names the
/// directory of another build.
pub fn binary(name: &str) -> PathBuf {
    let path = std::env::var_os("HOLDFAST_TEST_PROGRAMS").map_or_else(target_dir, PathBuf::from).join(name);
    assert!(
        path.is_file(),
        "{} is missing. Tests on real processes need the binaries: run `cargo build` first, or `make test FILTER=NAME`",
        path.display()
    );
    path
}

/// The library that gives a process another wall clock, if this machine has it.
pub fn libfaketime() -> Option<PathBuf> {
    ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/usr/lib64", "/usr/lib", "/usr/local/lib"]
        .iter()
        .map(|dir| Path::new(dir).join("faketime/libfaketime.so.1"))
        .find(|path| path.is_file())
}

/// A command that ends with the thread that starts it, without the settings of the person who runs the tests, in a network
/// namespace if one is given.
pub fn command(program: &Path, namespace: Option<&Namespace>) -> Command {
    let mut command = Command::new(program);
    let is_setting = |name: &str| name.starts_with("HOLDFAST_") || name.starts_with("AWS_");
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_setting(&name.to_string_lossy())) {
        command.env_remove(name);
    }
    // Logs are shown in plain text.
    command.env("NO_COLOR", "1").stdin(Stdio::null());
    let namespace = namespace.cloned();
    // SAFETY: these only make system calls, and nothing is allocated.
    unsafe {
        command.pre_exec(move || {
            namespace.as_ref().map_or(Ok(()), Namespace::enter_as_child)?;
            Ok(set_pdeathsig(Signal::SIGKILL)?)
        });
    }
    command
}

pub(super) fn flag(name: &str, value: impl ToString) -> (String, String) {
    (name.to_owned(), value.to_string())
}

/// The flags that tell one controller from another. It serves `url`, and its peers at `peer`.
pub fn controller_flags(data_dir: &Path, url: &str, peer: &str) -> Vec<(String, String)> {
    let (_, listen) = url.split_once("://").expect("a URL");
    let dir = data_dir.to_str().expect("a path in UTF-8");
    let flags =
        [("--data-dir", dir), ("--listen", listen), ("--peer-listen", peer), ("--advertise-url", url)];
    flags.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

type Job = Box<dyn FnOnce() + Send>;

/// Starts `command` from a thread that lives as long as this process: the death signal that a child asks for comes when
/// the *thread* that started it ends, and the threads of tests come and go.
fn spawn(mut command: Command) -> std::io::Result<Child> {
    static SPAWNER: OnceLock<mpsc::Sender<Job>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (jobs, todo) = mpsc::channel::<Job>();
        std::thread::spawn(move || todo.iter().for_each(|job| job()));
        jobs
    });
    let (done, result) = mpsc::channel();
    let job: Job = Box::new(move || {
        let _ = done.send(command.spawn());
    });
    spawner.send(job).expect("the thread that starts processes");
    result.recv().expect("the thread that starts processes")
}

/// A child process that can be killed, paused and started again.
#[derive(Debug)]
pub struct Process {
    /// What it is called in messages.
    pub label: String,
    program: PathBuf,
    /// Flags and their values, changed by [`Process::set_flag`] for the next start.
    pub(super) flags: Vec<(String, String)>,
    env: Vec<(String, String)>,
    pub(crate) namespace: Option<Namespace>,
    machine: Option<Arc<Machine>>,
    user: Option<User>,
    log: PathBuf,
    child: Option<Child>,
}

impl Process {
    fn new(label: String, program: PathBuf, flags: Vec<(String, String)>, log: PathBuf) -> Self {
        Self {
            label,
            program,
            flags,
            env: Vec::new(),
            namespace: None,
            machine: None,
            user: None,
            log,
            child: None,
        }
    }

    /// One of our programs, with its log in `dir`. It does not run yet.
    fn ours(program: &str, label: &str, dir: &Path, flags: Vec<(String, String)>) -> Self {
        Self::new(label.to_owned(), binary(program), flags, dir.join(format!("{label}.log")))
    }

    /// A controller with its data and log below `dir`.
    pub(crate) fn controller(label: &str, dir: &Path, url: &str, peer: &str) -> Self {
        Self::ours("holdfast-controller", label, dir, controller_flags(&dir.join(label), url, peer))
    }

    /// A drone with its data and log below `dir`. It leaves the network and the firewall alone, and runs
    /// backends as the test's user.
    pub(crate) fn drone(name: &str, dir: &Path, controllers: &[String], cluster: &str, ip: &str) -> Self {
        let mut flags = vec![
            flag("--name", name),
            flag("--controller", controllers.join(",")),
            flag("--cluster", cluster),
            flag("--data-dir", dir.join(name).display()),
            flag("--ip", ip),
            flag("--isolate-backends", false),
        ];
        // Without root, a drone of 0.7 refuses this flag.
        flags.extend(Uid::effective().is_root().then(|| flag("--backend-user", "root")));
        Self::ours("holdfast-drone", name, dir, flags)
    }

    /// A `holdfast-proxy` with its log in `dir`.
    pub(crate) fn proxy(label: &str, dir: &Path, urls: &[String], cluster: &str, listen: SocketAddr) -> Self {
        let flags =
            vec![flag("--controller", urls.join(",")), flag("--cluster", cluster), flag("--listen", listen)];
        Self::ours("holdfast-proxy", label, dir, flags)
    }

    /// A process in a network namespace, without flags.
    pub fn in_namespace(label: &str, program: PathBuf, namespace: Namespace, log: PathBuf) -> Self {
        let mut process = Self::new(label.to_owned(), program, Vec::new(), log);
        process.namespace = Some(namespace);
        process
    }

    /// A process like this one under another name, with flags to be changed. It does not run yet.
    pub(super) fn sibling(&self, label: String, log: PathBuf) -> Self {
        let mut process = Self::new(label, self.program.clone(), self.flags.clone(), log);
        (process.env, process.namespace) = (self.env.clone(), self.namespace.clone());
        process
    }

    /// What is started.
    pub(crate) fn program(&self) -> &Path {
        &self.program
    }

    /// The value of a flag.
    pub(super) fn flag(&self, flag: &str) -> Option<&str> {
        self.flags.iter().find(|(name, _)| name == flag).map(|(_, value)| value.as_str())
    }

    /// Leaves a flag out at the next start.
    pub fn unset_flag(&mut self, flag: &str) {
        self.flags.retain(|(name, _)| name != flag);
    }

    /// Sets a flag for the next start.
    pub fn set_flag(&mut self, flag: &str, value: &str) {
        self.flags.retain(|(name, _)| name != flag);
        self.flags.push((flag.to_owned(), value.to_owned()));
    }

    /// Runs another program from the next start on: another version of the same one.
    pub fn set_program(&mut self, program: &Path) {
        self.program = program.to_owned();
    }

    /// Runs it as another user from the next start on, which needs root.
    pub fn set_user(&mut self, user: &User) {
        self.user = Some(user.clone());
    }

    /// Runs it on a machine from the next start on, with its data on that machine's disk.
    pub fn set_machine(&mut self, machine: Arc<Machine>) {
        self.set_flag("--data-dir", &machine.data_dir().display().to_string());
        self.machine = Some(machine);
    }

    /// Runs a controller on a machine from the next start on, with only its `--files-dir` on that machine's
    /// disk.
    pub fn set_files_disk(&mut self, machine: Arc<Machine>) {
        self.set_flag("--files-dir", &machine.files_dir().display().to_string());
        self.machine = Some(machine);
    }

    /// Its machine, which it must have.
    pub fn machine(&self) -> &Machine {
        self.machine.as_ref().unwrap_or_else(|| panic!("{} has no machine", self.label))
    }

    /// Its data directory, as the test reaches it. On a machine the path is valid until the next power cut.
    pub fn data_dir(&self) -> PathBuf {
        self.reach("--data-dir")
    }

    /// The same for a controller's `--files-dir`.
    pub fn files_dir(&self) -> PathBuf {
        self.reach("--files-dir")
    }

    fn reach(&self, flag: &str) -> PathBuf {
        let dir = Path::new(self.flag(flag).unwrap_or_else(|| panic!("{} has no {flag}", self.label)));
        self.machine.as_ref().and_then(|machine| machine.reach(dir)).unwrap_or_else(|| dir.to_owned())
    }

    /// Sets an environment variable for the next start.
    pub fn set_env(&mut self, name: &str, value: &str) {
        self.env.retain(|(n, _)| n != name);
        self.env.push((name.to_owned(), value.to_owned()));
    }

    /// Forgets all environment variables that were set, for the next start.
    pub fn clear_env(&mut self) {
        self.env.clear();
    }

    /// Moves its wall clock for the next start (`+3650d`, `-2y`), the monotonic clocks not.
    pub fn set_wall_clock(&mut self, library: &Path, offset: &str) {
        self.set_env("LD_PRELOAD", &library.display().to_string());
        self.set_env("FAKETIME", offset);
        self.set_env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        self.set_env("FAKETIME_DONT_RESET", "1");
    }

    /// Lets all its clocks run at another rate from the next start on (`1.05`), `CLOCK_BOOTTIME` and its guards' too.
    pub fn set_clock_rate(&mut self, library: &Path, rate: &str) {
        self.set_env("LD_PRELOAD", &library.display().to_string());
        self.set_env("FAKETIME", &format!("+0 x{rate}"));
        self.set_env("FAKETIME_DONT_RESET", "1");
    }

    /// Lets its wall clock, and that alone, follow what a file says (`+3600`, `-2y`) while it runs, from the next start on.
    pub fn set_wall_clock_file(&mut self, library: &Path, file: &Path) {
        self.set_env("LD_PRELOAD", &library.display().to_string());
        self.set_env("FAKETIME_TIMESTAMP_FILE", &file.display().to_string());
        self.set_env("FAKETIME_NO_CACHE", "1");
        self.set_env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        self.set_env("FAKETIME_DONT_RESET", "1");
    }

    /// Starts it, after booting its machine if that is off.
    pub fn start(&mut self) {
        assert!(self.child.is_none(), "{} runs already", self.label);
        let log = OpenOptions::new().create(true).append(true).open(&self.log).expect("a log file");
        let mut command = command(&self.program, self.namespace.as_ref());
        command
            .args(self.flags.iter().flat_map(|(flag, value)| [flag, value]))
            .envs(self.env.iter().map(|(name, value)| (name, value)))
            .stdout(log.try_clone().expect("a log file"))
            .stderr(log)
            .process_group(0);
        if let Some(user) = &self.user {
            command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
        }
        if let Some(mounts) = self.machine.as_ref().map(|machine| machine.power_on()) {
            // SAFETY: this only makes a system call, and nothing is allocated.
            unsafe { command.pre_exec(move || Ok(setns(&*mounts, CloneFlags::CLONE_NEWNS)?)) };
        }
        let child =
            spawn(command).unwrap_or_else(|e| panic!("{} can't be started: {e}", self.program.display()));
        self.child = Some(child);
    }

    /// Its process number, while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Sends a signal. After SIGSTOP, waits until the process has stopped.
    pub fn signal(&self, signal: Signal) {
        let pid = self.pid().unwrap_or_else(|| panic!("{} does not run", self.label));
        let pid = Pid::from_raw(i32::try_from(pid).expect("a process number"));
        kill(pid, signal).unwrap_or_else(|e| panic!("{signal} to {}: {e}", self.label));
        if signal == Signal::SIGSTOP {
            wait_until_stopped(pid.as_raw().cast_unsigned());
        }
    }

    /// `kill -9`, and waits until it is gone. Nothing if it does not run.
    pub fn kill9(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Both fail only if it was waited for already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Cuts the power of its machine, which it must have. That also kills a drone's guards and backends.
    pub fn power_off(&mut self, cut: PowerCut) {
        self.machine().power_off(cut);
        self.kill9();
    }

    /// Whether it ended by itself, and how.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.as_mut().and_then(|child| child.try_wait().expect("waiting for a child"))
    }

    /// Waits for its end.
    pub async fn wait(&mut self, timeout: Duration) -> ExitStatus {
        let what = format!("{} ends", self.label);
        let status = wait_until(&what, timeout, async || self.ended().ok_or("it runs")).await;
        self.child = None;
        status
    }

    /// Sends SIGTERM and waits for its exit, which must be successful.
    pub async fn terminate(&mut self) {
        self.signal(Signal::SIGTERM);
        assert!(self.wait(LONG).await.success(), "{}", self.log());
    }

    /// Everything it has written.
    pub fn log(&self) -> String {
        std::fs::read(&self.log)
            .map_or_else(|e| e.to_string(), |log| String::from_utf8_lossy(&log).into_owned())
    }

    /// Waits until it has written something after that many bytes of its log.
    pub async fn wait_log(&self, from: usize, text: &str, timeout: Duration) {
        wait_until(&format!("{} writes {text:?}", self.label), timeout, async || {
            let log = self.log();
            if log.get(from..).is_some_and(|new| new.contains(text)) { Ok(()) } else { Err(self.log_tail()) }
        })
        .await;
    }

    /// The last lines of its log, each after its label.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let skip = log.lines().count().saturating_sub(LOG_TAIL_LINES);
        log.lines().skip(skip).map(|line| format!("  {}: {line}\n", self.label)).collect()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill9();
    }
}

/// Kills everything whose standard output or error is a file below `dir`: guards and backends of killed drones.
pub fn kill_writers_below(dir: &Path) {
    let Ok(processes) = std::fs::read_dir("/proc") else { return };
    let own = std::process::id();
    for entry in processes.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        let below = |fd: &str| {
            std::fs::read_link(entry.path().join("fd").join(fd)).is_ok_and(|target| target.starts_with(dir))
        };
        if pid != own && (below("1") || below("2")) {
            // It may be gone by now.
            let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
        }
    }
}
