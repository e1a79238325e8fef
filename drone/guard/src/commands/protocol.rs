//! The JSON messages on a command's connection. They change only by the rules of [`crate::PROTOCOL_VERSION`].

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::fd::RawFd;
use std::path::PathBuf;

pub const COMMAND_SOCKET: &str = "exec.sock";
pub const TERM: &str = "xterm-256color";

/// The drone's first message. It carries the command's descriptors: stdin if `has_input`, then its outputs.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Supervision {
    pub has_input: bool,
    pub is_terminal: bool,
    /// Set if the engine will start the command. Otherwise a [`CommandRequest`] follows.
    pub in_container: Option<EngineExec>,
}

/// An exec instance that was created in a container engine.
#[derive(Debug, Serialize, Deserialize)]
pub struct EngineExec {
    pub engine: PathBuf,
    pub id: String,
}

/// Asks the guard of a process backend to start a command.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct CommandRequest {
    pub command: Vec<String>,
    /// The drone's descriptors for the command's stdin, stdout and stderr, kept open until the guard replies.
    pub streams: [RawFd; 3],
    pub is_terminal: bool,
    /// The working directory. A relative path starts at the backend's working directory.
    pub cwd: Option<String>,
    /// Variables that override the backend's.
    pub env: BTreeMap<String, String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum CommandOrder {
    /// The command's input is complete, so the guard closes its own descriptor of it.
    EndInput,
    /// Ends the command and its children, even if they ignore SIGHUP.
    Kill,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandReport {
    Started,
    Refused(String),
    /// The exit code, as a shell would report it. Not sent for containers, where only the engine has it.
    Exited(i32),
    /// Acknowledges the drone's first message, a [`Supervision`].
    Supervising,
    /// The response to [`CommandOrder::Kill`], once all of the command's processes are gone.
    Killed,
}
