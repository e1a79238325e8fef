//! Asks this controller's drones and proxies which controllers they can reach, and tests proxy-drone paths.

mod paths;
mod verdict;

pub use paths::{PathReply, PathTest};
pub use verdict::Voter;

use axum::extract::ws::Message;
use futures::future::join_all;
use holdfast_api::drone::MessageToDrone;
use holdfast_api::files_socket::Numbered;
use holdfast_api::proxy::MessageToProxy;
use holdfast_api::reach::{ProgramKind, ProgramReach, UrlProbe};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::{sleep, timeout};

/// Pause between asking two drones or proxies to test their connections, to spread out their TLS handshakes.
const STAGGER: Duration = Duration::from_millis(4);
const STAGGER_TOTAL_MAX: Duration = Duration::from_secs(4);
/// Timeout for a drone's or proxy's connectivity test, which takes up to 5 s and may queue behind another.
const REPLY_TIMEOUT: Duration = Duration::from_secs(11);
/// Timeout for another member's connectivity check: [`STAGGER_TOTAL_MAX`], [`REPLY_TIMEOUT`] and a margin.
pub const SURVEY_TIMEOUT: Duration = Duration::from_secs(16);
/// Maximum tested URLs kept from one reply of a drone or proxy, and maximum members kept per URL.
const PROBES_MAX: usize = 128;
const TEXT_CHARS_MAX: usize = 256;
const PATH_REPLIES_MAX: usize = 8;

/// Truncates text from a drone or proxy, and strips its control characters.
pub fn printable(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(TEXT_CHARS_MAX).collect()
}

/// Asks a member to check which controllers its drones and proxies reach. Controllers exchange it as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReachSurvey {
    pub controller: u64,
    pub voters: Vec<Voter>,
}

#[derive(Debug, Clone)]
pub struct ProbingProgram {
    pub kind: ProgramKind,
    pub cluster: String,
    pub name: String,
    /// The sender for the drone's or proxy's socket, if it supports connectivity probes.
    pub out: Option<mpsc::WeakSender<Message>>,
}

type ProbeReply = Numbered<Vec<UrlProbe>>;
type PathReplies = broadcast::Sender<Numbered<PathReply>>;

/// The drones and proxies that have a session at this controller.
#[derive(Debug, Clone, Default)]
pub struct Probers(Arc<Mutex<ProberRegistry>>);

#[derive(Debug, Default)]
struct ProberRegistry {
    sessions: BTreeMap<u64, (ProbingProgram, watch::Receiver<ProbeReply>, PathReplies)>,
    last_session: u64,
    last_request: u64,
}

impl Probers {
    /// Registers a drone or proxy as available for connection tests, until the result is dropped.
    pub fn enter(&self, program: ProbingProgram) -> Prober {
        let (latest, replies) = watch::channel(Numbered { id: 0, body: Vec::new() });
        let mut registry = self.0.lock();
        registry.last_session += 1;
        let session = registry.last_session;
        let paths = PathReplies::new(PATH_REPLIES_MAX);
        registry.sessions.insert(session, (program, replies, paths.clone()));
        Prober { all: self.clone(), session, latest, paths }
    }

    pub async fn survey(&self, survey: &ReachSurvey) -> Vec<ProgramReach> {
        let sessions: Vec<_> = self.0.lock().sessions.values().cloned().collect();
        let stagger = STAGGER.min(STAGGER_TOTAL_MAX.div_f64(sessions.len().max(1) as f64));
        let each = sessions.into_iter().zip(0_u32..).map(|((program, replies, _), position)| async move {
            sleep(stagger * position).await;
            let probes = match timeout(REPLY_TIMEOUT, self.request(&program, replies)).await {
                Ok(Some(probes)) => Ok(probes),
                Ok(None) if program.out.is_none() => Err("its version cannot probe the controllers"),
                Ok(None) => Err("its session ended before it replied"),
                Err(_) => Err("it did not reply in time"),
            };
            verdict::judge(program, survey, probes)
        });
        join_all(each).await
    }

    async fn request(
        &self,
        program: &ProbingProgram,
        mut replies: watch::Receiver<ProbeReply>,
    ) -> Option<Vec<UrlProbe>> {
        let permit = program.out.as_ref()?.upgrade()?.reserve_owned().await.ok()?;
        // Send under the lock, so that request ids increase on each socket.
        let id = {
            let mut registry = self.0.lock();
            registry.last_request += 1;
            let id = registry.last_request;
            let text = match program.kind {
                ProgramKind::Drone => serde_json::to_string(&MessageToDrone::ProbeControllers { id }),
                ProgramKind::Proxy => serde_json::to_string(&MessageToProxy::ProbeControllers { id }),
            };
            permit.send(Message::text(text.ok()?));
            id
        };
        Some(replies.wait_for(|reply| reply.id >= id).await.ok()?.body.clone())
    }
}

/// The handle through which a session delivers the results of its drone's or proxy's connection tests.
#[derive(Debug)]
pub struct Prober {
    all: Probers,
    session: u64,
    latest: watch::Sender<ProbeReply>,
    paths: PathReplies,
}

impl Prober {
    pub fn take_path_reply(&self, id: u64, body: PathReply) {
        let _ = self.paths.send(Numbered { id, body });
    }

    pub fn take_reply(&self, reply: &ProbeReply) {
        let bounded = reply.body.iter().take(PROBES_MAX).map(|probe| UrlProbe {
            url: printable(&probe.url),
            members: probe.members.iter().copied().take(PROBES_MAX).collect(),
            problem: probe.problem.as_deref().map(printable),
        });
        self.latest.send_replace(Numbered { id: reply.id, body: bounded.collect() });
    }
}

impl Drop for Prober {
    fn drop(&mut self) {
        self.all.0.lock().sessions.remove(&self.session);
    }
}
