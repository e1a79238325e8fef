//! `holdfast run` in the sandboxes of service managers, and with arguments in other encodings: it runs the command, or says what
//! is missing.

use super::cluster;
use super::containment::{UNPRIVILEGED, filter, run};
use holdfast_tests::checker::processes_of;
use holdfast_tests::harness::{Cluster, lacks_root};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output};

fn texts(output: &Output) -> (Option<i32>, String, String) {
    let [out, err] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text).into_owned());
    (output.status.code(), out, err)
}

/// Runs `echo ran` as an ordinary user whom the kernel kills for any of these system calls.
async fn echo_under_filter(
    cluster: &Cluster,
    calls: &'static [libc::c_long],
) -> (Option<i32>, String, String) {
    let mut run = run(cluster, &[]);
    if Uid::effective().is_root() {
        run.uid(UNPRIVILEGED).gid(UNPRIVILEGED);
    }
    // SAFETY: system calls alone, in a process that has a single thread.
    unsafe {
        run.pre_exec(|| calls.iter().try_for_each(|call| filter(*call, libc::SECCOMP_RET_KILL_PROCESS)));
    }
    let output = run.args(["echo", "ran"]).output().unwrap();
    assert!(cluster.key("k").await.is_none(), "the key is still held: {output:?}");
    texts(&output)
}

#[tokio::test]
async fn under_a_seccomp_filter_that_kills_the_command_runs_or_the_filter_is_named() {
    let cluster = cluster().await;
    // What systemd's `@system-service` lacks.
    let (code, out, err) = echo_under_filter(&cluster, &[libc::SYS_ptrace, libc::SYS_mount]).await;
    assert_eq!((code, out.as_str()), (Some(0), "ran\n"), "{err}");

    let (code, out, err) = echo_under_filter(&cluster, &[libc::SYS_ptrace, libc::SYS_unshare]).await;
    assert_eq!((code, out.as_str()), (Some(1), ""), "{err}");
    assert!(err.contains("no ptrace: a seccomp filter forbids it") && err.contains("--unguarded"), "{err}");

    // No guard can do without this one.
    let (code, out, err) = echo_under_filter(&cluster, &[libc::SYS_timer_create]).await;
    assert_eq!((code, out.as_str()), (Some(1), ""), "{err}");
    assert!(err.contains("SIGSYS") && err.contains("seccomp"), "{err}");
}

/// Makes it run as an ordinary user, with these options for `/proc`.
fn with_proc(mut run: Command, options: &'static str) -> Command {
    // SAFETY: system calls alone, in a process that has a single thread.
    unsafe {
        run.pre_exec(move || {
            let none = None::<&str>;
            unshare(CloneFlags::CLONE_NEWNS)?;
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
            mount(Some("proc"), "/proc", Some("proc"), MsFlags::empty(), Some(options))?;
            setgroups(&[])?;
            setgid(Gid::from_raw(UNPRIVILEGED))?;
            Ok(setuid(Uid::from_raw(UNPRIVILEGED))?)
        });
    }
    run
}

#[tokio::test]
async fn with_hidepid_the_command_runs_and_what_hides_from_proc_is_ended() {
    if lacks_root() {
        return;
    }
    // It leaves a process behind that is not dumpable, as `ssh-agent` does.
    const HIDES: &str = "import ctypes, os, time\nctypes.CDLL(None).prctl(4, 0, 0, 0, 0)\n\
                         if os.fork() == 0: os.setsid(); time.sleep(20); print('outlived')\nelse: print('ran')";
    let cluster = cluster().await;
    for options in ["hidepid=1", "hidepid=2"] {
        let id = format!("{options}-{}", std::process::id());
        let mut run = with_proc(run(&cluster, &["--grace", "200ms"]), options);
        run.env("SESSION_BACKEND_ID", &id).env("PATH", "/usr/local/bin:/usr/bin:/bin").current_dir("/");
        let (code, out, err) = texts(&run.args(["python3", "-c", HIDES]).output().unwrap());
        assert_eq!((code, out.as_str()), (Some(0), "ran\n"), "{options}: {err}");
        assert_eq!(processes_of(&id), [0u32; 0], "{options}");
    }
}

#[tokio::test]
async fn arguments_and_variables_that_are_not_utf_8_reach_the_command_unchanged() {
    let cluster = cluster().await;
    let latin_1 = OsStr::from_bytes(b"caf\xe9.txt");
    let mut script = run(&cluster, &[]);
    script.args(["sh", "-c", r#"printf '%s %s' "$1" "$NAME""#, "sh"]).arg(latin_1).env("NAME", latin_1);
    let output = script.output().unwrap();
    assert_eq!(output.stdout, b"caf\xe9.txt caf\xe9.txt", "{output:?}");

    let (code, _, err) = texts(&run(&cluster, &[]).arg(latin_1).output().unwrap());
    assert!(code == Some(127) && err.contains("caf\u{fffd}.txt"), "{code:?}: {err}");
}
