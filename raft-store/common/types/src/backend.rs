//! The states that a backend goes through, and the reasons for its termination.

use bincode::{Decode, Encode};
use serde::{Deserialize, Deserializer, Serialize};
use std::net::SocketAddr;
use utoipa::ToSchema;
use xxhash_rust::xxh3::xxh3_64;

/// A backend's status. A backend goes through these in order and can skip some, but never goes back.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode, ToSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum BackendStatus {
    /// The backend is assigned to a drone, which has not reported it yet. Only a controller sets this.
    Scheduled,
    /// The drone is fetching the backend's image, code or files.
    Loading,
    /// The drone is starting the process or container.
    Starting,
    /// The backend has started, but does not respond to HTTP yet.
    Waiting,
    /// The backend responds to HTTP.
    Ready,
    /// The backend was asked to exit (SIGTERM). Its key is still held.
    Terminating,
    /// The backend is being killed (SIGKILL). Its key is still held.
    HardTerminating,
    /// All of the backend's processes have ended.
    Terminated,
}

impl BackendStatus {
    pub const ALL: [Self; 8] = [
        Self::Scheduled,
        Self::Loading,
        Self::Starting,
        Self::Waiting,
        Self::Ready,
        Self::Terminating,
        Self::HardTerminating,
        Self::Terminated,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Scheduled => "scheduled",
            Self::Loading => "loading",
            Self::Starting => "starting",
            Self::Waiting => "waiting",
            Self::Ready => "ready",
            Self::Terminating => "terminating",
            Self::HardTerminating => "hard-terminating",
            Self::Terminated => "terminated",
        }
    }
}

impl std::fmt::Display for BackendStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode, ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum TerminationKind {
    /// Sends SIGTERM, and then SIGKILL after the grace period or at the hard deadline.
    Soft,
    /// Sends SIGKILL at once.
    Hard,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum TerminationReason {
    /// The backend reached its lifetime or idle limit, or its drone was drained.
    Swept,
    /// A client or an operator requested the termination.
    External,
    /// The backend's key could not be renewed in time.
    KeyExpired,
    /// The backend's drone was silent until the key expired.
    Lost,
    /// The backend did not become ready in time.
    StartupTimeout,
    /// The drone could not start or observe the backend.
    InternalError,
}

pub const MESSAGE_BYTES_MAX: usize = 512;

/// Trims a text from a drone or from Docker for storage: one line of at most [`MESSAGE_BYTES_MAX`] bytes.
pub fn message(text: &str) -> String {
    const MORE: &str = "…";
    // Copy at most one character past the limit: enough to detect a long text without copying all of it.
    let start = text.trim().chars().take(MESSAGE_BYTES_MAX + 1);
    let mut message: String = start.map(|c| if c.is_control() { ' ' } else { c }).collect();
    if message.len() > MESSAGE_BYTES_MAX {
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX - MORE.len()));
        message.push_str(MORE);
    }
    message
}

/// The prefix of the [`message`] of a start whose files could not be prepared. The cause follows.
pub const FILES_NOT_PREPARED: &str = "cannot prepare the key's files";
/// The prefix of the [`message`] of a start whose template's code could not be fetched.
pub const CODE_NOT_PREPARED: &str = "cannot fetch the code of the template";

/// Redacts a [`message`] for callers without an access token. Drops paths, details of the file store, and
/// everything from the first URL on, which is usually the response of the server at that URL.
pub fn public_message(message: &str) -> String {
    const HIDDEN: &str = "…";
    if let Some(what) = [FILES_NOT_PREPARED, CODE_NOT_PREPARED].into_iter().find(|it| message.contains(it)) {
        return format!("{what}: {HIDDEN}");
    }
    let mut words = Vec::new();
    for word in message.split(' ') {
        words.push(if word.contains('/') { HIDDEN } else { word });
        if word.contains("://") {
            break;
        }
    }
    words.join(" ")
}

/// Truncates a message during deserialization, because thousands of a drone's reports may be queued.
fn read_message<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(from)?.as_deref().map(message))
}

/// A backend's status, with the details that belong to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[serde(tag = "status", rename_all = "kebab-case")]
pub enum BackendState {
    Scheduled,
    Loading,
    Starting,
    Waiting {
        address: SocketAddr,
    },
    Ready {
        address: SocketAddr,
    },
    Terminating {
        last_status: BackendStatus,
        termination: TerminationKind,
        reason: TerminationReason,
    },
    HardTerminating {
        /// The status before the termination began.
        last_status: BackendStatus,
        reason: TerminationReason,
    },
    Terminated {
        /// The status before the termination began.
        last_status: BackendStatus,
        /// `None` if the backend exited by itself.
        #[serde(default)]
        termination: Option<TerminationKind>,
        /// `None` if the backend exited by itself.
        #[serde(default)]
        reason: Option<TerminationReason>,
        /// 128 + the signal's number after a signal. `None` if the backend's exit was never seen.
        #[serde(default)]
        exit_code: Option<i32>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        signal: Option<i32>,
        /// Why the backend did not start or become ready, as a [`message`] for users.
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "read_message")]
        message: Option<String>,
    },
}

impl BackendState {
    pub fn status(&self) -> BackendStatus {
        match self {
            Self::Scheduled => BackendStatus::Scheduled,
            Self::Loading => BackendStatus::Loading,
            Self::Starting => BackendStatus::Starting,
            Self::Waiting { .. } => BackendStatus::Waiting,
            Self::Ready { .. } => BackendStatus::Ready,
            Self::Terminating { .. } => BackendStatus::Terminating,
            Self::HardTerminating { .. } => BackendStatus::HardTerminating,
            Self::Terminated { .. } => BackendStatus::Terminated,
        }
    }

    /// Returns the final state of a backend whose drone was silent until its key expired.
    pub fn lost(last_status: BackendStatus) -> Self {
        Self::Terminated {
            last_status,
            termination: None,
            reason: Some(TerminationReason::Lost),
            exit_code: None,
            signal: None,
            message: None,
        }
    }

    /// Returns the state without its message, for a drone's backend list, where only the status matters.
    pub fn without_message(&self) -> Self {
        let mut state = self.clone();
        if let Self::Terminated { message, .. } = &mut state {
            *message = None;
        }
        state
    }

    /// Returns the backend's address while it is waiting or ready.
    pub fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::Waiting { address } | Self::Ready { address } => Some(*address),
            _ => None,
        }
    }
}

/// A backend in the list that a drone sends when it registers. The list includes backends that are running,
/// whose exit is unacknowledged, that a restarted drone has yet to adopt, or whose directory is unreadable.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ListedBackend {
    pub backend: String,
    /// The backend's fencing token, if the drone knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
    /// The state, if known. Listing `terminated` here does not free the key: that takes a state report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<BackendState>,
}

/// The digest of a set of backends: the sum of the XXH3-64 hashes of their ids, modulo 2^64. It lets a drone
/// and the controllers compare their backends without a list. Mutual exclusion does not depend on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct BackendsDigest(u64);

impl BackendsDigest {
    /// Adds a backend, which must not be in the set yet.
    #[must_use]
    pub fn with(self, id: &str) -> Self {
        Self(self.0.wrapping_add(xxh3_64(id.as_bytes())))
    }

    /// Removes a backend, which must be in the set.
    #[must_use]
    pub fn without(self, id: &str) -> Self {
        Self(self.0.wrapping_sub(xxh3_64(id.as_bytes())))
    }
}

impl<S: AsRef<str>> FromIterator<S> for BackendsDigest {
    fn from_iter<I: IntoIterator<Item = S>>(ids: I) -> Self {
        ids.into_iter().fold(Self::default(), |digest, id| digest.with(id.as_ref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_message_has_no_path_and_nothing_of_a_store() {
        for (full, public) in [
            ("cannot start \"/var/lib/d/app\": Permission denied", "cannot start … Permission denied"),
            ("the download failed: s3://bucket/x: denied for arn:aws:iam::1", "the download failed: …"),
            (
                "cannot prepare the key's files: cannot connect to 10.0.0.9:3900",
                "cannot prepare the key's files: …",
            ),
            ("not ready after 5s", "not ready after 5s"),
        ] {
            assert_eq!(public_message(full), public);
        }
    }

    #[test]
    fn a_digest_is_the_sum_of_xxh3_hashes() {
        let of_empty_id = 0x2d06_8005_38d3_94c2_u64;
        let of_a = 0xe6c6_32b6_1e96_4e1f;
        let digest = BackendsDigest::from_iter(["a", "b", ""]).without("b");
        assert_eq!(serde_json::to_value(digest).unwrap(), of_empty_id.wrapping_add(of_a));
    }

    #[test]
    fn states_have_planes_json_shape() {
        let cases = [
            (BackendState::Loading, r#"{"status":"loading"}"#),
            (
                BackendState::Ready { address: "127.0.0.1:80".parse().unwrap() },
                r#"{"status":"ready","address":"127.0.0.1:80"}"#,
            ),
            (
                BackendState::HardTerminating {
                    last_status: BackendStatus::Ready,
                    reason: TerminationReason::KeyExpired,
                },
                r#"{"status":"hard-terminating","last_status":"ready","reason":"keyexpired"}"#,
            ),
            (
                BackendState::Terminated {
                    last_status: BackendStatus::HardTerminating,
                    termination: Some(TerminationKind::Hard),
                    reason: None,
                    exit_code: Some(0),
                    signal: None,
                    message: None,
                },
                r#"{"status":"terminated","last_status":"hard-terminating","termination":"hard","reason":null,"exit_code":0}"#,
            ),
        ];
        for (state, json) in cases {
            assert_eq!(serde_json::to_string(&state).unwrap(), json);
            assert_eq!(serde_json::from_str::<BackendState>(json).unwrap(), state);
        }
    }

    #[test]
    fn a_message_is_one_short_line() {
        assert_eq!(message(" a\nb\u{1b}[2J "), "a b [2J");
        let long = message(&"é".repeat(MESSAGE_BYTES_MAX));
        assert!(long.len() <= MESSAGE_BYTES_MAX && long.ends_with("é…"), "{}", long.len());
        let exact = "x".repeat(MESSAGE_BYTES_MAX);
        assert_eq!(message(&exact), exact);
    }

    #[test]
    fn a_message_that_is_read_takes_little_memory_however_long_it_is() {
        let long = "x".repeat(100_000);
        let json = format!(r#"{{"status":"terminated","last_status":"ready","message":"{long}"}}"#);
        let BackendState::Terminated { message: Some(read), .. } = serde_json::from_str(&json).unwrap()
        else {
            panic!("it has a message")
        };
        assert!(read.capacity() <= 8 * MESSAGE_BYTES_MAX && read == message(&long), "{}", read.capacity());
    }

    #[test]
    fn missing_optional_fields_and_unknown_ones_are_tolerated() {
        let state: BackendState =
            serde_json::from_str(r#"{"status":"terminated","last_status":"ready","new_field":1}"#).unwrap();
        assert_eq!(state.status(), BackendStatus::Terminated);
    }
}
