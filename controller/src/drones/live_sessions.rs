//! The drone sessions of this controller, and what is asked of them from outside: whether their drones are alive, the output of
//! their backends, commands in them, and jobs on keys' files.
//!
//! A drone whose name another one holds may take it over if the other one is dead. The connection that wants the name
//! asks the other one's session, which pings its drone and answers when it hears from it.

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

/// How long a drone may take to answer a ping before another one gets its name.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a drone's new session waits for the end of its old one.
const END_TIMEOUT: Duration = Duration::from_millis(500);
/// Questions to one session that can wait.
const QUESTIONS_MAX: usize = 16;

/// Answered when the drone is heard of.
type Probe = oneshot::Sender<()>;

#[derive(Debug)]
pub enum WantedText {
    /// A backend's output and, with `follow`, what comes until it has ended.
    Output {
        backend: String,
        follow: bool,
    },
    Other(Box<TextSource>),
}

/// A request for lines of text from a drone.
#[derive(Debug)]
pub struct LogsWanted {
    pub text: WantedText,
    /// How many of the last lines.
    pub tail: usize,
    /// Gets the answers of the drone.
    pub to: mpsc::Sender<LogLines>,
}

/// What a session is to do.
#[derive(Debug)]
pub enum Asked {
    Ping,
    Logs(LogsWanted),
    Files(FilesJob, oneshot::Sender<JobResult>),
    Exec(ExecQuery, oneshot::Sender<ExecResult>),
    Code(CodeJob, oneshot::Sender<CodeResult>),
    /// Its drone has connected again.
    End,
}

#[derive(Debug)]
enum Question {
    Probe(Probe),
    Other(Box<Asked>),
}

/// The sessions by their names. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct LiveSessions(Arc<Mutex<HashMap<String, mpsc::Sender<Question>>>>);

impl LiveSessions {
    /// Adds a session, until the result is dropped.
    pub fn enter(&self, session: &str) -> LiveSession {
        let (sender, questions) = mpsc::channel(QUESTIONS_MAX);
        self.0.lock().insert(session.to_owned(), sender);
        LiveSession {
            all: self.clone(),
            session: session.to_owned(),
            heard: Instant::now(),
            questions,
            unanswered: Vec::new(),
        }
    }

    /// Whether that session is one of this controller and its drone may be alive: it answers a ping in time, or can't be asked.
    pub async fn answers(&self, session: &str) -> bool {
        let Some(sender) = self.0.lock().get(session).cloned() else { return false };
        let (probe, answer) = oneshot::channel();
        match sender.try_send(Question::Probe(probe)) {
            Ok(()) => {}
            // It is asked for much output, which says nothing about its drone. The one that wants the name tries again.
            Err(TrySendError::Full(_)) => return true,
            Err(TrySendError::Closed(_)) => return false,
        }
        matches!(tokio::time::timeout(PROBE_TIMEOUT, answer).await, Ok(Ok(())))
    }

    /// Asks that session for a backend's output. False if it is none of this controller, or too busy.
    pub fn read_logs(&self, session: &str, wanted: LogsWanted) -> bool {
        let sender = self.0.lock().get(session).cloned();
        sender.is_some_and(|sender| sender.try_send(Question::Other(Box::new(Asked::Logs(wanted)))).is_ok())
    }

    /// Has that session's drone do a job. `None` if the job was not sent, since the session is none of this controller.
    pub async fn begin_job(&self, session: &str, job: Asked) -> Option<()> {
        let sender = self.0.lock().get(session).cloned()?;
        sender.send(Question::Other(Box::new(job))).await.ok()
    }

    /// Ends that session if it is one of this controller, and waits a moment until what its drone has sent is recorded.
    pub async fn end(&self, session: &str) {
        let Some(sender) = self.0.lock().get(session).cloned() else { return };
        let _ = sender.try_send(Question::Other(Box::new(Asked::End)));
        let _ = tokio::time::timeout(END_TIMEOUT, sender.closed()).await;
    }
}

/// One session's side.
#[derive(Debug)]
pub struct LiveSession {
    all: LiveSessions,
    session: String,
    heard: Instant,
    questions: mpsc::Receiver<Question>,
    unanswered: Vec<Probe>,
}

impl LiveSession {
    /// The drone has sent something.
    pub fn hear(&mut self) {
        self.heard = Instant::now();
        for probe in self.unanswered.drain(..) {
            // The connection that asked may have given up.
            let _ = probe.send(());
        }
    }

    /// When the drone last sent something.
    pub fn heard(&self) -> Instant {
        self.heard
    }

    /// Waits for a question from outside.
    pub async fn asked(&mut self) -> Asked {
        match self.questions.recv().await {
            Some(Question::Other(asked)) => *asked,
            Some(Question::Probe(probe)) => {
                self.unanswered.retain(|probe| !probe.is_closed());
                self.unanswered.push(probe);
                Asked::Ping
            }
            // The sender is removed only when this is dropped.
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
            assert!(matches!(session.asked().await, Asked::Ping));
            session.hear();
        };
        assert!(tokio::join!(sessions.answers("s"), answering).0);
        assert!(!sessions.answers("s").await, "silent");
        drop(session);
        assert!(sessions.0.lock().is_empty());
    }

    /// Otherwise those who read output could have a live drone's name taken over, which ends all of its backends.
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
