//! The lines of JSON on a command's connection. Either side may be of another release, so they change
//! by the rules of [`crate::PROTOCOL_VERSION`].

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::fd::RawFd;
use std::path::PathBuf;

/// Name of the socket in the backend's directory.
pub const COMMAND_SOCKET: &str = "exec.sock";
/// The `TERM` of a command with a terminal.
pub const TERM: &str = "xterm-256color";

/// The drone's first line. It carries copies of the drone's descriptors: that of the input if `has_input`,
/// then those of the output.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Supervision {
    pub has_input: bool,
    pub is_terminal: bool,
    /// Set if the engine will start the command. Otherwise a [`CommandRequest`] follows.
    pub in_container: Option<EngineExec>,
}

/// A command that was created at a container engine.
#[derive(Debug, Serialize, Deserialize)]
pub struct EngineExec {
    /// The engine's Unix socket.
    pub engine: PathBuf,
    /// The engine's id for the command.
    pub id: String,
}

/// Has the guard of a process backend start the command.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct CommandRequest {
    /// Program and arguments.
    pub command: Vec<String>,
    /// The drone's descriptors of the pipes, or the terminal, for standard input, output and error. It keeps
    /// them open until the next report.
    pub streams: [RawFd; 3],
    pub is_terminal: bool,
    /// A relative path starts at the backend's working directory.
    pub cwd: Option<String>,
    /// Overrides the backend's variables.
    pub env: BTreeMap<String, String>,
}

/// The drone's lines while the command runs.
#[derive(Debug, Serialize, Deserialize)]
pub enum CommandOrder {
    /// The input is complete, so the guard closes its copy.
    EndInput,
    /// Ends the command and its children, including those that ignore SIGHUP.
    Kill,
}

/// The guard's lines.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandReport {
    Started,
    Refused(String),
    /// With the code that a shell would give. For a container, only the engine has it.
    Exited(i32),
    /// The response to a [`Supervision`].
    Supervising,
    /// The response to [`CommandOrder::Kill`], once nothing of the command is left.
    Killed,
}
