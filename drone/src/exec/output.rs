//! Buffers a command's output for its caller. The next response fills while the previous one is in flight.

use super::pace;
use crate::runtime::command::OutputPiece;
use holdfast_api::exec::{CHUNK_BYTES_MAX, ExecExit, ExecFailure, ExecOutput};
use std::mem::take;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};

#[derive(Default)]
struct Unread {
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    exit: Option<ExecExit>,
    bytes_max: usize,
}

impl Unread {
    fn bytes(&self) -> usize {
        self.stdout.len() + self.stderr.len()
    }

    fn room_for(&self, piece: &OutputPiece) -> usize {
        let room = self.bytes_max.saturating_sub(self.bytes());
        match piece {
            OutputPiece::Stdout(_) => room,
            OutputPiece::Stderr(_) => room.min(CHUNK_BYTES_MAX - self.stderr.len()),
        }
    }
}

pub(super) struct OutputWriter(watch::Sender<Unread>);

pub(super) struct OutputReader {
    unread: watch::Sender<Unread>,
    /// The last response, which may be requested again.
    last: ExecOutput,
    last_at: Instant,
}

pub(super) fn output_buffer() -> (OutputWriter, OutputReader) {
    let unread = watch::Sender::new(Unread { bytes_max: CHUNK_BYTES_MAX, ..Unread::default() });
    let writer = OutputWriter(unread.clone());
    (writer, OutputReader { unread, last: ExecOutput::default(), last_at: Instant::now() })
}

impl OutputWriter {
    /// Copies `pieces` into the buffer until the channel closes, waiting whenever the buffer is full.
    pub(super) async fn fill(&self, mut pieces: mpsc::Receiver<OutputPiece>) {
        let mut changes = self.0.subscribe();
        while let Some(piece) = pieces.recv().await {
            let (OutputPiece::Stdout(bytes) | OutputPiece::Stderr(bytes)) = &piece;
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                drop(changes.wait_for(|unread| unread.room_for(&piece) > 0).await);
                self.0.send_modify(|unread| {
                    let (fitting, later) = rest.split_at(unread.room_for(&piece).min(rest.len()));
                    match &piece {
                        OutputPiece::Stdout(_) => unread.stdout.extend_from_slice(fitting),
                        OutputPiece::Stderr(_) => unread.stderr.extend_from_slice(fitting),
                    }
                    rest = later;
                });
            }
        }
    }

    pub(super) fn end(&self, exit: ExecExit) {
        self.0.send_modify(|unread| unread.exit = Some(exit));
    }
}

impl OutputReader {
    /// Returns the response after the sequence number `after`, or an empty one at `until`. Cancel-safe.
    pub(super) async fn read(
        &mut self,
        after: u64,
        share_bytes: usize,
        until: Instant,
    ) -> Result<ExecOutput, ExecFailure> {
        let sequence = self.last.sequence;
        if after == sequence && self.last.exit.is_none() {
            let bytes_max = pace::next_bytes(self.last.stdout.len(), self.last_at.elapsed(), share_bytes);
            let mut changes = self.unread.subscribe();
            let arrival = changes.wait_for(|unread| unread.bytes() > 0 || unread.exit.is_some());
            if timeout_at(until, arrival).await.is_err() {
                // No output arrived in time. Keep the sequence number, so that a retry of this read is valid.
                return Ok(ExecOutput { sequence, ..ExecOutput::default() });
            }
            let mut next = ExecOutput { sequence: sequence + 1, ..ExecOutput::default() };
            self.unread.send_modify(|unread| {
                // Send the exit status only in a response without output. Callers rely on that.
                if unread.bytes() == 0 {
                    next.exit = unread.exit.take();
                }
                next.stdout = take(&mut unread.stdout);
                next.stderr = take(&mut unread.stderr);
                unread.bytes_max = bytes_max;
            });
            self.last = next;
            self.last_at = Instant::now();
        } else if after != sequence && Some(after) != sequence.checked_sub(1) {
            return Err(ExecFailure::Refused(format!("the last output has the sequence number {sequence}")));
        }
        Ok(self.last.clone())
    }
}
