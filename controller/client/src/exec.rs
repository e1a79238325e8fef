//! Commands that run in a key's backend.

use crate::client::{Client, not_json};
use crate::error::ClientError;
use crate::transport::{Call, Reply};
use holdfast_api::exec::{
    CHUNK_BYTES_MAX, ExecInput, ExecInputTaken, ExecOutput, ExecRequest, ExecStarted, TerminalSize,
};
use holdfast_api::{ApiErrorKind, bulk};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};

/// Timeout of one attempt. It exceeds the 9 s that a controller waits for the drone.
const ATTEMPT_MS: u64 = 12_000;

/// A command that was started by [`Client::exec`]. One task may write while another reads.
///
/// Call [`Self::close`] at the end. The drone does the same if no method is called for 60 s. If the command
/// is cut off, reads and writes fail with [`ClientError::OutcomeUnknown`].
#[derive(Debug)]
pub struct Execution {
    client: Client,
    started: ExecStarted,
    written: AtomicU64,
    /// The most bytes of the command's input to send in the next request.
    chunk_bytes: AtomicUsize,
    /// Whether the last write failed or was cancelled.
    is_input_cut: AtomicBool,
    sequence: AtomicU64,
}

impl Client {
    /// Starts a command in the key's running backend, with the backend's user, variables, files and limits.
    /// Waits if the backend is still starting. A request that may have arrived is not retried, so that the
    /// command never runs twice; the error is then [`ClientError::OutcomeUnknown`].
    pub async fn exec(&self, request: &ExecRequest) -> Result<Execution, ClientError> {
        let call = Call {
            attempt_ms: ATTEMPT_MS,
            is_repeatable: false,
            ..self.post(["ctrl", "key", "exec"], request)?
        };
        let started = loop {
            match self.run(&call).await {
                // Retry without a pause, since the controller has already waited for the backend.
                Err(error) if error.kind() == Some(ApiErrorKind::ChangeInProgress) => {}
                reply => break reply?.json()?,
            }
        };
        Ok(Execution {
            client: self.clone(),
            started,
            written: 0.into(),
            chunk_bytes: CHUNK_BYTES_MAX.into(),
            is_input_cut: false.into(),
            sequence: 0.into(),
        })
    }
}

impl Execution {
    /// Returns the id of the backend in which the command runs.
    pub fn backend(&self) -> &str {
        &self.started.backend
    }

    fn path<'a>(&'a self, last: Option<&'a str>) -> impl Iterator<Item = &'a str> {
        ["ctrl", "b", &self.started.backend, "exec", &self.started.id].into_iter().chain(last)
    }

    /// Sends a request about the command, retrying while the drone is disconnected, as after a leader change.
    async fn ask_drone(&self, call: Call) -> Result<Reply, ClientError> {
        let call = Call { attempt_ms: ATTEMPT_MS, retries_overloaded: true, ..call };
        self.client.run(&call).await.map_err(|error| match error {
            _ if error.kind() == Some(ApiErrorKind::InvalidRequest) => error,
            // Convert these errors to `OutcomeUnknown`: they mean "nothing ran", but the command has started.
            ClientError::Unreachable { .. } | ClientError::Refused(..) => ClientError::OutcomeUnknown {
                detail: format!("the command has started, and can no longer be reached: {error}"),
            },
            _ => error,
        })
    }

    async fn send(&self, fill: impl FnOnce(&mut ExecInput)) -> Result<ExecInputTaken, ClientError> {
        let mut input = ExecInput::default();
        fill(&mut input);
        input.offset = self.written.load(Relaxed);
        let content_type = (input.data.len() > CHUNK_BYTES_MAX).then_some(bulk::MEDIA_TYPE);
        let body = Some(bulk::encode(input).map_err(not_json)?.into());
        let call = Call { body, content_type, ..self.client.post_without_body(self.path(Some("input"))) };
        self.ask_drone(call).await?.json()
    }

    /// Writes `bytes` to the command's input. Returns false if the command accepts no more input.
    ///
    /// Each call takes a round trip, so write a large input in pieces of a megabyte or more.
    pub async fn write(&self, mut bytes: &[u8]) -> Result<bool, ClientError> {
        self.is_input_cut.store(true, Relaxed);
        while !bytes.is_empty() {
            let chunk = &bytes[..bytes.len().min(self.chunk_bytes.load(Relaxed))];
            let taken = self.send(|input| input.data = chunk.to_vec()).await?;
            if taken.closed {
                break;
            }
            self.chunk_bytes.store(taken.bulk_bytes.unwrap_or(CHUNK_BYTES_MAX), Relaxed);
            let count = taken.offset.saturating_sub(self.written.swap(taken.offset, Relaxed));
            bytes = bytes.get(count as usize..).unwrap_or_default();
        }
        self.is_input_cut.store(false, Relaxed);
        Ok(bytes.is_empty())
    }

    /// Closes the command's input. Fails if the last write failed or was cancelled, so that the command does
    /// not take truncated input for complete.
    pub async fn end_input(&self) -> Result<(), ClientError> {
        if self.is_input_cut.load(Relaxed) {
            let detail = "the last write did not complete, so the input is not ended; close the command";
            return Err(ClientError::OutcomeUnknown { detail: detail.to_owned() });
        }
        while !self.send(|input| input.end = true).await?.closed {}
        Ok(())
    }

    /// Resizes the command's terminal.
    pub async fn resize(&self, size: TerminalSize) -> Result<(), ClientError> {
        self.send(|input| input.terminal = Some(size)).await.map(drop)
    }

    /// Keeps the command from being closed as abandoned while the caller is not reading.
    pub async fn keep_alive(&self) -> Result<(), ClientError> {
        self.send(|_| {}).await.map(drop)
    }

    /// Waits for the next output. The last output has `exit`, and arrives once the key's files are saved.
    pub async fn read(&self) -> Result<ExecOutput, ClientError> {
        loop {
            let query = vec![("after", self.sequence.load(Relaxed).to_string())];
            let call =
                Call { query, accept: Some(bulk::MEDIA_TYPE), ..self.client.get(self.path(Some("output"))) };
            let output = self.ask_drone(call).await?.decode(bulk::decode::<ExecOutput>)?;
            self.sequence.store(output.sequence, Relaxed);
            if !output.stdout.is_empty() || !output.stderr.is_empty() || output.exit.is_some() {
                return Ok(output);
            }
        }
    }

    /// Makes the drone forget the command. A command that still runs is terminated, with its children.
    pub async fn close(self) -> Result<(), ClientError> {
        self.client.run(&self.client.delete(self.path(None))).await.map(drop)
    }
}
