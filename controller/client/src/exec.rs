//! Commands that run in a key's backend.

use crate::client::Client;
use crate::error::ClientError;
use crate::transport::Call;
use holdfast_api::ApiErrorKind;
use holdfast_api::exec::{
    CHUNK_BYTES_MAX, ExecInput, ExecInputTaken, ExecOutput, ExecRequest, ExecStarted, TerminalSize,
};
use serde::de::DeserializeOwned;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A controller waits up to 9 s for the drone.
const ATTEMPT_MS: u64 = 12_000;

/// A command that was started by [`Client::exec`]. One task may write while another reads.
///
/// Call [`Self::close`] at the end. The command gets SIGHUP if no method is called for 60 s.
#[derive(Debug)]
pub struct Execution {
    client: Client,
    started: ExecStarted,
    written: AtomicU64,
    sequence: AtomicU64,
}

impl Client {
    /// Starts a command in the key's running backend, with its user, variables, files and limits. It is never started twice, so the
    /// error may be an unknown outcome.
    pub async fn exec(&self, request: &ExecRequest) -> Result<Execution, ClientError> {
        let call = Call {
            attempt_ms: ATTEMPT_MS,
            is_repeatable: false,
            ..self.post(["ctrl", "key", "exec"], request)?
        };
        let started = self.run(&call).await?.json()?;
        Ok(Execution { client: self.clone(), started, written: 0.into(), sequence: 0.into() })
    }
}

impl Execution {
    /// The id of the backend in which it runs.
    pub fn backend(&self) -> &str {
        &self.started.backend
    }

    fn path<'a>(&'a self, last: Option<&'a str>) -> impl Iterator<Item = &'a str> {
        ["ctrl", "b", &self.started.backend, "exec", &self.started.id].into_iter().chain(last)
    }

    /// Also repeats a request while the drone is not connected, as after a change of leader.
    async fn ask_drone<T: DeserializeOwned>(&self, call: Call) -> Result<T, ClientError> {
        let call = Call { attempt_ms: ATTEMPT_MS, retries_overloaded: true, ..call };
        match self.client.run(&call).await {
            // These errors would say that nothing was done.
            Err(error)
                if matches!(error, ClientError::Unreachable { .. })
                    || matches!(error.kind(), Some(ApiErrorKind::Overloaded | ApiErrorKind::NoLeader)) =>
            {
                let detail = format!("the command has started, and can no longer be reached: {error}");
                Err(ClientError::OutcomeUnknown { detail })
            }
            reply => reply?.json(),
        }
    }

    async fn send(&self, fill: impl FnOnce(&mut ExecInput)) -> Result<ExecInputTaken, ClientError> {
        let mut input = ExecInput::default();
        fill(&mut input);
        input.offset = self.written.load(Relaxed);
        let call = self.client.post(self.path(Some("input")), &input)?;
        self.ask_drone(call).await
    }

    /// Waits until the command has got these bytes. Returns false if it takes no more input.
    pub async fn write(&self, mut bytes: &[u8]) -> Result<bool, ClientError> {
        while !bytes.is_empty() {
            let chunk = &bytes[..bytes.len().min(CHUNK_BYTES_MAX)];
            let taken = self.send(|input| input.data = chunk.to_vec()).await?;
            if taken.closed {
                return Ok(false);
            }
            let count = taken.offset.saturating_sub(self.written.swap(taken.offset, Relaxed));
            bytes = bytes.get(count as usize..).unwrap_or_default();
        }
        Ok(true)
    }

    /// Ends its input.
    pub async fn end_input(&self) -> Result<(), ClientError> {
        while !self.send(|input| input.end = true).await?.closed {}
        Ok(())
    }

    /// Changes the size of its terminal.
    pub async fn resize(&self, size: TerminalSize) -> Result<(), ClientError> {
        self.send(|input| input.terminal = Some(size)).await.map(drop)
    }

    /// Shows that the caller is still there, while it is not reading.
    pub async fn keep_alive(&self) -> Result<(), ClientError> {
        self.send(|_| {}).await.map(drop)
    }

    /// Waits for output. The last has `exit`, and comes once the key's files are saved.
    pub async fn read(&self) -> Result<ExecOutput, ClientError> {
        loop {
            let query = vec![("after", self.sequence.load(Relaxed).to_string())];
            let call = Call { query, ..self.client.get(self.path(Some("output"))) };
            let output: ExecOutput = self.ask_drone(call).await?;
            self.sequence.store(output.sequence, Relaxed);
            if !output.stdout.is_empty() || !output.stderr.is_empty() || output.exit.is_some() {
                return Ok(output);
            }
        }
    }

    /// Has its drone forget it. If it is still running, it gets SIGHUP.
    pub async fn close(self) -> Result<(), ClientError> {
        self.client.run(&self.client.delete(self.path(None))).await.map(drop)
    }
}
