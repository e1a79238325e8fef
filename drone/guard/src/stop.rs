//! Both sides of the socket on which a drone asks a guard to pause (*stop*) its backend to save its files.
//!
//! ```text
//!   drone ── connects ──▶ guard
//!         ◀── how it stops the backend ──
//!         ◀── `Ok`, once everything is stopped; or why not ──
//!         ── any byte, when the capture is done ──▶
//!         ◀── whether the stop has lasted until now, once the backend goes on ──
//! ```
//!
//! Either side can end a stop alone: the guard on disconnect or after [`STOP_MAX`], and the drone if the
//! guard stays silent. The guard serves stops on a separate thread, so that a stop never delays a deadline.
//!
//! On a second socket the guard sends only the first line, and stops nothing. A drone needs that line to find
//! the backend's processes, and to tell from them whether a capture can do without a stop.

use crate::drone_link::{bind, check_peer, path_in};
use crate::freezer::Freezer;
use crate::log::log_line;
use crate::short_writes::ShortWrites;
use crate::{Arm, line};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::time::TimeSpec;
use serde::de::{DeserializeOwned, IgnoredAny};
use socket2::{Domain, SockAddr, Socket, Type};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// The longest that a backend is paused for a save, from the moment at which the guard begins.
const STOP_MAX: Duration = Duration::from_secs(2);
/// How long the drone waits for the guard, beyond the time that the backend is paused.
const GUARD_TIMEOUT: Duration = Duration::from_millis(500);
const SOCKET: &str = "stop.sock";
const FREEZER_SOCKET: &str = "freezer.sock";

/// The guard's end of the sockets for pausing a backend. Connections queue until [`Self::serve`].
pub(crate) struct StopSocket {
    stops: UnixListener,
    queries: UnixListener,
}

impl StopSocket {
    /// Binds the sockets on which the drone requests pauses, if the backend has files to save. If binding
    /// fails, returns `None`, and the files are saved only when the backend ends.
    pub(crate) fn bind(arm: &Arm) -> Option<Self> {
        let dir = arm.files.as_ref().and(arm.log.as_ref())?.parent()?;
        bind(dir, SOCKET)
            .and_then(|stops| Ok(Self { stops, queries: bind(dir, FREEZER_SOCKET)? }))
            .inspect_err(|e| log_line(&format!("cannot bind the stop socket: {e}")))
            .ok()
    }

    /// Serves requests to pause the backend on a new thread. This process must not fork afterwards.
    pub(crate) fn serve(self, freezer: Freezer) {
        let serve = move || {
            let mut writes = ShortWrites::default();
            loop {
                if self.serve_next(&freezer, &mut writes).is_err() {
                    std::thread::sleep(GUARD_TIMEOUT);
                }
            }
        };
        if let Err(e) = std::thread::Builder::new().name("stops".to_owned()).spawn(serve) {
            log_line(&format!("cannot start the stop socket's thread: {e}"));
        }
    }

    /// Serves one connection. Fails only if polling or accepting fails; other errors just disconnect.
    fn serve_next(&self, freezer: &Freezer, writes: &mut ShortWrites) -> io::Result<()> {
        let mut polled =
            [self.stops.as_fd(), self.queries.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        match ppoll(&mut polled, writes.advance().map(TimeSpec::from_duration), None) {
            Ok(_) => {}
            Err(Errno::EINTR) => return Ok(()),
            Err(e) => return Err(e.into()),
        }
        let [has_stop, has_query] = polled.map(|it| it.any().unwrap_or(true));
        if has_stop {
            let _ = stop_for(self.stops.accept()?.0, freezer, writes);
        } else if has_query {
            let (mut drone, _) = self.queries.accept()?;
            let _ = check_peer(&drone).and_then(|()| drone.write_all(&line(freezer)?));
        }
        Ok(())
    }
}

/// Takes the lock that a thread must hold while it keeps backend processes suspended, whether to save files
/// or to interrupt a command. Without it, one thread could resume processes that another needs suspended.
pub(crate) fn exclude_stops() -> MutexGuard<'static, ()> {
    static STOPPING: Mutex<()> = Mutex::new(());
    STOPPING.lock().unwrap_or_else(PoisonError::into_inner)
}

fn stop_for(mut drone: UnixStream, freezer: &Freezer, writes: &mut ShortWrites) -> io::Result<()> {
    check_peer(&drone)?;
    let _stopping = exclude_stops();
    // Never block while the backend is stopped, except in the one read with a timeout.
    drone.set_nonblocking(true)?;
    drone.write_all(&line(freezer)?)?;
    let until = Instant::now() + STOP_MAX;
    let frozen = match freezer.freeze(until, writes) {
        Ok(frozen) => frozen,
        Err(e) => return drone.write_all(&line(&Err::<(), _>(e.to_string()))?),
    };
    drone.write_all(&line(&Ok::<(), String>(()))?)?;
    drone.set_nonblocking(false)?;
    drone.set_read_timeout(Some(until.saturating_duration_since(Instant::now())))?;
    let has_lasted = drone.read_exact(&mut [0]).is_ok() && frozen.holds()?;
    drop(frozen);
    drone.write_all(&line(&has_lasted)?)
}

/// The drone's client for pausing one backend during a save.
#[derive(Debug)]
pub struct Stopper {
    dir: PathBuf,
    freezer: OnceLock<Freezer>,
}

impl Stopper {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, freezer: OnceLock::new() }
    }

    /// Returns true if the backend may have an `O_DIRECT` write in flight, or if that is unknown. Such a
    /// write continues even while the backend's processes are frozen. Blocks.
    pub fn may_write_directly(&self) -> bool {
        self.freezer().and_then(Freezer::may_write_directly).unwrap_or(true)
    }

    /// Returns the inode numbers of the backend's shared file mappings, or `None` if unknown. Blocks.
    pub fn mapped(&self) -> Option<BTreeSet<u64>> {
        self.freezer().and_then(Freezer::mapped).ok()
    }

    fn freezer(&self) -> io::Result<&Freezer> {
        if let Some(freezer) = self.freezer.get() {
            return Ok(freezer);
        }
        let freezer = receive(&mut self.connect(FREEZER_SOCKET)?, STOP_MAX)?;
        Ok(self.freezer.get_or_init(|| freezer))
    }

    fn connect(&self, name: &str) -> io::Result<BufReader<UnixStream>> {
        let dir = File::open(&self.dir)?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.set_write_timeout(Some(GUARD_TIMEOUT))?;
        // Autobind the socket, for compatibility: a guard of release 0.7 takes a peer without an address for
        // an older drone, and then keeps the backend frozen for longer, to list its mapped files.
        let _ = socket.bind(&SockAddr::unix("")?);
        socket.connect(&SockAddr::unix(path_in(&dir, name))?)?;
        Ok(BufReader::new(UnixStream::from(OwnedFd::from(socket))))
    }

    /// Freezes the backend's processes, and calls `work` with the time at which the freeze expires. Fails if
    /// the processes resumed before `work` returned. Blocks.
    pub fn while_stopped(&self, work: impl FnOnce(Instant)) -> io::Result<()> {
        let mut guard = self.connect(SOCKET)?;
        let freezer: Freezer = receive(&mut guard, STOP_MAX)?;
        let freezer = self.freezer.get_or_init(|| freezer);
        let until = Instant::now() + STOP_MAX;
        let exchange = || match receive::<Result<IgnoredAny, String>>(&mut guard, STOP_MAX + GUARD_TIMEOUT)? {
            Err(problem) => Ok(Err(problem)),
            Ok(_) => {
                work(until);
                // Ignore a failed write: a guard that timed out has hung up, but its reply can still be read.
                let _ = guard.get_mut().write_all(&[1]);
                let has_lasted: bool = receive(&mut guard, GUARD_TIMEOUT)?;
                Ok(has_lasted
                    .then_some(())
                    .ok_or_else(|| format!("the stop has ended first; it lasts at most {STOP_MAX:?}")))
            }
        };
        let result: io::Result<_> = exchange();
        result.inspect_err(|_| drop(freezer.thaw_all()))?.map_err(io::Error::other)
    }
}

fn receive<T: DeserializeOwned>(guard: &mut BufReader<UnixStream>, within: Duration) -> io::Result<T> {
    guard.get_ref().set_read_timeout(Some(within))?;
    let mut text = String::new();
    match guard.read_line(&mut text) {
        Ok(0) => Err(io::Error::other("its guard has closed the connection")),
        Ok(_) => Ok(serde_json::from_str(&text)?),
        Err(e) if e.kind() == ErrorKind::WouldBlock => Err(io::Error::other("its guard does not respond")),
        Err(e) => Err(e),
    }
}
