//! Commands that run in the backend of a key with files (`test-backend/command.rs`).
//!
//! Each makes a write that only its exit acknowledges, and leaves a process behind that keeps rewriting
//! files. The check of processes finds that one if it outlives its key, and the check of ledgers if it is not
//! stopped for a save.

use super::site::TortureHosts;
use crate::harness::binary;
use holdfast_api::exec::{ExecExit, ExecOutput, ExecStarted};
use reqwest::Method;
use serde_json::{Value, json};

/// Each waits up to 5 s.
const POLLS_MAX: usize = 6;

impl TortureHosts {
    /// Runs one command through the controller whose turn it is. It succeeds if its write is acknowledged.
    pub(super) async fn write_by_command(&self, key: &str, turn: usize) -> Result<(), String> {
        let request = json!({"name": key, "command": [binary("test-backend"), "write"]});
        let started = self.command_once(turn, Method::POST, "/ctrl/key/exec", Some(request)).await?;
        let ExecStarted { backend, id } = started.read();
        let path = format!("/ctrl/b/{backend}/exec/{id}");
        let printed = self.output_of_command(&path, turn).await;
        let _ = self.command_once(turn, Method::DELETE, &path, None).await;
        let response: Value = serde_json::from_slice(&printed?).map_err(|error| error.to_string())?;
        let token = response["SESSION_BACKEND_FENCING_TOKEN"].as_str().and_then(|token| token.parse().ok());
        let number = response["write"].as_u64().expect("the number of a write");
        self.durability.acknowledge(key, token.expect("a fencing token"), number);
        Ok(())
    }

    async fn output_of_command(&self, path: &str, turn: usize) -> Result<Vec<u8>, String> {
        let mut printed = Vec::new();
        let mut after = 0;
        for _ in 0..POLLS_MAX {
            let poll = format!("{path}/output?after={after}");
            let output: ExecOutput = self.command_once(turn, Method::GET, &poll, None).await?.read();
            printed.extend(output.stdout);
            after = output.sequence;
            match output.exit {
                Some(ExecExit { code: Some(0), problem: None, .. }) => return Ok(printed),
                Some(failure) => return Err(format!("{failure:?}")),
                None => {}
            }
        }
        Err("the command has not exited".to_owned())
    }
}
