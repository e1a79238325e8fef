//! Streams backends' output to the controller that requests it.
//!
//! Output is sent in small messages at low priority, so that heartbeats and renewals get through a slow link.

use crate::logs::output_reader::Output;
use holdfast_api::drone::{LogLines, MessageFromDrone, ReadLogs};
use holdfast_api::limits::LOGS_BYTES_MAX;
use std::collections::HashMap;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

/// Limit on concurrent readers. Further requests get an error.
const READERS_MAX: usize = 16;
/// Maximum output per message. Longer lines are split.
const MESSAGE_BYTES_MAX: usize = 16 * 1024;
// A message must still fit after lossy UTF-8 decoding, which turns an invalid byte into three.
const _: () = assert!(3 * MESSAGE_BYTES_MAX < LOGS_BYTES_MAX);

#[derive(Debug, Default)]
pub struct LogReaders {
    tasks: HashMap<u64, AbortHandle>,
    session: Option<mpsc::Sender<MessageFromDrone>>,
}

impl LogReaders {
    pub fn begin_session(&mut self, session: mpsc::Sender<MessageFromDrone>) {
        self.session = Some(session);
    }

    /// Starts streaming output for `request`, replacing any earlier request with the same id.
    pub fn read(&mut self, request: &ReadLogs, output: impl FnOnce() -> Output) {
        let Some(session) = self.session.clone() else { return };
        self.tasks.retain(|_, task| !task.is_finished());
        if let Some(earlier) = self.tasks.remove(&request.id) {
            earlier.abort();
        }
        if request.is_end() {
            return;
        }
        let reader = Reader { id: request.id, session };
        let task = if self.tasks.len() < READERS_MAX {
            tokio::spawn(reader.pass_on(output()))
        } else {
            tokio::spawn(async move {
                let problem = format!("this drone already has {READERS_MAX} output readers");
                reader.send(Vec::new(), true, Some(problem)).await;
            })
        };
        self.tasks.insert(request.id, task.abort_handle());
    }

    pub fn end_all(&mut self) {
        for (_, task) in self.tasks.drain() {
            task.abort();
        }
    }
}

struct Reader {
    id: u64,
    session: mpsc::Sender<MessageFromDrone>,
}

impl Reader {
    async fn pass_on(self, mut output: Output) {
        let mut unsent = Vec::new();
        let (mut problem, mut is_first) = (None, true);
        while let Some(piece) = output.recv().await {
            match piece {
                Ok(bytes) => unsent.extend(bytes),
                Err(error) => {
                    problem = Some(error.to_string());
                    break;
                }
            }
            // Send an empty message first as a sign of life, since the lines may be slow to arrive.
            if std::mem::take(&mut is_first) && !self.send(Vec::new(), false, None).await {
                return;
            }
            loop {
                let lines = take_lines(&mut unsent);
                if lines.is_empty() {
                    break;
                }
                if !self.send(lines, false, None).await {
                    return;
                }
            }
        }
        let last = if unsent.is_empty() { Vec::new() } else { vec![text(&unsent)] };
        self.send(last, true, problem).await;
    }

    /// Queues a low-priority message. Returns false if the session has ended.
    async fn send(&self, lines: Vec<String>, last: bool, problem: Option<String>) -> bool {
        self.session
            .send(MessageFromDrone::Logs(LogLines { id: self.id, lines, last, problem }))
            .await
            .is_ok()
    }
}

/// Removes as many whole lines from `unsent` as fit into a message. A longer line is split.
fn take_lines(unsent: &mut Vec<u8>) -> Vec<String> {
    let part = unsent.get(..MESSAGE_BYTES_MAX.min(unsent.len())).unwrap_or_default();
    let end = match part.iter().rposition(|byte| *byte == b'\n') {
        Some(end) => end + 1,
        None if unsent.len() >= MESSAGE_BYTES_MAX => MESSAGE_BYTES_MAX,
        None => return Vec::new(),
    };
    let taken: Vec<u8> = unsent.drain(..end).collect();
    let whole = taken.strip_suffix(b"\n").unwrap_or(&taken);
    whole.split(|byte| *byte == b'\n').map(text).collect()
}

fn text(line: &[u8]) -> String {
    String::from_utf8_lossy(line).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(id: u64, follow: bool) -> ReadLogs {
        ReadLogs { id, backend: "ba".into(), tail: 1, follow, source: None }
    }

    fn output(pieces: &[&[u8]]) -> Output {
        let (sender, output) = mpsc::channel(pieces.len().max(1));
        for piece in pieces {
            sender.try_send(Ok(piece.to_vec())).unwrap();
        }
        output
    }

    #[test]
    fn lines_are_whole_unless_one_is_too_long() {
        let mut unsent = b"a\n\nb\nc".to_vec();
        assert_eq!(
            (take_lines(&mut unsent), unsent.as_slice()),
            (vec!["a".into(), String::new(), "b".into()], &b"c"[..])
        );
        assert_eq!(take_lines(&mut unsent), [] as [String; 0]);
        let mut long = vec![b'x'; MESSAGE_BYTES_MAX + 1];
        assert_eq!((take_lines(&mut long).len(), long.len()), (1, 1));
    }

    #[tokio::test]
    async fn output_begins_with_a_sign_of_life_and_ends_with_the_last_line() {
        let (session, mut queue) = mpsc::channel(1);
        let mut readers = LogReaders::default();
        readers.begin_session(session);
        readers.read(&request(7, false), || output(&[b"one\ntw", b"o"]));
        for (line, last) in [(None, false), (Some("one"), false), (Some("two"), true)] {
            let lines = line.map(str::to_owned).into_iter().collect();
            assert_eq!(
                queue.recv().await,
                Some(MessageFromDrone::Logs(LogLines { id: 7, lines, last, problem: None }))
            );
        }
    }

    #[tokio::test]
    async fn a_reader_can_be_ended_and_their_number_is_bounded() {
        let (session, mut queue) = mpsc::channel(64);
        let mut readers = LogReaders::default();
        readers.begin_session(session);
        // Their output never comes.
        let (_open, mut pending): (Vec<_>, Vec<_>) = (0..=READERS_MAX).map(|_| mpsc::channel(1)).unzip();
        for id in 0..READERS_MAX as u64 {
            let output = pending.pop().unwrap();
            readers.read(&request(id, true), || output);
        }
        readers.read(&request(99, true), || panic!("there is no room"));
        let Some(MessageFromDrone::Logs(refused)) = queue.recv().await else { panic!("no output") };
        assert!(refused.last && refused.problem.is_some_and(|problem| problem.contains("16 output readers")));
        readers.read(&ReadLogs::end(3), || panic!("nothing is read"));
        let output = pending.pop().unwrap();
        while readers.tasks.len() >= READERS_MAX {
            readers.tasks.retain(|_, task| !task.is_finished());
            tokio::task::yield_now().await;
        }
        readers.read(&request(99, true), || output);
        assert_eq!(readers.tasks.len(), READERS_MAX);
    }
}
