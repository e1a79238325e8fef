//! The files, IPC and user of isolated process backends, with real guards. Each test has mounts of its own,
//! and networks without any link.

use crate::common::*;
use holdfast_guard::{
    Arm, COMMAND_SOCKET, CommandReport, CommandRequest, HeldNamespace, NamespacePath, Report, Sandbox,
    Supervision, TERMINALS, Update, boot_ms, line, scratch_bytes,
};
use nix::sched::{CloneFlags, unshare};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Stands for any directory of the machine that all users may write.
const SHARED: &str = "/var/cache";
const RESOLV_CONF: &str = "nameserver 192.0.2.1";

fn on_machine(script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
}

/// Gives this thread an `/etc`, a `/run` and a [`SHARED`] that it may change. Mounts propagate, as with
/// systemd, and `/proc/sys` is read-only, as in a container.
fn own_machine() {
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWIPC).unwrap();
    on_machine(&format!(
        "mount --make-rprivate /; mount -t tmpfs none /run; mount -t tmpfs none {SHARED}; cd {SHARED}
         mkdir upper work; mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work none /etc
         mount --bind -o ro /proc/sys /proc/sys
         ln -sf /run/resolver/stub.conf /etc/resolv.conf; mount --make-rshared /"
    ));
}

struct Backend {
    guard: Child,
    dir: PathBuf,
    pid: i32,
}

impl Drop for Backend {
    fn drop(&mut self) {
        let _ = self.guard.kill();
        let _ = self.guard.wait();
    }
}

impl Backend {
    fn start(name: &str, change: impl FnOnce(&mut Arm)) -> Self {
        Self::try_start(name, change).unwrap()
    }

    /// The error says why it was not started.
    fn try_start(name: &str, change: impl FnOnce(&mut Arm)) -> Result<Self, String> {
        let data_dir = Path::new("/run/drone");
        let dir = data_dir.join(name);
        let work = dir.join("work");
        fs::create_dir_all(&work).unwrap();
        let new_network = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            File::open("/proc/thread-self/ns/net").unwrap()
        };
        let [router, network] = [(); 2].map(|()| std::thread::spawn(new_network).join().unwrap());
        let deadline = boot_ms() + 300_000;
        let env = [("PATH", "/usr/bin:/bin"), ("HOME", work.to_str().unwrap())];
        let mut arm = Arm {
            command: vec!["sleep".into(), "300".into()],
            env: env.map(|(name, value)| (name.into(), value.into())).into(),
            cwd: work,
            user: Some("nobody".into()),
            hide: Some(data_dir.into()),
            takes_commands: true,
            router: Some(NamespacePath::of(&router).unwrap()),
            network: Some(NamespacePath::of(&network).unwrap()),
            sandbox: Some(Sandbox { resolv_conf: RESOLV_CONF.into() }),
            ..arm(&dir, Update { soft_boot_ms: deadline, hard_boot_ms: deadline, ..Update::default() })
        };
        change(&mut arm);
        let guard = Command::new(DRONE).arg("guard").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut backend = Self { guard: guard.unwrap(), dir, pid: 0 };
        backend.guard.stdin.as_mut().unwrap().write_all(&line(&arm).unwrap()).unwrap();
        let second = BufReader::new(backend.guard.stdout.as_mut().unwrap()).lines().nth(1).unwrap().unwrap();
        backend.pid = match serde_json::from_str(&second) {
            Ok(Report::Started { pid }) => pid,
            Ok(Report::NotStarted { problem, .. }) => return Err(problem),
            _ => panic!("{second}"),
        };
        Ok(backend)
    }

    /// Runs a command in it, which must succeed, and returns its output.
    fn sh(&self, script: &str) -> String {
        let input = io::pipe().unwrap();
        let (output, theirs) = io::pipe().unwrap();
        let request = CommandRequest {
            command: ["sh", "-ec", script].map(str::to_owned).into(),
            streams: [input.0.as_raw_fd(), theirs.as_raw_fd(), theirs.as_raw_fd()],
            ..CommandRequest::default()
        };
        let mut guard = UnixStream::connect(self.dir.join(COMMAND_SOCKET)).unwrap();
        let mut reports = BufReader::new(guard.try_clone().unwrap()).lines().map(Result::unwrap);
        guard.write_all(&line(&Supervision::default()).unwrap()).unwrap();
        assert_eq!(reports.next().unwrap(), r#""Supervising""#);
        guard.write_all(&line(&request).unwrap()).unwrap();
        let last = reports.take(2).last().unwrap();
        drop(guard);
        drop(theirs);
        let output = io::read_to_string(output).unwrap();
        let report: CommandReport = serde_json::from_str(&last).unwrap();
        assert_eq!(report, CommandReport::Exited(0), "{script}: {output}");
        output.trim().to_owned()
    }

    fn capabilities(&self) -> u64 {
        u64::from_str_radix(&self.sh("grep CapPrm /proc/self/status | cut -f2"), 16).unwrap()
    }
}

#[test]
fn what_a_backend_leaves_is_seen_by_its_commands_and_not_by_its_neighbour() {
    if lacks_root() {
        return;
    }
    own_machine();
    let _service = UnixListener::bind("/run/service.sock").unwrap();
    let [ann, bob] = ["ann", "bob"].map(|name| Backend::start(name, |_| {}));
    let dirs = "/tmp /var/tmp /dev/shm /run /run/lock /var/run/postgresql /run/mysqld /run/drone/ann/work";
    ann.sh(&format!("for dir in {dirs}; do echo secret >$dir/of-ann; done; ipcmk -M 4321"));
    let terminal = File::options().read(true).custom_flags(libc::O_NOCTTY).open(ann.dir.join(TERMINALS));
    let _terminal = terminal.unwrap();
    let search = format!(
        "for dir in {dirs}; do cat $dir/of-ann; done 2>/dev/null | wc -l; ipcs -m | grep -w 4321 | wc -l; ls /dev/pts"
    );
    assert_eq!(ann.sh(&search), "8\n1\n0\nptmx");
    assert_eq!(bob.sh(&format!("set +e; {search}")), "0\n0\nptmx");
    assert_eq!(bob.sh("test ! -e /run/service.sock; ls /run/drone"), "bob");
    for kind in ["mnt", "ipc", "uts", "net", "pid"] {
        let of_main = fs::read_link(format!("/proc/{}/ns/{kind}", ann.pid)).unwrap();
        let script = format!("readlink /proc/self/ns/{kind}");
        assert_eq!(ann.sh(&script), of_main.to_str().unwrap());
        assert_ne!(bob.sh(&script), of_main.to_str().unwrap());
    }
    let too_much = scratch_bytes(None) + (1 << 20);
    for script in [format!("fallocate -l {too_much} /tmp/large"), format!("ipcmk -M {too_much}")] {
        assert!(ann.sh(&format!("! {script}")).contains("No space left"), "{script}");
    }
    // Asks for the id of the user's keyring.
    let keyring = format!("perl -e 'syscall({}, 0, -4, 0); print $! + 0'", libc::SYS_keyctl);
    assert_eq!(ann.sh(&keyring), libc::ENOSYS.to_string());
}

#[tokio::test]
async fn no_system_call_creates_a_vsock() {
    if lacks_root() {
        return;
    }
    own_machine();
    let ann = Backend::start("ann", |_| {});
    let errno = |call: String| ann.sh(&format!("perl -e 'syscall({call}); print $! + 0'"));
    let directly = errno(format!("{}, {}, 1, 0", libc::SYS_socket, libc::AF_VSOCK));
    assert_eq!(directly, libc::EAFNOSUPPORT.to_string());
    assert_eq!(errno(format!("{}, 1, 0", libc::SYS_io_uring_setup)), libc::ENOSYS.to_string());
    if cfg!(target_arch = "x86_64") {
        // push rbx; mov eax, 102; mov ebx, 1; xor ecx, ecx; int 0x80; pop rbx; ret. Without the filter that gives EFAULT.
        let socketcall = "import ctypes, mmap; m = mmap.mmap(-1, 4096, prot=7); \
            m.write(bytes.fromhex('53b866000000bb0100000031c9cd805bc3')); \
            print(-ctypes.CFUNCTYPE(ctypes.c_int)(ctypes.addressof(ctypes.c_char.from_buffer(m)))())";
        // A kernel without the 32-bit ABI sends SIGSEGV.
        let script = format!("/usr/bin/python3 -c \"{socketcall}\" 2>/dev/null || echo $?");
        let refusals = [libc::EAFNOSUPPORT, 128 + libc::SIGSEGV].map(|number| number.to_string());
        assert!(refusals.contains(&ann.sh(&script)), "{}", ann.sh(&script));
    }
}

#[tokio::test]
async fn the_machine_stays_read_only_and_gets_back_what_it_unmounts() {
    if lacks_root() {
        return;
    }
    own_machine();
    on_machine(&format!(
        "cd {SHARED}; mkdir early late /run/covered; for dir in early /run/covered; do mount -t tmpfs a-disk $dir; done"
    ));
    let backend = Backend::start("ann", |arm| arm.user = None);
    on_machine(&format!("mount -t tmpfs none {SHARED}/late"));
    for path in ["file", "early/file", "late/file", "/etc/passwd", "/run/drone/file"] {
        assert!(backend.sh(&format!("cd {SHARED}; ! touch {path}")).contains("Read-only"), "{path}");
    }
    backend.sh("test ! -w /proc/sys/kernel/shmall; test ! -w /sys/fs/cgroup");
    on_machine(&format!("umount {SHARED}/early /run/covered"));
    until("the disks are released", || !backend.sh("cat /proc/mounts").contains("a-disk")).await;
}

#[tokio::test]
async fn a_backend_keeps_its_user_and_its_resolver_when_the_machine_replaces_their_files() {
    if lacks_root() {
        return;
    }
    own_machine();
    let named = Backend::start("ann", |_| {});
    let script = "getent passwd $(id -u) | cut -d: -f1,6,7; echo $USER $SHELL; cat /etc/resolv.conf";
    let expected = format!("nobody:/run/drone/ann/work:/bin/bash\nnobody /bin/bash\n{RESOLV_CONF}");
    assert_eq!(named.sh(script), expected);
    on_machine("cd /etc; cp passwd new; mv new passwd; echo other >new; mv new resolv.conf");
    until("its own files are back", || named.sh(script) == expected).await;
    let numbered = Backend::start("bob", |arm| arm.user = Some("54321".into()));
    assert_eq!(numbered.sh("id"), "uid=54321(backend) gid=54321(backend) groups=54321(backend)");
}

#[test]
fn root_gets_neither_the_drones_capabilities_nor_the_guards_descriptors() {
    const CAP_NET_ADMIN: u64 = 1 << 12;
    const CAP_SETPCAP: libc::c_ulong = 8;
    if lacks_root() {
        return;
    }
    own_machine();
    let isolated = Backend::start("ann", |arm| arm.user = None);
    assert_eq!(isolated.capabilities() & !0x404fb, 0);
    assert_eq!(isolated.sh("ls /proc/$$/fd; ! readlink /proc/1/fd/* /proc/1/root"), "0\n1\n2");
    let as_shared = |arm: &mut Arm| {
        *arm = Arm { user: None, sandbox: None, router: None, network: None, ..arm.clone() };
    };
    // A drone that runs as an unrestricted root passes it on.
    assert_ne!(Backend::start("eve", as_shared).capabilities() & CAP_NET_ADMIN, 0);
    // SAFETY: integers alone. It restricts this thread's children, as the drone's unit does.
    assert_eq!(unsafe { libc::prctl(libc::PR_CAPBSET_DROP, CAP_SETPCAP) }, 0);
    let shared = Backend::start("bob", as_shared);
    assert_eq!(shared.capabilities() & CAP_NET_ADMIN, 0);
    let router = |backend: &Backend| HeldNamespace::Router.open(backend.guard.id().cast_signed()).unwrap();
    assert!(router(&isolated).is_some() && router(&shared).is_none());
}

#[test]
fn a_program_in_the_machines_tmp_starts_and_sees_nothing_else_of_it() {
    if lacks_root() {
        return;
    }
    own_machine();
    let [app, other] = [(); 2].map(|()| tempfile::tempdir_in("/tmp").unwrap());
    let [app, other] = [&app, &other].map(|dir| dir.path().display());
    on_machine(&format!("cd {app}; chmod 777 .; echo 'exec sleep 300' >main.sh; echo beside >library"));
    let backend = Backend::start("ann", |arm| arm.command = vec!["sh".into(), format!("{app}/main.sh")]);
    assert_eq!(backend.sh(&format!("test ! -e {other}; test ! -w {app}; cat {app}/library")), "beside");
}

#[test]
fn a_backend_runs_its_own_code_and_cannot_change_it_even_as_root() {
    if lacks_root() {
        return;
    }
    own_machine();
    on_machine(
        r"mkdir -p /run/drone/code/own /run/drone/code/other /run/holdfast-code; cd /run/drone/code/own
          printf '#!/bin/sh\nexec sleep 300' >main; chmod 755 main",
    );
    for name in ["isolated", "shared"] {
        let backend = Backend::start(name, |arm| {
            arm.user = None;
            arm.command = vec!["./main".into()];
            arm.cwd = "/run/holdfast-code".into();
            arm.code = Some("/run/drone/code/own".into());
            arm.code_at = Some(arm.cwd.clone());
            if name == "shared" {
                *arm = Arm { sandbox: None, router: None, network: None, ..arm.clone() };
            }
        });
        assert_eq!(backend.sh("test ! -w .; test ! -w main; test ! -e /run/drone/code; ls"), "main");
    }
}

#[test]
fn a_failed_start_is_explained_from_what_the_backend_can_read() {
    if lacks_root() {
        return;
    }
    own_machine();
    on_machine(&format!(
        "mkdir -p /run/drone/code /run/drone/other /run/holdfast-code {SHARED}/private; cd /run/drone
         printf '#!/bin/sh\\r\\n' >code/crlf; printf '#!/no/python\\n' >code/lacking; touch code/text
         printf '#!/secret\\n' | tee other/a {SHARED}/private/a >{SHARED}/unreadable
         chmod 755 code/crlf code/lacking other/a {SHARED}/private/a
         chmod 700 {SHARED}/private; chmod 711 {SHARED}/unreadable"
    ));
    for is_user_forced in [false, true] {
        let problem = |program: &str| {
            let started = Backend::try_start(&holdfast_drone::random_id(), |arm| {
                arm.command = vec![program.to_owned()];
                arm.code = Some("/run/drone/code".into());
                arm.code_at = Some("/run/holdfast-code".into());
                arm.is_user_forced = is_user_forced;
            });
            started.err().expect("it does not start").replacen(program, "", 1)
        };
        for (program, expected) in [
            ("/run/holdfast-code/crlf", "Windows line endings"),
            ("/run/holdfast-code/lacking", "its interpreter /no/python: No such file"),
            ("/run/holdfast-code/text", "it was not executable when the code was uploaded"),
            ("/run/holdfast-code/typo", "the template's code has no such file"),
            ("./crlf", "write /run/holdfast-code/crlf"),
        ] {
            assert!(problem(program).contains(expected), "{program}: {}", problem(program));
        }
        for hidden in ["/run/drone/other".to_owned(), format!("{SHARED}/private")] {
            assert_eq!(problem(&format!("{hidden}/a")), problem(&format!("{hidden}/absent")));
        }
        assert_eq!(problem(&format!("{SHARED}/unreadable")), ": No such file or directory");
    }
}
