//! Running a command in a key's backend: the bodies of its routes, and the messages on the drone's socket.
//!
//! The command's state is at the drone, and each request about it stands alone and can be repeated. So any controller serves it, and it
//! outlasts a change of leader.

pub use crate::limits::EXEC_CHUNK_BYTES_MAX as CHUNK_BYTES_MAX;
use crate::schemas;
use data_encoding::BASE64;
use holdfast_types::{FieldError, builders};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::time::Duration;
use utoipa::ToSchema;

/// Most bytes of a command with its arguments.
pub const COMMAND_BYTES_MAX: usize = 32 * 1024;
/// How long a request for output waits for some, and one with input for room.
pub const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// A command about which no request comes for so long gets SIGHUP, and is forgotten.
pub const ABANDONED_AFTER: Duration = Duration::from_secs(60);

mod base64 {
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
    /// The program and its arguments, at most 32768 bytes together. No shell reads them.
    #[schema(value_type = Vec<schemas::Argument>, min_items = 1)]
    pub command: Vec<String>,
    /// Whether input will follow. Otherwise its standard input is empty.
    #[serde(default)]
    pub stdin: bool,
    /// Gives it a terminal of this size, and `TERM=xterm-256color`. All output is then `stdout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub terminal: Option<TerminalSize>,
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
    }

    /// Checks the command.
    pub fn check_command(&self) -> Result<(), FieldError> {
        let bytes: usize = self.command.iter().map(|argument| argument.len() + 1).sum();
        let problem = if self.command.is_empty() {
            "must not be empty".to_owned()
        } else if self.command.iter().any(|argument| argument.contains('\0')) {
            "must not contain NUL".to_owned()
        } else if bytes > COMMAND_BYTES_MAX {
            format!(
                "has {bytes} bytes, at most {COMMAND_BYTES_MAX} are allowed; pass a script on standard input"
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
    /// As a shell has it: 128 plus the number of a signal, 127 for a program that was not found. Absent if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<i32>,
    /// Present if the code is unknown, or the key's files could not be saved afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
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
    /// Sends it SIGHUP if it still runs, and forgets it.
    Close,
}

/// The drone's response to an [`ExecQuery`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ExecReply {
    /// To `Start` and `Close`.
    Done,
    /// To `Input`.
    Input(ExecInputTaken),
    /// To `Output`.
    Output(ExecOutput),
}

/// It fails in the same ways as a job on files.
pub type ExecResult = Result<ExecReply, crate::files_socket::FilesFailure>;
