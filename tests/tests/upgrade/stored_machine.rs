//! Boots a machine from an archive of its `/etc` and `/var/lib`. The archives contain absolute paths and fixed
//! ports, so the machine has its own mounts and network.

use super::fixture;
use holdfast_tests::harness::{
    LONG, binary, command, enter_machine_view, lacks_machines, libfaketime, skip, target_tmp, wait_slowly,
};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread;
use std::time::UNIX_EPOCH;

pub(super) const DATA_ID_FILE: &str = "/var/lib/holdfast/drone/data_id";
/// With `MACHINE_ID`, the identity of the machine on which all archives were recorded.
const PRODUCT_UUID: &str = "00000000-0000-4000-8000-000000000001";
const MACHINE_ID: &str = "00000000000040008000000000000001";
const USERS: [(&str, u32); 4] =
    [("root", 0), ("holdfast", 901), ("holdfast-backend", 902), ("holdfast-proxy", 903)];

/// Its programs' date is relative to the recording, so that certificates, saves and output never expire.
pub(super) struct StoredMachine {
    logs: PathBuf,
    clock: [(&'static str, String); 4],
    running: Vec<(&'static str, Child)>,
}

impl StoredMachine {
    /// Runs `test` on a machine with the files of that commit's `archive`, `days` days after their recording.
    pub(super) fn run(commit: &str, archive: &str, days: i64, test: impl AsyncFnOnce(&mut Self) + Send) {
        if lacks_machines() {
            return;
        }
        let Some(faketime) = libfaketime() else { return skip("libfaketime is not installed") };
        let dir = tempfile::tempdir_in(target_tmp()).unwrap();
        // A thread cannot leave its namespaces, so the test gets one that ends with it.
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut machine = Self::boot(&fixture(commit, archive), dir.path(), &faketime, days);
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(test(&mut machine));
            });
        });
    }

    fn boot(archive: &Path, dir: &Path, faketime: &Path, days: i64) -> Self {
        for name in ["view", "etc", "run", "var/lib"] {
            fs::create_dir_all(dir.join(name)).unwrap();
        }
        output(
            Command::new("tar").args(["--xattrs", "--numeric-owner", "-xf"]).arg(archive).current_dir(dir),
        )
        .unwrap();
        let users = USERS.map(|(name, id)| format!("{name}:x:{id}:{id}::/:/bin/false\n"));
        let groups = USERS.map(|(name, id)| format!("{name}:x:{id}:\n"));
        fs::write(dir.join("etc/passwd"), users.concat()).unwrap();
        fs::write(dir.join("etc/group"), groups.concat()).unwrap();
        fs::write(dir.join("etc/machine-id"), MACHINE_ID).unwrap();

        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        output(Command::new("ip").args(["link", "set", "lo", "up"])).unwrap();
        enter_machine_view(&dir.join("view"), PRODUCT_UUID).unwrap();
        for name in ["etc", "run", "var/lib"] {
            let target = Path::new("/").join(name);
            mount(Some(&dir.join(name)), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
        }

        let now_s = UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed();
        let offset_s = fs::metadata(DATA_ID_FILE).unwrap().mtime() + days * 86_400 - now_s;
        let clock = [
            ("LD_PRELOAD", faketime.display().to_string()),
            ("FAKETIME", format!("{offset_s:+}")),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
            ("FAKETIME_DONT_RESET", "1".to_owned()),
        ];
        Self { logs: dir.to_owned(), clock, running: Vec::new() }
    }

    /// A command of `sh`, with today's programs in its path.
    fn shell(&self, line: &str) -> Command {
        let programs = binary("holdfast").parent().unwrap().display().to_string();
        let mut shell = command(Path::new("/bin/sh"), None);
        shell.args(["-c", line]).envs(self.clock.clone());
        shell.env("PATH", format!("{programs}:/usr/local/bin:/usr/bin:/usr/sbin:/bin:/sbin"));
        shell
    }

    /// Starts a program, which is killed when the test ends. `line` must `exec` it.
    pub(super) fn start(&mut self, name: &'static str, line: &str) {
        let log = File::create(self.logs.join(name)).unwrap();
        let child = self.shell(line).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        self.running.push((name, child));
    }

    /// Runs a shell command that must succeed, and returns its standard output.
    pub(super) fn sh(&self, line: &str) -> String {
        output(&mut self.shell(line)).unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    /// Repeats a shell command until it succeeds with an output that `accept` accepts, and returns that output.
    pub(super) async fn wait(&self, line: &str, accept: impl Fn(&str) -> bool) -> String {
        wait_slowly(line, LONG, async || {
            let printed = output(&mut self.shell(line))?;
            if accept(&printed) { Ok(printed) } else { Err(printed) }
        })
        .await
    }

    /// Waits until a backend has terminated, and returns its record. `holdfast` is the command line with its flags.
    pub(super) async fn wait_terminated(&self, holdfast: &str, backend: &str) -> Value {
        let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
        let show = format!("{holdfast} --json backends show {backend}");
        parse(&self.wait(&show, |text| parse(text)["status"] == "terminated").await)
    }
}

impl Drop for StoredMachine {
    fn drop(&mut self) {
        for (name, mut child) in self.running.drain(..).rev() {
            // Both fail only if it was waited for already.
            let _ = child.kill();
            let _ = child.wait();
            if thread::panicking() {
                eprintln!(
                    "── log of {name}:\n{}",
                    fs::read_to_string(self.logs.join(name)).unwrap_or_default()
                );
            }
        }
    }
}

/// Returns the command's standard output, or its standard error if it fails.
fn output(command: &mut Command) -> Result<String, String> {
    let ended = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if ended.status.success() { Ok(text(&ended.stdout)) } else { Err(text(&ended.stderr)) }
}
