//! Programs that contend for locks: concurrent tasks of the Rust client, whose calls share requests, and plain
//! requests that wait at each controller. A lock passes between them by the leader's hand-over.

use super::site::TortureHosts;
use crate::checker::history::boot_us;
use crate::hosts::HostClient;
use futures::future::join_all;
use holdfast_api::lock::{AcquireLock, HeldLock, LockLease};
use holdfast_client::{Client, RequestOptions};
use rand::{random_bool, random_range};
use reqwest::Method;
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const KEYS: usize = 6;
/// The calls that a client begins at once.
const TASKS: usize = 4;
const WAITS_MS: [u64; 3] = [0, 300, 2_000];
const WORK_MS_MAX: u64 = 40;
const PAUSE_MS_MAX: u64 = 400;
/// The share of a client's acquisitions that are cancelled within [`WORK_MS_MAX`].
const CANCELLED_SHARE: f64 = 0.1;
/// The share of locks that are left to expire.
const ABANDONED_SHARE: f64 = 0.003;
/// How long a client retries a call, and the timeout of a plain request.
const CALL_MS_MAX: u64 = 4_000;

/// The time in which one program could rely on a lock. Times are those of the history.
#[derive(Debug)]
struct Tenure {
    held: HeldLock,
    granted_us: u64,
    /// When the release began, or the hard deadline if that was earlier.
    ended_us: u64,
}

/// The tenures of all lockers.
pub(super) struct Lockers(Vec<Tenure>);

impl Lockers {
    /// Acquires and releases locks until the run stops.
    pub(super) async fn run(site: &TortureHosts, stop: &Arc<AtomicBool>) -> Self {
        let urls = Vec::from_iter(site.controllers.iter().map(|node| node.url.clone()));
        let clients =
            site.clients.iter().map(|host| host.handle().spawn(run_client(urls.clone(), Arc::clone(stop))));
        let hosts = site.clients.iter().cycle();
        let waiters = urls.iter().zip(hosts).map(|(url, host)| run_waiter(host.client(), url, stop));
        let (of_clients, of_waiters) = tokio::join!(join_all(clients), join_all(waiters));
        let of_clients = of_clients.into_iter().map(|tenures| tenures.expect("a locker's task"));
        Self(of_clients.chain(of_waiters).flatten().collect())
    }

    /// Adds its problems, and returns its line of the report.
    pub(super) fn judge(mut self, problems: &mut Vec<String>) -> String {
        if self.0.is_empty() {
            problems.push("no locker has got a lock".to_owned());
        }
        self.0.sort_by_key(|tenure| (tenure.held.name.clone(), tenure.held.token));
        for tenures in self.0.chunk_by(|one, next| one.held.name == next.held.name) {
            let mut last = &tenures[0];
            for [before, next] in tenures.array_windows() {
                if before.held.token == next.held.token {
                    problems.push(format!("two lockers have got one token: {before:?} and {next:?}"));
                } else if next.granted_us < last.ended_us {
                    problems.push(format!("two lockers have held one key: {last:?} and {next:?}"));
                }
                if next.ended_us > last.ended_us {
                    last = next;
                }
            }
        }
        format!("{} contended locks were granted", self.0.len())
    }
}

fn any_request() -> AcquireLock {
    AcquireLock {
        name: format!("lock-{}", random_range(0..KEYS)),
        namespace: "lockers".to_owned(),
        holder: "torture".to_owned(),
        wait_ms: Some(WAITS_MS[random_range(0..WAITS_MS.len())]),
        ..AcquireLock::default()
    }
}

fn up_to(max_ms: u64) -> Duration {
    Duration::from_millis(random_range(0..max_ms))
}

/// Uses a lock that was requested at `asked_us`, and then releases or abandons it.
async fn work(
    request: AcquireLock,
    lease: LockLease,
    asked_us: u64,
    release: impl AsyncFnOnce(HeldLock),
) -> Tenure {
    let granted_us = boot_us();
    let held = HeldLock { name: request.name, namespace: request.namespace, token: lease.token };
    let mut ended_us = asked_us + lease.hard_in_ms * 1_000;
    sleep(up_to(WORK_MS_MAX)).await;
    if !random_bool(ABANDONED_SHARE) {
        ended_us = ended_us.min(boot_us());
        release(held.clone()).await;
    }
    Tenure { held, granted_us, ended_us }
}

async fn run_client(urls: Vec<String>, stop: Arc<AtomicBool>) -> Vec<Tenure> {
    let options = RequestOptions { deadline_ms: CALL_MS_MAX, ..RequestOptions::default() };
    let client = Client::new(urls).expect("a client").with_options(options);
    let mut tenures = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        tenures.extend(join_all((0..TASKS).map(|_| hold_once(client.clone()))).await.into_iter().flatten());
        sleep(up_to(PAUSE_MS_MAX)).await;
    }
    tenures
}

async fn hold_once(client: Client) -> Option<Tenure> {
    let request = any_request();
    let limit = if random_bool(CANCELLED_SHARE) { up_to(WORK_MS_MAX) } else { Duration::MAX };
    let asked_us = boot_us();
    let lease = timeout(limit, client.acquire_lock(&request)).await.ok()?.ok()?;
    Some(work(request, lease, asked_us, async move |held| drop(client.release_lock(&held).await)).await)
}

/// Unlike a client, this stays at the controller at `url`, whether or not that is the leader.
async fn run_waiter(http: HostClient, url: &str, stop: &AtomicBool) -> Vec<Tenure> {
    let post = async |verb: &str, body| {
        let url = format!("{url}/ctrl/key/{verb}");
        let sent = http.try_send(Method::POST, &url, Some(body));
        timeout(Duration::from_millis(CALL_MS_MAX), sent).await.ok()?.ok()
    };
    let mut tenures = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let request = any_request();
        let asked_us = boot_us();
        if let Some(granted) = post("acquire", json!(request)).await.filter(|it| it.status.is_success()) {
            let release = async |held| drop(post("release", json!(held)).await);
            tenures.push(work(request, granted.read(), asked_us, release).await);
        }
        sleep(up_to(PAUSE_MS_MAX)).await;
    }
    tenures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenures_that_overlap_or_share_a_token_or_run_against_their_tokens_are_problems() {
        for (second, count) in [((2, 20, 30), 0), ((2, 19, 30), 1), ((1, 20, 30), 1), ((2, 0, 5), 1)] {
            let tenures = [(1, 10, 20), second].map(|(token, granted_us, ended_us)| {
                let held = HeldLock { name: "k".to_owned(), namespace: String::new(), token };
                Tenure { held, granted_us, ended_us }
            });
            let mut problems = Vec::new();
            Lockers(tenures.into()).judge(&mut problems);
            assert_eq!(problems.len(), count, "{second:?}");
        }
    }
}
