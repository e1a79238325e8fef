//! This controller's drone sessions, and the requests that other tasks send them: liveness probes, backends'
//! output, commands in backends, and jobs on keys' files.
//!
//! A new drone may take the name of a dead one. To check that it is dead, the new connection probes the old
//! session, which pings its drone and responds if the drone answers.

use holdfast_api::code::{CodeJob, CodeResult};
use holdfast_api::drone::LogLines;
use holdfast_api::exec::{ExecQuery, ExecResult};
use holdfast_api::files_socket::{FilesJob, JobResult};
use holdfast_api::output::TextSource;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

/// How long a connected drone has to answer a ping before a new drone may take over its name.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a drone's new session waits for the end of its old one.
const END_TIMEOUT: Duration = Duration::from_millis(500);
const REQUESTS_MAX: usize = 16;

/// A liveness probe, which is completed when the drone next sends anything.
type Probe = oneshot::Sender<()>;

#[derive(Debug)]
pub enum WantedText {
    /// A backend's output. With `follow`, it is streamed until the backend terminates.
    Output {
        backend: String,
        follow: bool,
    },
    Other(Box<TextSource>),
}

#[derive(Debug)]
pub struct LogsWanted {
    pub text: WantedText,
    /// Number of most recent log lines to send.
    pub tail: usize,
    pub to: mpsc::Sender<LogLines>,
}

#[derive(Debug)]
pub enum SessionRequest {
    Ping,
    Logs(LogsWanted),
    Files(FilesJob, oneshot::Sender<JobResult>),
    Exec(ExecQuery, oneshot::Sender<ExecResult>),
    Code(CodeJob, oneshot::Sender<CodeResult>),
    /// End the session, because its drone has reconnected.
    End,
}

#[derive(Debug)]
enum Incoming {
    Probe(Probe),
    Other(Box<SessionRequest>),
}

/// The request queues of this controller's drone sessions, by session id.
#[derive(Debug, Clone, Default)]
pub struct LiveSessions(Arc<Mutex<HashMap<String, mpsc::Sender<Incoming>>>>);

impl LiveSessions {
    /// Registers a session until the returned value is dropped.
    pub fn enter(&self, session: &str) -> LiveSession {
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        self.0.lock().insert(session.to_owned(), sender);
        LiveSession {
            all: self.clone(),
            session: session.to_owned(),
            heard: Instant::now(),
            requests,
            unanswered: Vec::new(),
        }
    }

    /// Returns true if `session` is on this controller and its drone answers a ping, or its queue is full.
    pub async fn answers(&self, session: &str) -> bool {
        let Some(sender) = self.0.lock().get(session).cloned() else { return false };
        let (probe, answer) = oneshot::channel();
        match sender.try_send(Incoming::Probe(probe)) {
            Ok(()) => {}
            // A full queue says nothing about the drone, so assume that it is alive. The caller retries.
            Err(TrySendError::Full(_)) => return true,
            Err(TrySendError::Closed(_)) => return false,
        }
        matches!(tokio::time::timeout(PROBE_TIMEOUT, answer).await, Ok(Ok(())))
    }

    /// Requests lines of text from `session`. Returns false if it is not on this controller or is too busy.
    pub fn read_logs(&self, session: &str, wanted: LogsWanted) -> bool {
        let sender = self.0.lock().get(session).cloned();
        sender.is_some_and(|sender| {
            sender.try_send(Incoming::Other(Box::new(SessionRequest::Logs(wanted)))).is_ok()
        })
    }

    /// Sends a job to the session's drone. Returns `None` if the session is not on this controller.
    pub async fn begin_job(&self, session: &str, job: SessionRequest) -> Option<()> {
        let sender = self.0.lock().get(session).cloned()?;
        sender.send(Incoming::Other(Box::new(job))).await.ok()
    }

    /// Ends the session if this controller has it, and waits briefly until its last messages are recorded.
    pub async fn end(&self, session: &str) {
        let Some(sender) = self.0.lock().get(session).cloned() else { return };
        let _ = sender.try_send(Incoming::Other(Box::new(SessionRequest::End)));
        let _ = tokio::time::timeout(END_TIMEOUT, sender.closed()).await;
    }
}

#[derive(Debug)]
pub struct LiveSession {
    all: LiveSessions,
    session: String,
    heard: Instant,
    requests: mpsc::Receiver<Incoming>,
    unanswered: Vec<Probe>,
}

impl LiveSession {
    /// Notes that the drone sent a message, and completes all pending probes.
    pub fn hear(&mut self) {
        self.heard = Instant::now();
        for probe in self.unanswered.drain(..) {
            let _ = probe.send(());
        }
    }

    pub fn heard(&self) -> Instant {
        self.heard
    }

    pub async fn next_request(&mut self) -> SessionRequest {
        match self.requests.recv().await {
            Some(Incoming::Other(request)) => *request,
            Some(Incoming::Probe(probe)) => {
                self.unanswered.retain(|probe| !probe.is_closed());
                self.unanswered.push(probe);
                SessionRequest::Ping
            }
            // Unreachable: the channel's sender is removed only when `self` is dropped.
            None => std::future::pending().await,
        }
    }
}

impl Drop for LiveSession {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_session_answers_a_probe_or_counts_as_dead() {
        let sessions = LiveSessions::default();
        assert!(!sessions.answers("s").await, "unknown");
        let mut session = sessions.enter("s");
        let answering = async {
            assert!(matches!(session.next_request().await, SessionRequest::Ping));
            session.hear();
        };
        assert!(tokio::join!(sessions.answers("s"), answering).0);
        assert!(!sessions.answers("s").await, "silent");
        drop(session);
        assert!(sessions.0.lock().is_empty());
    }

    /// Otherwise log readers could cause a live drone to lose its name, and with it all its backends.
    #[tokio::test]
    async fn a_session_that_is_asked_for_much_output_does_not_count_as_dead() {
        let sessions = LiveSessions::default();
        let _session = sessions.enter("s");
        let wanted = || LogsWanted {
            text: WantedText::Output { backend: "ba".into(), follow: false },
            tail: 1,
            to: mpsc::channel(1).0,
        };
        while sessions.read_logs("s", wanted()) {}
        assert!(sessions.answers("s").await);
    }
}
