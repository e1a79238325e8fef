//! Many clients that each renew one round of locks, evenly staggered like the drones of a fleet.
//!
//! Rounds go through the Rust client, with its failover. Acquisitions use the cheaper [`HttpClient`].

use super::Cluster;
use super::http::{HttpClient, lock_headers};
use super::long_locks::acquire;
use crate::problem::{During, Result};
use holdfast_api::ControllerUrl;
use holdfast_api::lock::{NamedLock, RenewLocks};
use holdfast_client::types::RenewedLocks;
use holdfast_client::{Client, ClientTls, RequestOptions};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

/// How long a failing acquisition is retried, and the pause between its attempts.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(20);
const ACQUIRE_PAUSE: Duration = Duration::from_millis(200);
/// The time from a due renewal to the soft deadline of the default lease.
const ROUND_TIMEOUT_MS: u64 = 30_000;

/// What one client knows.
#[derive(Default)]
struct LockHolder {
    /// The name and the soft deadline of each lock, by its token.
    locks: BTreeMap<u64, (String, Instant)>,
    renewed: u64,
    slowest_round: Duration,
}

impl LockHolder {
    fn drop_lapsed(&mut self, now: Instant) {
        self.locks.retain(|_, (_, deadline)| *deadline > now);
    }

    fn record(&mut self, response: &RenewedLocks, sent: Instant, now: Instant) {
        self.drop_lapsed(now);
        self.slowest_round = self.slowest_round.max(now - sent);
        for token in &response.lost {
            self.locks.remove(token);
        }
        for lease in &response.renewed {
            for token in &lease.tokens {
                if let Some((_, deadline)) = self.locks.get_mut(token) {
                    *deadline = sent + Duration::from_millis(lease.soft_in_ms);
                    self.renewed += 1;
                }
            }
        }
    }
}

async fn renew(client: &Client, number: u32, holder: &Mutex<LockHolder>) {
    let keys: Vec<_> = holder
        .lock()
        .locks
        .iter()
        .map(|(&token, (name, _))| NamedLock { name: name.clone(), token })
        .collect();
    if keys.is_empty() {
        return;
    }
    let request = RenewLocks { round: format!("{number:032x}"), namespace: String::new(), keys };
    let sent = Instant::now();
    let response = client.renew_locks(&request).await.unwrap_or_else(|error| {
        eprintln!("a round of client {number} failed: {error}");
        RenewedLocks::default()
    });
    holder.lock().record(&response, sent, Instant::now());
}

/// The clients of a run. They renew until this is dropped.
pub struct LockHolders {
    holders: Vec<Arc<Mutex<LockHolder>>>,
    tasks: JoinSet<()>,
}

impl LockHolders {
    /// Starts `count` clients, each with its own connections.
    pub fn start(cluster: &Cluster, count: u16, every: Duration) -> Result<Self> {
        let parse = |url: &String| ControllerUrl::parse("controller", url).during(url);
        let urls = cluster.inner.urls().iter().map(parse).collect::<Result<Vec<_>>>()?;
        let tls = ClientTls::new(None, None).during("TLS")?;
        let mut all = Self { holders: Vec::new(), tasks: JoinSet::new() };
        let start = Instant::now();
        for number in 0..u32::from(count) {
            // Like a `Lease`, it waits for a slow response. Abandoning it would only add load.
            let options = RequestOptions { attempt_ms: ROUND_TIMEOUT_MS, ..RequestOptions::default() };
            let client = Client::with_tls(&urls, &tls).during("a client")?.with_options(options);
            let holder = Arc::default();
            all.holders.push(Arc::clone(&holder));
            let mut rounds = interval_at(start + every * number / u32::from(count), every);
            rounds.set_missed_tick_behavior(MissedTickBehavior::Skip);
            all.tasks.spawn(async move {
                loop {
                    rounds.tick().await;
                    renew(&client, number, &holder).await;
                }
            });
        }
        Ok(all)
    }

    /// Acquires the locks `fill-N` over `connections` connections, and deals them out to the clients in turn.
    pub async fn fill(&self, cluster: &Cluster, connections: u16, locks: u64) -> Result<()> {
        let remaining = Mutex::new((0..locks).zip(self.holders.iter().cycle()));
        let next = || remaining.lock().next();
        let connection = async || {
            let mut http = HttpClient::open(cluster.addrs[cluster.leader]).await?;
            while let Some((number, holder)) = next() {
                let name = format!("fill-{number}");
                let headers = lock_headers();
                let sent = Instant::now();
                let lease = loop {
                    match acquire(&mut http, &name, &headers).await {
                        Ok(lease) => break lease,
                        Err(problem) if sent.elapsed() > ACQUIRE_TIMEOUT => return Err(problem),
                        Err(_) => sleep(ACQUIRE_PAUSE).await,
                    }
                    http = HttpClient::open(cluster.addrs[cluster.inner.leader().await]).await?;
                };
                let deadline = sent + Duration::from_millis(lease.soft_in_ms);
                holder.lock().locks.insert(lease.token, (name, deadline));
            }
            Ok(())
        };
        futures::future::try_join_all((0..connections).map(|_| connection())).await?;
        Ok(())
    }

    /// Returns the number of locks that were never reported lost, and never reached their soft deadline.
    pub fn held(&self) -> u64 {
        let mut held = 0;
        for holder in &self.holders {
            let mut holder = holder.lock();
            holder.drop_lapsed(Instant::now());
            held += holder.locks.len() as u64;
        }
        held
    }

    /// Returns how many renewals of a lock were confirmed so far.
    pub fn renewed(&self) -> u64 {
        self.holders.iter().map(|holder| holder.lock().renewed).sum()
    }

    /// Returns the time of the slowest round that ended since the last call.
    pub fn take_slowest_round(&self) -> Duration {
        let times = self.holders.iter().map(|holder| std::mem::take(&mut holder.lock().slowest_round));
        times.max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::lock::SharedLease;

    #[test]
    fn a_lock_lapses_if_it_is_lost_or_confirmed_late_or_not_confirmed() {
        let sent = Instant::now();
        let at = |seconds| sent + Duration::from_secs(seconds);
        let locks =
            [(1, 30), (2, 1), (3, 30), (4, 50)].map(|(token, soft)| (token, (String::new(), at(soft))));
        let mut holder = LockHolder { locks: locks.into(), ..LockHolder::default() };
        let lease =
            SharedLease { renew_in_ms: 10_000, soft_in_ms: 40_000, hard_in_ms: 50_000, tokens: vec![1, 2] };
        holder.record(
            &RenewedLocks { renewed: vec![lease], prevented: vec![], lost: vec![4], stopped: vec![] },
            sent,
            at(2),
        );
        holder.drop_lapsed(at(39));
        assert_eq!(holder.locks, [(1, (String::new(), at(40)))].into());
    }
}
