//! The limit of open files (`RLIMIT_NOFILE`). The drone raises its own, since it needs a few descriptors per
//! backend. Backends get the original limit, since programs that use `select` break on high numbers.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use std::io;

/// The number of backends that a drone is designed for.
pub const BACKENDS_MAX: u64 = 20_000;
/// The drone's descriptors per backend: the guard's pipes, three pidfds and a readiness probe;
/// `HOLDFAST_SOCKET` and its connections; and the network namespace of an isolated process.
const FILES_PER_BACKEND: u64 = 8 + 1 + SOCKET_CONNECTIONS_OWN as u64 + 1;
/// The connections to `HOLDFAST_SOCKET` that every backend is guaranteed.
pub const SOCKET_CONNECTIONS_OWN: usize = 3;
/// Further connections to `HOLDFAST_SOCKET`, shared by all backends. They count towards `FILES_RESERVED`.
pub const SOCKET_CONNECTIONS_SHARED: usize = 256;
/// The drone's descriptors that do not belong to one backend.
const FILES_RESERVED: u64 = 1_024;
/// The limit that a drone with [`BACKENDS_MAX`] backends needs.
pub const WANTED: u64 = BACKENDS_MAX * FILES_PER_BACKEND + FILES_RESERVED;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFiles {
    pub soft: u64,
    pub hard: u64,
}

impl OpenFiles {
    pub fn current() -> io::Result<Self> {
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
        Ok(Self { soft, hard })
    }

    /// Sets this process's limit. Async-signal-safe.
    pub fn apply(self) -> io::Result<()> {
        Ok(setrlimit(Resource::RLIMIT_NOFILE, self.soft, self.hard)?)
    }

    /// Raises the limit as far as allowed, or to [`WANTED`] with `CAP_SYS_RESOURCE`. Returns (old, new).
    pub fn raise() -> io::Result<(Self, Self)> {
        let before = Self::current()?;
        let hard = before.hard.max(WANTED);
        let wanted = Self { soft: hard, hard };
        if wanted.apply().is_ok() {
            return Ok((before, wanted));
        }
        let after = Self { soft: before.hard, ..before };
        after.apply()?;
        Ok((before, after))
    }

    pub fn backends(self) -> u64 {
        self.soft.saturating_sub(FILES_RESERVED) / FILES_PER_BACKEND
    }
}
