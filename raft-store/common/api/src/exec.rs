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

/// The route that takes a command's input.
pub const INPUT_PATH: &str = "/ctrl/b/{backend}/exec/{id}/input";
/// The exit code of a command that has timed out, as with `timeout` of coreutils.
pub const TIMED_OUT_CODE: i32 = 124;
/// Most bytes of a command with its arguments, directory and variables.
pub const COMMAND_BYTES_MAX: usize = 32 * 1024;
/// How long a request for output waits for some, and one with input for room.
pub const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// A command about which no request comes for so long is closed.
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
    /// Its width.
    #[schema(maximum = 65_535)]
    pub columns: u16,
    /// Its height.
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
    /// The program and its arguments, at most 32768 bytes together with `cwd` and `env`. No shell reads them.
    #[schema(value_type = Vec<schemas::Argument>, min_items = 1)]
    pub command: Vec<String>,
    /// Whether input will follow. Otherwise its standard input is empty.
    #[serde(default)]
    pub stdin: bool,
    /// Gives it a terminal of this size, and `TERM=xterm-256color`. All output is then `stdout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub terminal: Option<TerminalSize>,
    /// Its working directory. A relative path starts at the backend's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::Argument>)]
    pub cwd: Option<String>,
    /// Variables that are added to the backend's, or replace them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = schemas::Environment)]
    pub env: BTreeMap<String, String>,
    /// After so many milliseconds the drone ends it with its children, and its exit code is 124.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::ExecTimeoutMs>)]
    pub timeout_ms: Option<u64>,
}

impl ExecRequest {
    /// A command without input, for the key of this name in the default namespace.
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

    /// The size of the command, its directory and its variables together.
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

/// Names a command that was started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ExecStarted {
    /// The backend in which it runs.
    pub backend: String,
    /// Its id, which only its caller knows.
    pub id: String,
}

/// POST `/ctrl/b/{backend}/exec/{id}/input`. An empty one only shows that the caller is still there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ExecInput {
    /// The position of `data` in the whole input. What the command has got already is skipped.
    pub offset: u64,
    /// At most 32768 bytes, in base64.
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
    /// How much of the whole input the command has got. Send the rest again.
    pub offset: u64,
    /// The command takes no more input.
    pub closed: bool,
    /// Present if the next input may be sent in bulk: how many bytes of `data` suit the link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bulk_bytes: Option<usize>,
}

/// The response of GET `/ctrl/b/{backend}/exec/{id}/output`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ExecOutput {
    /// Pass as `after` to get what follows.
    pub sequence: u64,
    /// In base64.
    #[serde(with = "base64")]
    #[schema(value_type = schemas::Chunk)]
    pub stdout: Vec<u8>,
    /// In base64.
    #[serde(with = "base64")]
    #[schema(value_type = schemas::Chunk)]
    pub stderr: Vec<u8>,
    /// Present in the last response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<ExecExit>,
}

/// How a command has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ExecExit {
    /// As a shell has it: 128 plus the number of a signal, 127 for a program that was not found. Absent if it
    /// is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<i32>,
    /// Present if the code is unknown, or the key's files could not be saved afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Whether it was ended for its `timeout_ms`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub timed_out: bool,
}

/// The response of DELETE `/ctrl/b/{backend}/exec/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExecClosed {
    /// Always true.
    pub updated: bool,
}

/// What a controller asks of a drone about one command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ExecQuery {
    /// The backend in which it runs.
    pub backend: String,
    /// The command's id.
    pub id: String,
    /// What to do.
    pub action: ExecAction,
    /// Whether the drone may respond in [`crate::bulk`], or offer that for input.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bulk: bool,
    /// For the controller that has the drone's session, which does not pass it on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caller: Option<ExecCaller>,
}

/// The access token of a request about a command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ExecCaller {
    /// Under which the state has the token.
    pub digest: String,
    /// A replica that has applied this log index and lacks the token has seen its revocation.
    pub known_at_index: u64,
}

/// See [`ExecQuery`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ExecAction {
    /// Starts it, if the backend is one of that key.
    Start(ExecRequest),
    /// Passes input on.
    Input(ExecInput),
    /// Asks for the output that follows this sequence number.
    Output(u64),
    /// Ends it with its children if it still runs, and forgets it.
    Close,
    /// As `Close`, but spares no process that ignores SIGHUP.
    Kill,
}

/// The drone's response to an [`ExecQuery`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ExecReply {
    /// To `Start`, `Close` and `Kill`.
    Done,
    /// To `Input`.
    Input(ExecInputTaken),
    /// To `Output`.
    Output(ExecOutput),
}

/// Why an [`ExecQuery`] has no reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExecFailure {
    /// For `Start`, the backend is not running. Otherwise the command was cut off.
    NotFound(String),
    /// The query may or may not have taken effect. All but `Start` can be repeated.
    Failed(String),
    /// Nothing was done, and a repetition would fail too.
    Refused(String),
}

/// The outcome of an [`ExecQuery`].
pub type ExecResult = Result<ExecReply, ExecFailure>;
