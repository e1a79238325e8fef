//! Passes backends' output from the drone to HTTP readers.
//!
//! A slow reader never delays the session. Lines that do not fit in its buffer are replaced by a line that
//! says so, and the last message to that reader has `problem` set.

use super::drone::Drone;
use crate::drones::live_sessions::{LogsWanted, WantedText};
use crate::websocket::End;
use holdfast_api::drone::{LogLines, MessageToDrone, ReadLogs};
use holdfast_types::PendingRequests;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

const SKIPPED: &str = "[holdfast: lines were dropped here, because they were not read in time]";

#[derive(Debug, Default)]
pub struct Logs {
    readers: PendingRequests<Reader>,
}

#[derive(Debug)]
struct Reader {
    to: mpsc::Sender<LogLines>,
    has_skipped: bool,
    /// Whether any lines were ever dropped for this reader.
    has_gap: bool,
}

impl Logs {
    pub fn begin(&mut self, wanted: LogsWanted, drone: &mut Drone) -> Result<(), End> {
        let LogsWanted { text, tail, to } = wanted;
        let id = self.readers.insert(Reader { to, has_skipped: false, has_gap: false });
        drone.send(&MessageToDrone::ReadLogs(match text {
            WantedText::Output { backend, follow } => ReadLogs { id, backend, tail, follow, source: None },
            WantedText::Other(source) => {
                ReadLogs { id, backend: String::new(), tail, follow: false, source: Some(source) }
            }
        }))
    }

    /// Delivers lines from the drone to their reader, dropping them if its buffer is full.
    pub fn take(&mut self, mut logs: LogLines) {
        let Some(reader) = self.readers.get_mut(logs.id) else { return };
        let (id, last) = (logs.id, logs.last);
        if reader.has_skipped {
            logs.lines.insert(0, SKIPPED.to_owned());
        }
        if last && reader.has_gap {
            logs.problem.get_or_insert_with(|| "lines were dropped from this output".to_owned());
        }
        match reader.to.try_send(logs) {
            Ok(()) => reader.has_skipped = false,
            Err(TrySendError::Full(_)) => (reader.has_skipped, reader.has_gap) = (true, true),
            // The reader is gone. `tidy` will notify the drone.
            Err(TrySendError::Closed(_)) => return,
        }
        if last {
            self.readers.remove(id);
        }
    }

    /// Removes disconnected readers, and tells the drone to stop sending their output.
    pub fn tidy(&mut self, drone: &mut Drone) -> Result<(), End> {
        let gone = self.readers.remove_if(|reader| reader.to.is_closed());
        gone.into_iter().try_for_each(|(id, _)| drone.send(&MessageToDrone::ReadLogs(ReadLogs::end(id))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(id: u64, line: &str, last: bool) -> LogLines {
        LogLines { id, lines: vec![line.to_owned()], last, problem: None }
    }

    #[test]
    fn a_slow_reader_misses_lines_and_is_told_so() {
        let (to, mut reader) = mpsc::channel(1);
        let mut logs = Logs::default();
        logs.readers.insert(Reader { to, has_skipped: false, has_gap: false });
        for line in ["one", "two", "three"] {
            logs.take(lines(1, line, false));
        }
        logs.take(lines(2, "of no reader", false));
        assert_eq!(reader.try_recv().unwrap().lines, ["one"]);
        logs.take(lines(1, "four", true));
        let last = reader.try_recv().unwrap();
        assert_eq!(last.lines, [SKIPPED, "four"]);
        assert!(last.problem.is_some());
        assert!(logs.readers.is_empty());
    }
}
