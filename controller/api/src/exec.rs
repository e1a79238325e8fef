//! Running a command in a key's backend: the bodies of its routes, and the messages on the drone's socket.
//!
//! The drone holds the command's state, and every request is self-contained and can be retried. So any
//! controller can serve a request, and the command survives a change of leader.

pub use crate::limits::EXEC_CHUNK_BYTES_MAX as CHUNK_BYTES_MAX;
use crate::schemas;
use data_encoding::BASE64;
use holdfast_types::{FieldError, builders};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::time::Duration;
use utoipa::ToSchema;

/// The route that accepts a command's input.
pub const INPUT_PATH: &str = "/ctrl/b/{backend}/exec/{id}/input";
/// The exit code of a command that has timed out, as with `timeout` of coreutils.
pub const TIMED_OUT_CODE: i32 = 124;
/// Maximum total size of a command's arguments, directory and variables, in bytes.
pub const COMMAND_BYTES_MAX: usize = 32 * 1024;
/// How long a request waits for a command to produce output, or to accept more input.
pub const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// A command is closed if no request refers to it for this long.
pub const ABANDONED_AFTER: Duration = Duration::from_secs(60);

pub(crate) mod base64 {
    use super::*;

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64.encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        let text = String::deserialize(deserializer)?;
        BASE64
            .decode(text.as_bytes())
            .map_err(|error| serde::de::Error::custom(format!("not base64: {error}")))
    }
}

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TerminalSize {
    /// The number of columns.
    #[schema(maximum = 65_535)]
    pub columns: u16,
    /// The number of rows.
    #[schema(maximum = 65_535)]
    pub rows: u16,
}

/// POST `/ctrl/key/exec`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ExecRequest {
    /// The key's name.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default)]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// The program and its arguments, at most 32768 bytes together with `cwd` and `env`. They are not passed
    /// through a shell.
    #[schema(value_type = Vec<schemas::Argument>, min_items = 1)]
    pub command: Vec<String>,
    /// Whether input will follow. If false, the command's standard input is empty.
    #[serde(default)]
    pub stdin: bool,
    /// Runs the command in a terminal of this size, with `TERM=xterm-256color`. All output is then `stdout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub terminal: Option<TerminalSize>,
    /// The command's working directory. A relative path is resolved against the backend's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::Argument>)]
    pub cwd: Option<String>,
    /// Environment variables that extend or override the backend's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = schemas::Environment)]
    pub env: BTreeMap<String, String>,
    /// After this many milliseconds the drone kills the command and its children. The exit code is then 124.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::ExecTimeoutMs>)]
    pub timeout_ms: Option<u64>,
}

impl ExecRequest {
    /// Creates a request to run `command` without input, for the key `name` in the default namespace.
    pub fn new(name: impl Into<String>, command: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { name: name.into(), command: command.into_iter().map(Into::into).collect(), ..Self::default() }
    }

    builders! {
        with_namespace(namespace: impl Into<String>) = namespace.into();
        with_stdin(stdin: bool) = stdin;
        with_terminal(terminal: TerminalSize) = Some(terminal);
        with_cwd(cwd: impl Into<String>) = Some(cwd.into());
        with_env(env: BTreeMap<String, String>) = env;
        with_timeout_ms(timeout_ms: u64) = Some(timeout_ms);
    }

    /// Returns the total size of the command, its directory and its variables.
    pub fn size_bytes(&self) -> usize {
        let texts = self.command.iter().chain(&self.cwd).chain(self.env.keys()).chain(self.env.values());
        texts.map(|text| text.len() + 1).sum()
    }

    /// Checks the command and its options.
    pub fn check_command(&self) -> Result<(), FieldError> {
        if self.cwd.as_ref().is_some_and(|cwd| cwd.contains('\0')) {
            return Err(FieldError::new("cwd", "must not contain NUL"));
        }
        if self.env.keys().any(|name| name.is_empty() || name.contains(['=', '\0'])) {
            return Err(FieldError::new("env", "has a name that is empty, or contains '=' or NUL"));
        }
        if self.env.values().any(|value| value.contains('\0')) {
            return Err(FieldError::new("env", "has a value that contains NUL"));
        }
        if self.timeout_ms == Some(0) {
            return Err(FieldError::new("timeout_ms", "must be at least 1; omit it for no timeout"));
        }
        let bytes = self.size_bytes();
        let problem = if self.command.is_empty() {
            "must not be empty".to_owned()
        } else if self.command.iter().any(|argument| argument.contains('\0')) {
            "must not contain NUL".to_owned()
        } else if bytes > COMMAND_BYTES_MAX {
            format!(
                "has {bytes} bytes, at most {COMMAND_BYTES_MAX} are allowed with cwd and env; pass a script on standard input"
            )
        } else {
            return Ok(());
        };
        Err(FieldError::new("command", problem))
    }
}

/// Identifies a started command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ExecStarted {
    /// The backend in which the command runs.
    pub backend: String,
    /// The command's id, which only its caller knows.
    pub id: String,
}

/// POST `/ctrl/b/{backend}/exec/{id}/input`. An empty request serves as a keep-alive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ExecInput {
    /// The offset of `data` in the input stream. Bytes that the command already received are skipped.
    pub offset: u64,
    /// The input, at most 32768 bytes, in base64.
    #[serde(with = "base64")]
    #[schema(value_type = schemas::Chunk)]
    pub data: Vec<u8>,
    /// The input ends after `data`.
    pub end: bool,
    /// The terminal's new size.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub terminal: Option<TerminalSize>,
}

/// The response to an [`ExecInput`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ExecInputTaken {
    /// The number of input bytes that the command has received in total. Resend any later bytes.
    pub offset: u64,
    /// Whether the command has stopped accepting input.
    pub closed: bool,
    /// The recommended size of the next input, in bytes. Present only if input may be sent without base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bulk_bytes: Option<usize>,
}

/// The response of GET `/ctrl/b/{backend}/exec/{id}/output`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ExecOutput {
    /// Pass as `after` to get the next output.
    pub sequence: u64,
    /// The command's standard output, in base64.
    #[serde(with = "base64")]
    #[schema(value_type = schemas::Chunk)]
    pub stdout: Vec<u8>,
    /// The command's standard error, in base64.
    #[serde(with = "base64")]
    #[schema(value_type = schemas::Chunk)]
    pub stderr: Vec<u8>,
    /// How the command exited. Present only in the last response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<ExecExit>,
}

/// How a command exited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ExecExit {
    /// The exit code, as a shell reports it: 128 plus the signal number after a signal, or 127 if the program
    /// was not found. Absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<i32>,
    /// Explains why the exit code is unknown, or why the key's files could not be saved afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Whether the command was killed because it exceeded `timeout_ms`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub timed_out: bool,
}

/// The response of DELETE `/ctrl/b/{backend}/exec/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExecClosed {
    /// Always true.
    pub updated: bool,
}

/// A controller's request to a drone about one command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ExecQuery {
    /// The backend in which the command runs.
    pub backend: String,
    /// The command's id.
    pub id: String,
    /// The requested operation.
    pub action: ExecAction,
    /// Whether the drone may use the [`crate::bulk`] encoding for its response, and offer it for input.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bulk: bool,
    /// Identifies the caller's access token to the drone's controller. It is not passed on to the drone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caller: Option<ExecCaller>,
}

/// Identifies the access token with which a caller made an exec request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ExecCaller {
    /// The digest under which the replicated state stores the token.
    pub digest: String,
    /// A log index at which the token was known to exist. If a replica has applied this index and does not
    /// find the token, the token was revoked; the replica is not just lagging.
    pub known_at_index: u64,
}

/// The operation of an [`ExecQuery`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ExecAction {
    /// Starts the command, if the backend belongs to the request's key.
    Start(ExecRequest),
    /// Writes to the command's input.
    Input(ExecInput),
    /// Asks for the output that follows this sequence number.
    Output(u64),
    /// Terminates the command and its children if they still run, and discards its state.
    Close,
    /// Like `Close`, but also kills processes that ignore SIGHUP.
    Kill,
}

/// The drone's response to an [`ExecQuery`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ExecReply {
    /// The reply to `Start`, `Close` and `Kill`.
    Done,
    /// The reply to `Input`.
    Input(ExecInputTaken),
    /// The reply to `Output`.
    Output(ExecOutput),
}

/// Why an [`ExecQuery`] failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExecFailure {
    /// For `Start`, the backend is not running. For other actions, the command is gone.
    NotFound(String),
    /// The query may or may not have taken effect. Every action except `Start` can be retried.
    Failed(String),
    /// Nothing was done, and a retry would fail too.
    Refused(String),
}

/// The outcome of an [`ExecQuery`].
pub type ExecResult = Result<ExecReply, ExecFailure>;
