//! The messages between a drone and a guard that the drone's agent also uses. They live here so that the agent, which does no
//! IO, need not depend on `holdfast-guard`. That crate describes the protocol and how to change it.

use serde::{Deserialize, Deserializer, Serialize};
use std::path::PathBuf;

/// Version of the outcome. It rises only if earlier drones must not use such a file: they end what may be left of the backend,
/// and report it as lost.
pub const OUTCOME_VERSION: u32 = 1;

/// The first line of the outcome. The reports follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeHead {
    /// [`OUTCOME_VERSION`] of the guard.
    pub version: u32,
}

/// Every later line to a guard: the desired state. The latest wins, but cannot cancel an end that has begun.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// When to ask the backend to end, in milliseconds of `CLOCK_BOOTTIME`.
    pub soft_boot_ms: i64,
    /// When to kill everything, in milliseconds of `CLOCK_BOOTTIME`.
    pub hard_boot_ms: i64,
    /// End it now.
    #[serde(default, deserialize_with = "any_end")]
    pub end: Option<EndNow>,
    /// The lease's expiry, in milliseconds: no deadline is further ahead than that. Only the first update sets it, because
    /// a lease keeps its expiry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiry_ms: Option<u64>,
    /// Time allowed for a kill, in milliseconds. The kernel kills a guard that has not begun when half of it is over. Only the
    /// first update sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kill_ms: Option<u64>,
    /// The backend has answered HTTP; the guard tells later drones so.
    #[serde(default)]
    pub ready: bool,
    /// Answer with [`Report::Holds`].
    #[serde(default)]
    pub acknowledge: bool,
}

/// An end of a kind that only newer versions know is a hard one: ignored, it would never be carried out.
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

/// How to end a backend now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndNow {
    /// SIGTERM to all of its processes. What is left when grace is over, or at the hard deadline, is killed.
    Soft {
        /// When grace is over, in milliseconds of `CLOCK_BOOTTIME`.
        kill_boot_ms: i64,
    },
    /// SIGKILL to everything.
    Hard,
}

/// A line from a guard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Report {
    /// The PID namespace stands; its init is this process. Comes before the backend is started.
    Contained {
        /// As the drone sees it.
        init_pid: i32,
    },
    /// There is a control group instead of a PID namespace. Comes before the command is started.
    Grouped {
        /// Where it is.
        dir: PathBuf,
    },
    /// There is neither: the descendants will be hunted down one by one.
    Uncontained {
        /// Why.
        problem: String,
    },
    /// The backend's main process runs.
    Started {
        /// As the drone sees it.
        pid: i32,
    },
    /// The backend was not started.
    NotStarted {
        /// Because its deadline has passed.
        late: bool,
        /// Why.
        problem: String,
    },
    /// The answer to an update. It is not repeated to later drones.
    Holds {
        /// The hard deadline in force, in milliseconds of `CLOCK_BOOTTIME`.
        hard_boot_ms: i64,
    },
    /// A drone has said that the backend answers.
    Ready,
    /// The guard began a graceful end by itself, at the soft deadline.
    SoftDeadline,
    /// The guard sent SIGTERM because a drone asked for it. Only later drones get this: without it they would take an exit with 0
    /// for one that nobody asked for.
    EndAsked,
    /// Everything is being killed.
    Killing,
    /// The main process failed after the kernel's OOM killer ended it or another one. Precedes `Exited`.
    OutOfMemory {
        /// The backend's limit.
        limit_bytes: u64,
    },
    /// The main process has ended.
    Exited {
        /// Its exit code; none if a signal ended it.
        code: Option<i32>,
        /// The signal that ended it.
        signal: Option<i32>,
    },
    /// Nothing is left.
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
