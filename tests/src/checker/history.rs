//! What clients asked of keys and what they were answered, each with its real beginning and end.

use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::Path;

/// `CLOCK_BOOTTIME` in microseconds, the clock of histories.
pub fn boot_us() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("CLOCK_BOOTTIME");
    u64::try_from(now.tv_sec() * 1_000_000 + now.tv_nsec() / 1_000).expect("a positive time")
}

/// Who holds a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The backend.
    pub backend: String,
    /// The fencing token of its acquisition.
    pub token: u64,
}

/// What was asked, and the answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Asked for the key, with a backend to start if it is free.
    Connect {
        /// The id of that backend, which no other request has.
        offered: String,
        /// Who holds the key, says the answer; absent if the request was refused.
        holder: Option<Holder>,
    },
    /// The holder asked for a longer lease.
    Renew {
        /// The holder.
        holder: Holder,
        /// Whether it was granted.
        is_renewed: bool,
    },
    /// The holder reported its end.
    Release {
        /// The holder.
        holder: Holder,
    },
    /// Looked at the key.
    Read {
        /// Who holds it, says the answer; absent if no one does.
        holder: Option<Holder>,
        /// Whether the answer says that the lease is over.
        is_expired: bool,
    },
    /// A drone received the order to start this backend, which proves the acquisition.
    Spawn {
        /// The new holder.
        holder: Holder,
    },
}

/// One request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// The key. Its name is used for this key alone.
    pub key: String,
    /// Who asked.
    pub client: String,
    /// When it was sent.
    pub began_us: u64,
    /// When it was answered. Absent if the outcome is unknown: it may take effect at any later time.
    pub ended_us: Option<u64>,
    /// What was asked, and the answer.
    pub action: Action,
}

/// All operations of a run, in memory and in a file with one JSON object a line.
#[derive(Debug)]
pub struct History(Mutex<(Vec<Operation>, BufWriter<File>)>);

impl History {
    /// An empty history that is written to `path`.
    pub fn create(path: &Path) -> std::io::Result<Self> {
        Ok(Self(Mutex::new((Vec::new(), BufWriter::new(File::create(path)?)))))
    }

    /// Reads what an earlier run wrote.
    pub fn read(path: &Path) -> std::io::Result<Vec<Operation>> {
        let lines = BufReader::new(File::open(path)?).lines();
        lines.map(|line| serde_json::from_str(&line?).map_err(std::io::Error::other)).collect()
    }

    /// Adds an operation that has ended or was given up.
    pub fn record(&self, operation: Operation) {
        let mut inner = self.0.lock();
        let line = serde_json::to_string(&operation).expect("an operation as JSON");
        writeln!(inner.1, "{line}").expect("writing the history");
        inner.0.push(operation);
    }

    /// Number of operations so far that have an answer. Spawns are not asked for, so they do not count.
    pub fn answered(&self) -> usize {
        let is_answered = |operation: &&Operation| {
            operation.ended_us.is_some() && !matches!(operation.action, Action::Spawn { .. })
        };
        self.0.lock().0.iter().filter(is_answered).count()
    }

    /// Everything so far. The file holds as much when this returns.
    pub fn operations(&self) -> Vec<Operation> {
        let mut inner = self.0.lock();
        inner.1.flush().expect("writing the history");
        inner.0.clone()
    }
}
