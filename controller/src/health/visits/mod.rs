//! The health check of requests that proxies fail to deliver.
//!
//! Each controller checks its proxies' reports against the state (`evidence`), and tests the path from a
//! proxy to a drone that it cannot reach. The verdict (`rules`) combines the results of all members.

mod evidence;
mod rules;

pub use rules::judge;

use crate::app::App;
use crate::blocking::read_state;
use crate::fleet::failed_visits::{self, FailedVisits};
use crate::health::certificates::own_proxies;
use crate::reach::PathTest;
use evidence::{SuspectPath, VisitEvidence};
use futures::future::join_all;
use holdfast_api::delivery::BlockedPath;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after each check of proxies' reports is this many times its duration, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Collects the reports of undelivered requests from this controller, and from `others` within `deadline`.
pub async fn gather(app: &App, others: &[u64], deadline: Duration) -> Vec<FailedVisits> {
    let ask = |member| app.ask_member(member, failed_visits::REQUEST.to_vec(), deadline);
    let fetched: Vec<Option<FailedVisits>> = join_all(others.iter().copied().map(ask)).await;
    let own = app.failed_visits.lock().clone();
    fetched.into_iter().flatten().chain([own]).collect()
}

/// Periodically evaluates the proxies' reports, and stores the result in `app.failed_visits`.
pub async fn follow_reports(app: App) {
    let (latest, suspects) = watch::channel(BTreeSet::new());
    tokio::join!(follow_keys(&app, latest), follow_paths(&app, suspects));
}

async fn follow_keys(app: &App, suspects: watch::Sender<BTreeSet<SuspectPath>>) {
    loop {
        let began = Instant::now();
        // Ignore read errors: the fleet's health check reports them.
        let evidence = read_evidence(app).await.unwrap_or_default();
        suspects.send_replace(evidence.suspects);
        let proxies = own_proxies(app);
        let templates = app.proxies.visited().lock().count(&evidence.unserved, Instant::now());
        {
            let mut visits = app.failed_visits.lock();
            visits.keys = evidence.keys;
            visits.templates = templates;
            visits.proxies = proxies;
        }
        sleep((began.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, PAUSE_MAX)).await;
    }
}

async fn read_evidence(app: &App) -> Option<VisitEvidence> {
    let reports = app.proxies.undelivered();
    if reports.is_empty() {
        return None;
    }
    let point = app.store.local();
    read_state(move || VisitEvidence::read(&point.view, point.now_ms, &reports)).await.ok()
}

/// Keeps testing suspect proxy-to-drone paths. Reports a path as blocked only after two failed tests in a
/// row, since one failure may just be a drone's restart.
async fn follow_paths(app: &App, latest: watch::Receiver<BTreeSet<SuspectPath>>) {
    let mut failed_before = BTreeSet::<SuspectPath>::new();
    loop {
        let mut suspects = latest.borrow().clone();
        let mut blocked = if suspects.is_empty() { Vec::new() } else { blocked_paths(app, &suspects).await };
        suspects.retain(|suspect| blocked.iter().any(|path| suspect.is(path)));
        blocked.retain(|path| failed_before.iter().any(|suspect| suspect.is(path)));
        failed_before = suspects;
        app.failed_visits.lock().blocked = blocked;
        sleep(INTERVAL).await;
    }
}

async fn blocked_paths(app: &App, suspects: &BTreeSet<SuspectPath>) -> Vec<BlockedPath> {
    let test = PathTest {
        drones_at: suspects.iter().map(|suspect| suspect.drones_controller).collect(),
        drones: Some(suspects.iter().map(|suspect| suspect.drone.clone()).collect()),
        proxies_at: [app.store.id()].into(),
    };
    app.probers.test_paths(&app.store, test).await.blocked
}
