//! The messages between a drone and a backend's guard process. They live here so that the drone's IO-free
//! agent need not depend on `holdfast-guard`, which describes the protocol and how to change it.

use serde::{Deserialize, Deserializer, Serialize};
use std::path::PathBuf;

/// The version of a guard's outcome file. Raise it only if older drones must not use the file: they then kill
/// any remains of the backend, and report it as lost.
pub const OUTCOME_VERSION: u32 = 1;

/// The first line of a guard's outcome file. The guard's reports follow it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeHead {
    pub version: u32,
}

/// The desired state that a drone sends to a guard. The latest update wins, but cannot cancel a termination.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// When to send SIGTERM to the backend, in milliseconds of `CLOCK_BOOTTIME`.
    pub soft_boot_ms: i64,
    /// When to kill all of the backend's processes, in milliseconds of `CLOCK_BOOTTIME`.
    pub hard_boot_ms: i64,
    #[serde(default, deserialize_with = "any_end")]
    pub end: Option<EndNow>,
    /// The lease's ttl, which caps how far ahead a deadline can be. Only the first update sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiry_ms: Option<u64>,
    /// The time allowed for killing the backend. Only the first update sets it. If the guard has not begun to
    /// kill the backend after half of this time, the kernel kills the guard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kill_ms: Option<u64>,
    /// Whether the backend has become ready. The guard remembers this for a drone that restarts.
    #[serde(default)]
    pub ready: bool,
    /// Asks the guard to respond with [`Report::Holds`].
    #[serde(default)]
    pub acknowledge: bool,
}

/// Deserializes an unknown kind of termination as a hard one, so that it is never ignored.
fn any_end<'de, D: Deserializer<'de>>(from: D) -> Result<Option<EndNow>, D::Error> {
    let end = Option::<serde_json::Value>::deserialize(from)?;
    Ok(end.map(|end| serde_json::from_value(end).unwrap_or(EndNow::Hard)))
}

impl Update {
    /// Caps all deadlines at `expiry_ms` after `now_boot_ms`: no lease grants more, whatever a drone says.
    pub fn within(mut self, expiry_ms: u64, now_boot_ms: i64) -> Self {
        let latest = now_boot_ms.saturating_add_unsigned(expiry_ms);
        self.soft_boot_ms = self.soft_boot_ms.min(latest);
        self.hard_boot_ms = self.hard_boot_ms.min(latest);
        self
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndNow {
    /// Send SIGTERM to all processes, and SIGKILL after the grace period or at the hard deadline.
    Soft {
        /// The end of the grace period, in milliseconds of `CLOCK_BOOTTIME`.
        kill_boot_ms: i64,
    },
    /// Send SIGKILL to all processes.
    Hard,
}

/// A message from a guard to its drone, sent as one line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Report {
    /// The backend's PID namespace has been created. Sent before the backend is started.
    Contained {
        /// The PID of the namespace's init process, as the drone sees it.
        init_pid: i32,
    },
    /// The backend gets a cgroup instead of a PID namespace. Sent before the backend is started.
    Grouped { dir: PathBuf },
    /// The backend has neither a PID namespace nor a cgroup, so its descendants are killed one by one.
    Uncontained { problem: String },
    Started {
        /// The PID as the drone sees it.
        pid: i32,
    },
    NotStarted {
        /// The backend was not started because its deadline had passed.
        late: bool,
        problem: String,
    },
    /// Acknowledges an [`Update`]. It is not replayed to a restarted drone.
    Holds {
        /// The hard deadline in force, in milliseconds of `CLOCK_BOOTTIME`.
        hard_boot_ms: i64,
    },
    /// A drone has told the guard that the backend is ready.
    Ready,
    /// The guard began a graceful termination by itself, at the soft deadline.
    SoftDeadline,
    /// The guard sent SIGTERM at a drone's request. Reported only to a restarted drone, which would otherwise
    /// take exit code 0 to mean that the backend ended by itself.
    EndAsked,
    /// The guard is killing all of the backend's processes.
    Killing,
    /// The main process failed after the OOM killer killed one of the backend's processes. Precedes `Exited`.
    OutOfMemory { limit_bytes: u64 },
    Exited {
        /// The exit code, or `None` if a signal ended the process.
        code: Option<i32>,
        signal: Option<i32>,
    },
    /// None of the backend's processes is left.
    Gone,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_newer_version_adds_to_an_update_is_ignored_but_an_end_never_is() {
        let update = |end: &str| {
            let line = format!(r#"{{"soft_boot_ms":1,"hard_boot_ms":2,"end":{end},"new":{{"a":1}}}}"#);
            serde_json::from_str::<Update>(&line).unwrap().end
        };
        assert_eq!(update("null"), None);
        assert_eq!(update(r#"{"soft":{"kill_boot_ms":7,"new":1}}"#), Some(EndNow::Soft { kill_boot_ms: 7 }));
        assert_eq!(update(r#""hard""#), Some(EndNow::Hard));
        assert_eq!(update(r#"{"gentle":{}}"#), Some(EndNow::Hard));
    }
}
