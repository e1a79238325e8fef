//! The guard's connection to drones: stdin and stdout for the first, and a Unix socket for later ones.
//!
//! ```text
//!   drone that started it ──stdin──▶ ┌───────┐ ◀──guard.sock── a later drone: Update…
//!                         ◀─stdout── │ guard │ ──▶ Hello, all reports so far, then each new one
//!                                    └───┬───┘
//!                                        └──▶ outcome: all reports, once nothing is left
//! ```
//!
//! Only the most recent connection may send updates. A later drone gets all reports replayed, or reads them
//! from the outcome file if the guard has ended. The guard never waits for a drone, and drops one that does
//! not read. To keep a backend from moving its own deadline, a peer must run as the guard's user or root, in
//! the guard's PID namespace, and not below the guard. No drone can set a deadline further ahead than the
//! length of the lease that the guard was started with.

use crate::clock::boot_ms;
use crate::log::log_line;
use crate::processes;
use crate::{
    Arm, Hello, LINE_BYTES_MAX, OUTCOME_VERSION, OutcomeHead, PROTOCOL_VERSION, Report, Update, line,
};
use holdfast_types::lease::EXPIRY_MS_MAX;
use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The size of the stack buffer for reading from a drone. It is small, as the forked init copies the stack.
const CHUNK_BYTES: usize = 2 * 1024;
pub const SOCKET: &str = "guard.sock";
/// The name of the file, in the backend's directory, that records how the backend ended.
pub const OUTCOME: &str = "outcome";
/// The limit on the reports kept for later drones. No backend produces this many.
const REPORTS_MAX: usize = 32;
// SAFETY: descriptor 0 stays open for the life of the guard.
const STDIN: BorrowedFd<'static> = unsafe { BorrowedFd::borrow_raw(libc::STDIN_FILENO) };

/// The guard's reports so far, and where they are sent. This is global, since a process guards one backend.
struct ReportLog {
    reports: Vec<Vec<u8>>,
    /// The socket of a drone that has reconnected after a restart, if any. Reports also always go to stdout.
    drone: Option<UnixStream>,
    dir: Option<PathBuf>,
}

static TOLD: Mutex<ReportLog> = Mutex::new(ReportLog { reports: Vec::new(), drone: None, dir: None });

fn told() -> MutexGuard<'static, ReportLog> {
    TOLD.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sends a report to the drone that is connected, and keeps it for later ones.
pub(super) fn report(report: &Report) {
    let Ok(line) = line(report) else { return };
    let mut told = told();
    if told.reports.len() < REPORTS_MAX {
        told.reports.push(line.clone());
    }
    if *report != Report::EndAsked {
        send(&mut told, &line);
    }
    // Write the outcome only after sending the report, since the disk may hang.
    if matches!(report, Report::Gone)
        && let Some(dir) = &told.dir
        && let Err(e) = write_outcome(dir, &told.reports)
    {
        log_line(&format!("cannot write the outcome file: {e}"));
    }
}

/// Closes the connection once the guard has written its last file, so that the drone need not wait for the
/// guard's exit, which lasts until the kernel has freed a sandbox's files.
pub(super) fn hang_up() {
    holdfast_logging::flush();
    let _ = told().drone.take().map(|drone| drone.shutdown(Shutdown::Write));
    let _ = File::options().write(true).open("/dev/null").map(nix::unistd::dup2_stdout);
}

fn send(told: &mut ReportLog, line: &[u8]) {
    let mut stdout = io::stdout();
    let _ = stdout.write_all(line).and_then(|()| stdout.flush());
    if let Some(drone) = &mut told.drone
        && drone.write_all(line).is_err()
    {
        // Drop a drone that is gone or does not read. A later drone gets all reports replayed.
        told.drone = None;
    }
}

/// Writes the file atomically. No sync is needed, since nothing of the backend survives a power loss.
fn write_outcome(dir: &Path, reports: &[Vec<u8>]) -> io::Result<()> {
    let aside = dir.join("outcome.new");
    let head = line(&OutcomeHead { version: OUTCOME_VERSION })?;
    fs::write(&aside, [head, reports.concat()].concat())?;
    fs::rename(aside, dir.join(OUTCOME))
}

/// Returns a short path to `name` through the descriptor `dir`, which must stay open meanwhile.
pub fn path_in(dir: &File, name: &str) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()))
}

pub(crate) fn bind(dir: &Path, name: &str) -> io::Result<UnixListener> {
    let dir = File::open(dir)?;
    let path = path_in(&dir, name);
    processes::if_there(fs::remove_file(&path))?;
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

#[derive(Default)]
pub(crate) struct Lines {
    bytes: Vec<u8>,
    /// How many leading `bytes` are known to have no line break, so that a long line is searched only once.
    searched: usize,
}

impl Lines {
    pub(crate) fn take(&mut self) -> Option<Vec<u8>> {
        let from = std::mem::replace(&mut self.searched, self.bytes.len());
        let end = from + self.bytes[from..].iter().position(|b| *b == b'\n')?;
        self.searched = 0;
        let mut line: Vec<u8> = self.bytes.drain(..=end).collect();
        line.pop();
        Some(line)
    }

    /// Appends `bytes`. Fails if the buffer exceeds the size limit of a line.
    pub(crate) fn add(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes.extend_from_slice(bytes);
        if self.bytes.len() > LINE_BYTES_MAX {
            return Err(io::Error::other("a line from the drone is too long"));
        }
        Ok(())
    }
}

pub(super) struct Input {
    /// Waits for input on stdin, on the listener, and on the socket of a restarted drone.
    epoll: Epoll,
    stdin: Lines,
    /// True once the first drone is gone, has sent an overlong line, or has been replaced.
    stdin_ended: bool,
    listener: Option<UnixListener>,
    later: Option<(UnixStream, Lines)>,
    /// The first message for a restarted drone that reconnects, kept current with the latest update.
    hello: Option<Hello>,
    /// The length of the lease, as given by the drone that started the guard.
    expiry_ms: u64,
    is_ready: bool,
    /// True if the drone still awaits a [`Report::Holds`], which confirms that the deadline is in force.
    owes_answer: bool,
}

impl Input {
    pub(super) fn new() -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        epoll.add(STDIN, EpollEvent::new(EpollFlags::EPOLLIN, 0))?;
        Ok(Self {
            epoll,
            stdin: Lines::default(),
            stdin_ended: false,
            listener: None,
            later: None,
            hello: None,
            expiry_ms: EXPIRY_MS_MAX,
            is_ready: false,
            owes_answer: false,
        })
    }

    /// Takes the lease length from the drone's first update. Returns the update with its deadlines clamped.
    pub(super) fn armed(&mut self, update: Update) -> Update {
        self.expiry_ms = update.expiry_ms.unwrap_or(EXPIRY_MS_MAX).min(EXPIRY_MS_MAX);
        self.owes_answer = update.acknowledge;
        update.within(self.expiry_ms, boot_ms())
    }

    /// Sends [`Report::Holds`] if an update asked for it. Call this only after applying the updates.
    pub(super) fn acknowledge(&mut self, hard_boot_ms: i64) {
        if std::mem::take(&mut self.owes_answer)
            && let Ok(line) = line(&Report::Holds { hard_boot_ms })
        {
            send(&mut told(), &line);
        }
    }

    /// Waits for the drone's first line on stdin. Returns `None` if the drone disconnects first.
    pub(super) fn first_line(&mut self) -> Option<Vec<u8>> {
        loop {
            if let Some(line) = self.stdin.take() {
                return Some(line);
            }
            if self.stdin_ended {
                return None;
            }
            self.read_stdin();
        }
    }

    /// Listens for a restarted drone. If that fails, the guard still works, but a restarted drone cannot
    /// reconnect and so ends the backend.
    pub(super) fn listen(&mut self, backend: &str, arm: &Arm) {
        let Some(dir) = arm.log.as_deref().and_then(Path::parent) else { return };
        told().dir = Some(dir.to_owned());
        self.hello = Some(Hello {
            version: PROTOCOL_VERSION,
            backend: backend.to_owned(),
            update: arm.update,
            container: arm.container.clone(),
            isolated_port: arm.port.map(|address| address.port()),
        });
        let listen = || -> io::Result<UnixListener> {
            let listener = bind(dir, SOCKET)?;
            listener.set_nonblocking(true)?;
            self.epoll.add(listener.as_fd(), EpollEvent::new(EpollFlags::EPOLLIN, 1))?;
            Ok(listener)
        };
        match listen() {
            Ok(listener) => self.listener = Some(listener),
            Err(e) => log_line(&format!("cannot bind the adoption socket: {e}")),
        }
    }

    /// Returns the drone's updates since the last call, and lets a restarted drone connect. Does not block.
    pub(super) fn updates(&mut self) -> Vec<Update> {
        let mut updates = self.read_updates();
        while let Some(Ok((stream, _))) = self.listener.as_ref().map(UnixListener::accept) {
            // Read the old connection's updates first, so that the `Hello` on the new one reflects them.
            updates.extend(self.read_updates());
            if let Err(e) = self.accept_drone(stream) {
                log_line(&format!("a later drone could not be greeted: {e}"));
            }
        }
        updates
    }

    fn read_updates(&mut self) -> Vec<Update> {
        let mut lines = Vec::new();
        while !self.stdin_ended && processes::is_readable(libc::STDIN_FILENO) {
            self.read_stdin();
        }
        lines.extend(std::iter::from_fn(|| self.stdin.take()));
        if let Some((stream, unread)) = &mut self.later {
            let open = read_all(stream, unread);
            lines.extend(std::iter::from_fn(|| unread.take()));
            if !open {
                self.leave();
            }
        }
        let read = |line: Vec<u8>| {
            let update = serde_json::from_slice::<Update>(&line);
            update.inspect_err(|e| log_line(&format!("unreadable line from the drone: {e}"))).ok()
        };
        let read: Vec<Update> = lines.into_iter().filter_map(read).collect();
        let now = boot_ms();
        let updates: Vec<Update> =
            read.into_iter().map(|update| update.within(self.expiry_ms, now)).collect();
        self.owes_answer |= updates.iter().any(|update| update.acknowledge);
        if !self.is_ready && updates.iter().any(|update| update.ready) {
            self.is_ready = true;
            report(&Report::Ready);
        }
        if let (Some(hello), Some(latest)) = (&mut self.hello, updates.last()) {
            hello.update = *latest;
        }
        updates
    }

    pub(super) fn poll_fd(&self) -> RawFd {
        self.epoll.0.as_raw_fd()
    }

    /// Sends [`Hello`] to a drone that has reconnected, and makes it the current drone.
    fn accept_drone(&mut self, stream: UnixStream) -> io::Result<()> {
        check_peer(&stream)?;
        stream.set_nonblocking(true)?;
        let mut writer = stream.try_clone()?;
        let Some(Ok(hello)) = self.hello.as_ref().map(line) else { return Ok(()) };
        let mut told = told();
        writer.write_all(&[hello, told.reports.concat()].concat())?;
        self.epoll.add(stream.as_fd(), EpollEvent::new(EpollFlags::EPOLLIN, 2))?;
        told.drone = Some(writer);
        drop(told);
        self.end_stdin();
        if let Some((older, _)) = self.later.replace((stream, Lines::default())) {
            let _ = self.epoll.delete(older.as_fd());
        }
        log_line("a later drone has connected");
        Ok(())
    }

    fn leave(&mut self) {
        if let Some((stream, _)) = self.later.take() {
            let _ = self.epoll.delete(stream.as_fd());
            told().drone = None;
        }
    }

    fn end_stdin(&mut self) {
        if !self.stdin_ended {
            self.stdin_ended = true;
            let _ = self.epoll.delete(STDIN);
        }
    }

    fn read_stdin(&mut self) {
        let mut chunk = [0u8; CHUNK_BYTES];
        match nix::unistd::read(STDIN, &mut chunk) {
            Ok(0) => self.end_stdin(),
            Ok(n) => {
                if let Err(e) = self.stdin.add(&chunk[..n]) {
                    log_line(&e.to_string());
                    self.end_stdin();
                }
            }
            Err(Errno::EINTR) => {}
            Err(_) => self.end_stdin(),
        }
    }
}

/// Fails unless the peer is allowed to control this guard.
pub(crate) fn check_peer(stream: &UnixStream) -> io::Result<()> {
    let refuse = |problem: String| Err(io::Error::new(io::ErrorKind::PermissionDenied, problem));
    let peer = getsockopt(stream, PeerCredentials)?;
    let pid = peer.pid();
    let uid = peer.uid();
    if uid != 0 && uid != nix::unistd::geteuid().as_raw() {
        return refuse(format!("process {pid} runs as another user, {uid}"));
    }
    // A PID of 0 means that the peer is not visible in this PID namespace.
    let namespace = |process: String| fs::read_link(format!("/proc/{process}/ns/pid"));
    if pid <= 0 || namespace(pid.to_string())? != namespace("self".to_owned())? {
        return refuse(format!("process {pid} is in another PID namespace, as backends are"));
    }
    let own = nix::unistd::Pid::this().as_raw();
    let mut ancestor = pid;
    while ancestor > 1 {
        if ancestor == own {
            return refuse(format!("process {pid} was started by the backend"));
        }
        ancestor = processes::one(ancestor)?.map_or(0, |process| process.parent);
    }
    Ok(())
}

/// Reads all available bytes into `lines`. Returns false once the connection has ended.
fn read_all(stream: &mut UnixStream, lines: &mut Lines) -> bool {
    let mut chunk = [0u8; CHUNK_BYTES];
    loop {
        match stream.read(&mut chunk) {
            Ok(0) => return false,
            Ok(n) => {
                if let Err(e) = lines.add(&chunk[..n]) {
                    log_line(&e.to_string());
                    return false;
                }
            }
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return e.kind() == io::ErrorKind::WouldBlock,
        }
    }
}
