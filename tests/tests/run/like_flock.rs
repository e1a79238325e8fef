//! What scripts, service managers and cron jobs expect of a lock wrapper.

use super::containment::{containments, run};
use super::{cluster, cluster_key, waiting};
use holdfast_tests::harness::{Cluster, LONG, binary, lacks_root, skip, wait_until};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};

/// A process that leads its own group, and has printed its first line.
struct Started(Child, BufReader<ChildStdout>);

impl Started {
    fn new(command: &mut Command) -> Self {
        // SAFETY: a system call alone. A test that runs in the background inherits an ignored SIGINT.
        unsafe {
            command.pre_exec(|| {
                libc::signal(libc::SIGINT, libc::SIG_DFL);
                Ok(())
            });
        }
        let mut child =
            command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut started = Self(child, output);
        started.line();
        started
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(self.1.read_line(&mut line).unwrap(), 0, "it has ended");
        line
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.0.id().cast_signed())
    }

    /// It, and all processes below it.
    fn tree(&self) -> Vec<Pid> {
        tree(self.pid())
    }

    /// Closes its input, and returns the rest of its output.
    fn finish(mut self) -> (String, ExitStatus) {
        drop(self.0.stdin.take());
        let mut rest = String::new();
        self.1.read_to_string(&mut rest).unwrap();
        (rest, self.0.wait().unwrap())
    }
}

fn tree(root: Pid) -> Vec<Pid> {
    let children = std::fs::read_to_string(format!("/proc/{root}/task/{root}/children")).unwrap_or_default();
    let below = children.split_whitespace().flat_map(|child| tree(Pid::from_raw(child.parse().unwrap())));
    [root].into_iter().chain(below).collect()
}

/// A bash script in which `$0` is `holdfast`.
fn script(cluster: &Cluster, text: &str) -> Command {
    let mut bash = Command::new("bash");
    bash.args(["-c", text]).arg(binary("holdfast")).env("HOLDFAST_CONTROLLER", cluster.urls().join(","));
    bash.current_dir(cluster.dir());
    bash
}

fn printed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[tokio::test]
async fn ctrl_c_stops_the_calling_script_and_frees_the_key() {
    let cluster = cluster().await;
    let steps = r#"for i in 1 2; do "$0" run --key k -- perl -e '$| = 1; print "step\n"; sleep 20'; done"#;
    let shell = Started::new(&mut script(&cluster, steps));
    killpg(shell.pid(), Signal::SIGINT).unwrap();
    let (rest, status) = shell.finish();
    assert_eq!((rest.as_str(), status.signal()), ("", Some(libc::SIGINT)));
    assert!(cluster.key("k").await.is_none());
}

#[tokio::test]
async fn one_stop_is_one_sigterm_whoever_it_is_sent_to() {
    let cluster = cluster().await;
    // SIGUSR1 is forwarded after any second SIGTERM would have been.
    let counts = r#"$| = 1; $SIG{TERM} = sub { print "term\n" }; $SIG{USR1} = sub { print "end\n"; exit };
        print "up\n"; select(undef, undef, undef, 0.05) for 1..600"#;
    let program = binary("holdfast").canonicalize().unwrap();
    let is_holdfast =
        |pid: &Pid| std::fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|exe| exe == program);
    for containment in containments() {
        for target in ["run", "group", "all", "holdfast"] {
            let mut job =
                Started::new(run(&cluster, &["--containment", containment]).args(["perl", "-e", counts]));
            let targets = match target {
                "run" => vec![job.pid()],
                "group" => vec![Pid::from_raw(-job.pid().as_raw())],
                "all" => job.tree(),
                _ => job.tree().into_iter().filter(is_holdfast).collect(),
            };
            for pid in targets {
                kill(pid, Signal::SIGTERM).unwrap();
            }
            assert_eq!(job.line(), "term\n", "{containment}, {target}");
            kill(job.pid(), Signal::SIGUSR1).unwrap();
            assert_eq!(job.finish().0, "end\n", "{containment}, {target}");
        }
    }
}

#[tokio::test]
async fn a_standby_runs_its_command_after_its_cat_and_its_guard_were_killed() {
    let cluster = cluster().await;
    let holder = Started::new(run(&cluster, &[]).args(["sh", "-c", "echo up; cat"]));
    let standby = run(&cluster, &["--wait"]).args(["echo", "ran"]).stdout(Stdio::piped()).spawn().unwrap();
    waiting(&cluster, 0, 1).await;
    let is_cat =
        |pid: &Pid| std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "cat\n");
    let wrapper = Pid::from_raw(standby.id().cast_signed());
    let (cats, guards): (Vec<_>, Vec<_>) =
        tree(wrapper).into_iter().filter(|pid| *pid != wrapper).partition(is_cat);
    kill(cats[0], Signal::SIGTERM).unwrap();
    kill(guards[0], Signal::SIGKILL).unwrap();
    holder.finish();
    assert_eq!(standby.wait_with_output().unwrap().stdout, b"ran\n");
}

#[tokio::test]
async fn a_command_keeps_its_terminal_its_descriptors_and_its_last_output() {
    let cluster = cluster().await;
    for containment in containments() {
        let run = format!("run --key k --grace 1m --containment {containment} --");
        let late =
            format!(r#""$0" {run} bash -c 'echo three >&3; exec > >(sleep 0.2; cat); echo late' 3>&1"#);
        assert_eq!(printed(&mut script(&cluster, &late)), "three\nlate\n", "{containment}");
        let reads =
            format!(r#"echo typed | script -qec "$0 {run} sed -n 's/^/read /p;q' /dev/tty" /dev/null"#);
        assert!(printed(&mut script(&cluster, &reads)).contains("read typed"), "{containment}");
    }
}

#[tokio::test]
async fn the_grace_period_ends_by_itself_or_by_a_signal() {
    let cluster = cluster().await;
    for containment in containments() {
        let leaves = |grace, text| {
            Started::new(
                run(&cluster, &["--containment", containment, "--grace", grace]).args(["sh", "-c", text]),
            )
        };
        let (rest, status) = leaves("100ms", "(sleep 20; echo survived) & echo up; exit 4").finish();
        assert_eq!((rest.as_str(), status.code()), ("", Some(4)), "{containment}");
        let text =
            "(while kill -0 $$ 2>&-; do sleep 0.05; done; sleep 0.3; echo up; sleep 20; echo survived) &";
        let job = leaves("1m", text);
        kill(job.pid(), Signal::SIGTERM).unwrap();
        let (rest, status) = job.finish();
        assert_eq!((rest.as_str(), status.code()), ("", Some(0)), "{containment}");
    }
}

#[tokio::test]
async fn a_worker_finishes_its_clean_up_after_sigterm_has_killed_its_shell_but_a_daemon_is_not_awaited() {
    let cluster = cluster().await;
    let worker = r#"$| = 1; $SIG{TERM} = sub { $ends = 1 }; print "up\n"; sleep 1 until $ends;
        system "timeout 9 sleep 1" or print "cleaned up\n""#;
    // The daemon leaves a zombie in the command's process group.
    let daemon = r#"fork or exit; POSIX::setsid(); $SIG{TERM} = "IGNORE"; sleep 20; print "survived\n""#;
    let shell = r#"perl -MPOSIX -e "$1" & sleep 0.3; perl -e "$0"; echo next"#;
    for containment in containments() {
        let flags = ["--containment", containment, "--grace", "100ms"];
        let job = Started::new(run(&cluster, &flags).args(["sh", "-c", shell, worker, daemon]));
        kill(job.pid(), Signal::SIGTERM).unwrap();
        let (rest, status) = job.finish();
        assert_eq!((rest.as_str(), status.signal()), ("cleaned up\n", Some(libc::SIGTERM)), "{containment}");
    }
}

#[tokio::test]
async fn a_worker_finishes_its_clean_up_after_a_trap_has_exited_and_despite_a_second_sigterm() {
    let cluster = cluster().await;
    let worker = r#"$| = 1; $SIG{TERM} = sub { sleep 1; print "halfway\n"; sleep 1; print "cleaned up\n"; exit };
        print "up\n"; sleep 30"#;
    let shell = r#"trap 'exit 0' TERM; perl -e "$0" & wait"#;
    for containment in containments() {
        let flags = ["--containment", containment, "--grace", "100ms"];
        let mut job = Started::new(run(&cluster, &flags).args(["sh", "-c", shell, worker]));
        kill(job.pid(), Signal::SIGTERM).unwrap();
        assert_eq!(job.line(), "halfway\n", "{containment}");
        kill(job.pid(), Signal::SIGTERM).unwrap();
        let (rest, status) = job.finish();
        assert_eq!((rest.as_str(), status.code()), ("cleaned up\n", Some(0)), "{containment}");
    }
}

#[tokio::test]
async fn a_worker_in_another_process_group_gets_one_sigterm_and_time_to_clean_up() {
    let cluster = cluster().await;
    // A second SIGTERM would kill it.
    let worker = r#"$| = 1; setpgrp; $SIG{TERM} = sub { $SIG{TERM} = $ends = "DEFAULT" }; print "up\n";
        sleep 1 until $ends; sleep 2; print "cleaned up\n""#;
    for containment in containments() {
        for is_to_all in [false, true] {
            let flags = ["--containment", containment, "--grace", "1s"];
            let job =
                Started::new(run(&cluster, &flags).args(["sh", "-c", r#"perl -e "$0"; echo next"#, worker]));
            for pid in if is_to_all { job.tree() } else { vec![job.pid()] } {
                kill(pid, Signal::SIGTERM).unwrap();
            }
            let (rest, status) = job.finish();
            assert_eq!(
                (rest.as_str(), status.signal()),
                ("cleaned up\n", Some(libc::SIGTERM)),
                "{containment}"
            );
        }
    }
}

#[tokio::test]
async fn the_soft_deadline_also_applies_during_the_grace_period() {
    let mut cluster = Cluster::builder().controllers(1).drones(0).lease(super::LEASE).start().await;
    let text = r#"exit if fork; $| = 1; $SIG{TERM} = sub { print "term\n"; exit }; print "up\n"; sleep 30"#;
    let mut job =
        Started::new(run(&cluster, &["--grace", "1m", "--timeout", "2s"]).args(["perl", "-e", text]));
    cluster.controllers[0].kill9();
    assert_eq!(job.line(), "term\n");
    assert_eq!(job.finish().1.code(), Some(1));
}

#[tokio::test]
async fn a_short_job_keeps_its_key_and_others_give_up_as_they_are_told() {
    let cluster = cluster().await;
    let in_n = |flags: &[&str]| run(&cluster, &[&["--namespace", "n"], flags].concat());
    let holder = Started::new(in_n(&["--min-hold", "1m"]).arg("echo"));
    cluster_key(&cluster).await;
    let code = |flags: &[&str], program| in_n(flags).arg(program).output().unwrap().status.code();
    assert_eq!(code(&["--wait-timeout", "500ms"], "true"), Some(1));
    assert_eq!(code(&["--conflict-exit-code", "75"], "true"), Some(75));

    let mut waiter = in_n(&["--wait"]).arg("true").spawn().unwrap();
    waiting(&cluster, 0, 1).await;
    kill(Pid::from_raw(waiter.id().cast_signed()), Signal::SIGTERM).unwrap();
    kill(holder.pid(), Signal::SIGTERM).unwrap();
    assert_eq!(waiter.wait().unwrap().signal(), Some(libc::SIGTERM));
    assert_eq!(holder.finish().1.signal(), Some(libc::SIGTERM));
    assert_eq!(
        code(&["--wait-timeout", "20s", "--min-hold", "100ms"], "true"),
        Some(0),
        "neither has kept the key"
    );
    assert_eq!(code(&["--conflict-exit-code", "75"], "/etc/passwd"), Some(126));
    assert_eq!(code(&["--min-hold", "1h"], "/no/such/program"), Some(127), "it holds nothing for that");
}

#[tokio::test]
async fn a_traced_command_can_be_stopped_and_continued() {
    let cluster = cluster().await;
    let text = "echo up; kill -STOP $$; echo continued";
    let job = Started::new(run(&cluster, &["--containment", "ptrace"]).args(["sh", "-c", text]));
    let is_stopped = |pid: &Pid| {
        std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains("(sh) t"))
    };
    wait_until("it stops", LONG, async || job.tree().into_iter().find(is_stopped).ok_or("it runs")).await;
    killpg(job.pid(), Signal::SIGCONT).unwrap();
    assert_eq!(job.finish().0, "continued\n");
}

#[tokio::test]
async fn in_a_pid_namespace_mounts_propagate_and_pids_differ() {
    if lacks_root() {
        return;
    }
    let cluster = cluster().await;
    let text = r#"unshare --mount sh -ec 'mount --make-rshared /; mkdir m
        "$0" run --key k --containment pid-namespace -- mount -t tmpfs none m; mountpoint m; test -e /proc/$$' "$0""#;
    assert_eq!(printed(&mut script(&cluster, text)), "m is a mountpoint\n");
    let pid = || printed(run(&cluster, &["--containment", "pid-namespace"]).args(["sh", "-c", "echo $$"]));
    if std::path::Path::new("/proc/sys/kernel/ns_last_pid").exists() {
        assert_ne!(pid(), pid());
    }
}

#[tokio::test]
async fn a_command_in_a_cgroup_dies_with_its_watchdog() {
    if !containments().contains(&"cgroup") {
        return skip("it needs a cgroup");
    }
    let cluster = cluster().await;
    let text = "echo up; sleep 20; echo survived";
    let job = Started::new(run(&cluster, &["--containment", "cgroup"]).args(["sh", "-c", text]));
    let is_watchdog = |pid: &Pid| {
        std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "lease-watchdog\n")
    };
    let watchdog =
        wait_until("it has a name", LONG, async || job.tree().into_iter().find(is_watchdog).ok_or("not yet"))
            .await;
    kill(watchdog, Signal::SIGKILL).unwrap();
    let (rest, status) = job.finish();
    assert_eq!((rest.as_str(), status.code()), ("", Some(137)));
}

/// `pidof` selects by executable, as this test does within the processes that it has started.
#[tokio::test]
async fn killing_every_process_of_the_executable_leaves_nothing_of_the_command() {
    let cluster = cluster().await;
    let text = "setsid sh -c 'echo up; sleep 20; echo survived' & wait";
    let executable = |pid: Pid| std::fs::read_link(format!("/proc/{pid}/exe")).ok();
    for containment in containments() {
        let flags = ["--namespace", containment, "--containment", containment];
        let job = Started::new(run(&cluster, &flags).args(["sh", "-c", text]));
        let mut targets = job.tree();
        targets.retain(|pid| executable(*pid) == executable(job.pid()));
        // All are stopped first, so that none can react to the death of another.
        for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
            targets.iter().rev().for_each(|pid| kill(*pid, signal).unwrap());
        }
        assert_eq!(job.finish().0, "", "{containment}");
    }
}

#[tokio::test]
async fn a_command_that_finishes_during_an_outage_releases_its_key_after_it() {
    let lease = "renew=1m,soft=4m,hard=5m,expiry=10m";
    let mut cluster = Cluster::builder().controllers(1).drones(0).lease(lease).start().await;
    let done = cluster.dir().join("done");
    let text = r#"echo up; until [ -e "$0" ]; do sleep 0.1; done"#;
    let job = Started::new(run(&cluster, &["--timeout", "1m"]).args(["sh", "-c", text]).arg(&done));
    cluster.controllers[0].kill9();
    std::fs::write(done, "").unwrap();
    // Longer than an ordinary release is tried.
    tokio::time::sleep(std::time::Duration::from_secs(6)).await;
    cluster.restart_controller(0);
    assert_eq!(job.finish().1.code(), Some(0));
    assert_eq!(cluster.keys().await, []);
}

#[tokio::test]
async fn a_key_shows_the_holder_that_the_command_line_names() {
    let cluster = cluster().await;
    let job = Started::new(run(&cluster, &["--holder", "10.0.0.7:80"]).args(["sh", "-c", "echo up; cat"]));
    assert_eq!(cluster.key("k").await.unwrap().holder.as_deref(), Some("10.0.0.7:80"));
    assert_eq!(job.finish().1.code(), Some(0));
}
