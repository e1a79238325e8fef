//! What holds the processes of a command together where the system allows less than root has.

use super::holdfast;
use holdfast_tests::checker::{guard_of, processes_of};
use holdfast_tests::harness::{Cluster, LONG, binary, lacks_root, wait_until};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output, Stdio};

/// A user without any rights.
pub(super) const UNPRIVILEGED: u32 = 65_534;

/// The values of `--containment` that this user can count on. Without root, the test is recorded as skipped.
pub(super) fn containments() -> Vec<&'static str> {
    let of_root = ["cgroup", "pid-namespace"].into_iter().filter(|_| !lacks_root());
    of_root.chain(["ptrace", "user-namespace"]).collect()
}

/// Makes a system call fail for a process and all that it starts, as container engines do.
fn forbid(call: libc::c_long) -> std::io::Result<()> {
    filter(call, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32)
}

/// Gives a system call this seccomp action, for a process and all that it starts.
pub(super) fn filter(call: libc::c_long, action: u32) -> std::io::Result<()> {
    let step = |code: u32, jump: (u8, u8), k: u32| libc::sock_filter {
        code: code as u16,
        jt: jump.0,
        jf: jump.1,
        k,
    };
    let mut filter = [
        // The number of the system call is the first field of what the filter sees.
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, (0, 0), 0),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, (0, 1), call as u32),
        step(libc::BPF_RET | libc::BPF_K, (0, 0), action),
        step(libc::BPF_RET | libc::BPF_K, (0, 0), libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: integers, and a filter that outlives the call.
    unsafe {
        Errno::result(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))?;
        Errno::result(libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program))?;
    }
    Ok(())
}

/// Hides the control groups from this process and all that it starts.
fn hide_control_groups() -> std::io::Result<()> {
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    Ok(mount(none, "/sys/fs/cgroup", Some("tmpfs"), MsFlags::empty(), none)?)
}

/// Runs a command under the key `k`, which starts a child that has left its session. Then kills the guard, and waits until
/// nothing of either is left.
async fn kill_the_guard(cluster: &Cluster, id: &str, mut run: Command) -> Output {
    run.env("SESSION_BACKEND_ID", id).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = run.args(["sh", "-c", "setsid sleep 300 & sleep 300"]).spawn().unwrap();
    wait_until("the command and its child run", LONG, async || {
        let processes = processes_of(id);
        let sleeps = processes.iter().filter(|pid| {
            std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(b"sleep"))
        });
        if sleeps.count() == 2 { guard_of(id).ok_or(processes) } else { Err(processes) }
    })
    .await;
    let guard = guard_of(id).unwrap();
    kill(Pid::from_raw(guard.cast_signed()), Signal::SIGKILL).unwrap();
    let output = tokio::task::spawn_blocking(|| child.wait_with_output()).await.unwrap().unwrap();
    let left = processes_of(id);
    // It is itself among them by its environment until it has ended.
    assert_eq!(left, [0u32; 0], "they outlive the key");
    cluster.wait_free("k").await;
    output
}

pub(super) fn run(cluster: &Cluster, flags: &[&str]) -> Command {
    let mut run = holdfast(cluster);
    run.args(["run", "--key", "k"]).args(flags).arg("--");
    run
}

#[tokio::test]
async fn an_ordinary_user_is_contained_and_sees_the_true_owners_of_files() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let user = if geteuid().is_root() { UNPRIVILEGED } else { geteuid().as_raw() };
    let as_user = |mut run: Command| {
        if geteuid().is_root() {
            run.uid(user).gid(user);
        }
        run
    };
    let script = "id -u; stat -c %u /";
    let output = as_user(run(&cluster, &[])).args(["sh", "-c", script]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{user}\n0\n"), "{output:?}");
    let output = kill_the_guard(&cluster, "user", as_user(run(&cluster, &[]))).await;
    assert_eq!(output.status.code(), Some(137), "{output:?}");
}

#[tokio::test]
async fn where_nothing_holds_its_processes_a_command_needs_unguarded() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let bare = |mut run: Command| {
        // SAFETY: system calls alone, in a process that has a single thread.
        unsafe {
            run.pre_exec(|| {
                if geteuid().is_root() {
                    hide_control_groups()?;
                }
                forbid(libc::SYS_unshare).and_then(|()| forbid(libc::SYS_ptrace))
            });
        }
        run
    };
    let refused = bare(run(&cluster, &[])).args(["sh", "-c", "echo started"]).output().unwrap();
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("no PID namespace") && said.contains("--unguarded"), "{said}");
    assert_eq!(String::from_utf8_lossy(&refused.stdout), "");
    assert!(cluster.key("k").await.is_none(), "the key is free again");
    // `holdfast run` lives, and ends what the guard has left.
    let output = kill_the_guard(&cluster, "bare", bare(run(&cluster, &["--unguarded"]))).await;
    assert_eq!(output.status.code(), Some(137), "{output:?}");
}

#[tokio::test]
async fn a_process_that_proc_hides_is_killed_before_the_key_is_released() {
    if lacks_root() {
        return;
    }
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    // A process whose program it may not read is hidden even from its own user.
    let dir = tempfile::tempdir().unwrap();
    let sleep = dir.path().join("sleep");
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    assert!(
        Command::new("install").args(["-m", "711", "/bin/sleep"]).arg(&sleep).status().unwrap().success()
    );
    let mut run = run(&cluster, &["--unguarded"]);
    // SAFETY: system calls alone, in a process that has a single thread.
    unsafe {
        run.pre_exec(|| {
            hide_control_groups()?;
            mount(Some("proc"), "/proc", Some("proc"), MsFlags::empty(), Some("hidepid=2"))?;
            Errno::result(libc::setgroups(0, std::ptr::null()))?;
            Errno::result(libc::setgid(UNPRIVILEGED))?;
            Errno::result(libc::setuid(UNPRIVILEGED))?;
            forbid(libc::SYS_unshare).and_then(|()| forbid(libc::SYS_ptrace))
        });
    }
    let script =
        "setsid \"$0\" 60 >&- 2>&- & while [ -e /proc/$!/stat ]; do sleep 0.01; done; echo $!; kill -9 $PPID";
    let output = run.args(["sh", "-c", script]).arg(&sleep).output().unwrap();
    let hidden = Pid::from_raw(String::from_utf8_lossy(&output.stdout).trim().parse().unwrap());
    assert_eq!(kill(hidden, Signal::SIGKILL), Err(Errno::ESRCH), "{output:?}");
    cluster.wait_free("k").await;
}

/// Needs root, to whom all control groups belong.
#[tokio::test]
async fn without_namespaces_a_control_group_holds_the_command() {
    if lacks_root() {
        return;
    }
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let grouped = |mut run: Command| {
        // SAFETY: system calls alone, in a process that has a single thread.
        unsafe {
            run.pre_exec(|| forbid(libc::SYS_unshare));
        }
        run
    };
    let output =
        grouped(run(&cluster, &[])).args(["sh", "-c", "cat /proc/self/cgroup; exit 5"]).output().unwrap();
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    let groups = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(groups.lines().any(|line| line.starts_with("0::") && line.contains("/holdfast-")), "{groups}");
    let output = kill_the_guard(&cluster, "grouped", grouped(run(&cluster, &[]))).await;
    assert_eq!(output.status.code(), Some(137), "{output:?}");
}

/// The container has no capabilities, no cgroups and no ptrace.
#[tokio::test]
async fn the_first_process_of_a_container_needs_nothing_else() {
    if lacks_root() {
        return;
    }
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let contained = |flags: &[&str]| {
        let mut run = Command::new("unshare");
        run.args(["--pid", "--fork", "--mount-proc", "setpriv", "--bounding-set=-all", "--inh-caps=-all"]);
        run.arg(binary("holdfast")).args(["run", "--key", "k"]).args(flags).arg("--");
        run.env("HOLDFAST_CONTROLLER", cluster.urls().join(","));
        // SAFETY: system calls alone, in a process that has a single thread.
        unsafe { run.pre_exec(|| hide_control_groups().and_then(|()| forbid(libc::SYS_ptrace))) };
        run
    };
    let output = contained(&[]).args(["sh", "-c", "exit 5"]).output().unwrap();
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    let output = kill_the_guard(&cluster, "init", contained(&["--containment", "init"])).await;
    assert_eq!(output.status.code(), Some(137), "{output:?}");
}
