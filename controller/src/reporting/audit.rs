//! The audit log: a line of JSON for each administrative act.
//!
//! ```text
//! {"time_ms":1797612730123,"who":"alice","address":"10.0.0.9","what":"DELETE /ctrl/cluster/members/2","outcome":"ok",
//!  "request_id":"rq-…","body":null}
//! ```
//!
//! A dedicated thread writes the file, so requests never block. Lines that cannot be written go to the
//! controller's log (invariant 9). A graceful stop flushes the queue; a kill loses it.

use holdfast_api::message::hide_arguments;
use holdfast_logging::clean_json;
use holdfast_types::time::WallTime;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

const WAITING_MAX: usize = 1024;
/// How long a stopping controller waits for the queue to be flushed.
const LAST_LINES_MAX: Duration = Duration::from_secs(1);
/// Largest request body in a line. A larger body is replaced by its length.
const BODY_BYTES_MAX: usize = 4096;

/// An administrative act. It omits headers and responses, which hold the secrets.
#[derive(Debug, Serialize)]
pub struct Act<'a> {
    /// Name of the access token. `None` where the controller does not check access tokens.
    pub who: Option<&'a str>,
    pub address: Option<&'a str>,
    /// Method, path and query.
    pub what: &'a str,
    /// `ok`, or the `code` of the error.
    pub outcome: &'a str,
    pub request_id: &'a str,
    pub body: Value,
}

/// Returns a request's body for the audit log, with command arguments and variable values redacted.
pub fn shown_body(body: &[u8]) -> Value {
    if body.len() > BODY_BYTES_MAX {
        return Value::String(format!("{} bytes", body.len()));
    }
    let mut shown = serde_json::from_slice::<Value>(body).unwrap_or(Value::Null);
    if let Some(command) = shown.get_mut("command") {
        hide_arguments(command);
    }
    if let Some(env) = shown.get_mut("env") {
        let names = env.as_object().into_iter().flat_map(|variables| variables.keys());
        let names: Value = names.filter_map(|name| name.split('=').next()).collect();
        *env = names;
    }
    shown
}

/// A handle to the audit log. Dropping the last clone flushes the queued lines.
#[derive(Debug, Clone, Default)]
pub struct AuditLog(Option<Arc<Writer>>);

#[derive(Debug)]
struct Writer {
    /// The queue of lines to write. It is dropped first, so that the writer thread ends after the last line.
    lines: SyncSender<String>,
    _end: ThreadEnd,
}

/// Waits on drop for the writer thread to end, with a timeout in case the file blocks.
#[derive(Debug)]
struct ThreadEnd {
    /// Disconnects when the writer thread ends. Nothing is ever sent on it.
    ended: Mutex<Receiver<()>>,
    wait_max: Duration,
}

impl Drop for ThreadEnd {
    fn drop(&mut self) {
        let ended = self.ended.get_mut();
        if ended.recv_timeout(self.wait_max) == Err(RecvTimeoutError::Timeout) {
            tracing::error!("the last lines of the audit log were not written in time");
        }
    }
}

impl AuditLog {
    /// Starts writing to `file`, or to the controller's log if there is none.
    pub fn start(file: Option<PathBuf>) -> Self {
        file.map_or(Self(None), |file| Self::to_file(file, LAST_LINES_MAX))
    }

    fn to_file(file: PathBuf, wait_max: Duration) -> Self {
        let (lines, waiting) = sync_channel::<String>(WAITING_MAX);
        let (running, ended) = sync_channel(0);
        let write = move || {
            for line in waiting {
                if let Err(error) = append(&file, &line) {
                    tracing::error!(file = %file.display(), %error, "the audit log can't be written");
                    to_log(&line);
                }
            }
            drop(running);
        };
        match std::thread::Builder::new().name("audit".to_owned()).spawn(write) {
            Ok(_) => {
                Self(Some(Arc::new(Writer { lines, _end: ThreadEnd { ended: Mutex::new(ended), wait_max } })))
            }
            Err(error) => {
                tracing::error!(%error, "failed to start the audit log's thread; audit lines go to this log");
                Self(None)
            }
        }
    }

    pub fn record(&self, act: &Act<'_>) {
        #[derive(Serialize)]
        struct Line<'a> {
            time_ms: WallTime,
            #[serde(flatten)]
            act: &'a Act<'a>,
        }
        let line = match serde_json::to_string(&Line { time_ms: WallTime::now(), act }) {
            Ok(line) => clean_json(&line).into_owned(),
            Err(error) => return tracing::error!(%error, ?act, "an audit line can't be written as JSON"),
        };
        match &self.0 {
            None => to_log(&line),
            Some(writer) => {
                if let Err(unsent) = writer.lines.try_send(line) {
                    let (TrySendError::Full(line) | TrySendError::Disconnected(line)) = unsent;
                    to_log(&line);
                }
            }
        }
    }
}

fn to_log(line: &str) {
    tracing::info!(target: "holdfast::audit", "{line}");
}

/// Appends a line. Reopens the file each time, so that it can be rotated at any time.
fn append(file: &Path, line: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().create(true).append(true).mode(0o600).open(file)?;
    // Use a single write, so that a line is whole or absent unless the disk is full.
    file.write_all(format!("{line}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::time::Instant;

    fn act(who: &str) -> Act<'_> {
        let (what, body) = ("POST /ctrl/tokens", json!({"name": "x\n"}));
        Act { who: Some(who), address: None, what, outcome: "ok", request_id: "rq-1", body }
    }

    #[test]
    fn each_act_is_one_line_also_after_the_file_was_moved() {
        let dir = tempfile::tempdir().unwrap();
        let (file, moved) = (dir.path().join("audit"), dir.path().join("audit.1"));
        let log = AuditLog::start(Some(file.clone()));
        let line = |file: &Path| {
            let end = Instant::now() + Duration::from_secs(10);
            loop {
                match std::fs::read_to_string(file) {
                    Ok(text) if text.ends_with('\n') => return serde_json::from_str::<Value>(&text).unwrap(),
                    _ if Instant::now() > end => panic!("nothing was written"),
                    _ => std::thread::sleep(Duration::from_millis(2)),
                }
            }
        };
        log.record(&act("alice"));
        assert_eq!(line(&file)["who"], "alice");
        std::fs::rename(&file, &moved).unwrap();
        log.record(&act("bob"));
        assert_eq!(line(&file)["who"], "bob");
        assert_eq!(line(&moved)["who"], "alice");
    }

    #[test]
    fn hidden_characters_are_escaped_in_the_file_and_keep_their_values() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let who = "a\u{202e}b\u{2028}c\u{9b}";
        AuditLog::to_file(file.path().to_owned(), Duration::from_secs(60)).record(&act(who));
        let line = std::fs::read_to_string(&file).unwrap();
        assert!(line.contains(r#""a\u202eb\u2028c\u009b""#), "{line:?}");
        assert_eq!(serde_json::from_str::<Value>(&line).unwrap()["who"], who);
    }

    #[test]
    fn lines_that_still_wait_are_written_before_the_end() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("audit");
        let log = AuditLog::to_file(file.clone(), Duration::from_secs(60));
        let Some(writer) = &log.0 else { panic!("it has no thread") };
        // Faster than the thread opens the file.
        (0..WAITING_MAX).for_each(|_| writer.lines.try_send(String::new()).unwrap());
        drop(log);
        assert_eq!(std::fs::read_to_string(file).unwrap().lines().count(), WAITING_MAX);
    }

    /// A pipe that no one reads blocks its writer forever.
    #[test]
    fn a_file_that_blocks_delays_no_one() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        for file in [pipe, PathBuf::from("/dev/full"), dir.path().join("none/audit")] {
            let log = AuditLog::start(Some(file));
            for _ in 0..2 * WAITING_MAX {
                log.record(&act("alice"));
            }
        }
    }

    #[test]
    fn a_long_body_is_left_out() {
        assert_eq!(shown_body(b"{\"a\":1}"), json!({"a": 1}));
        assert_eq!(shown_body(b""), Value::Null);
        assert_eq!(shown_body(&[b' '; BODY_BYTES_MAX + 1]), json!("4097 bytes"));
    }
}
