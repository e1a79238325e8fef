//! A client that reads each lock at every controller as soon as its acquisition is acknowledged.
//!
//! The other clients seldom read a key just after it has changed. These reads also overlap at a controller that is slow, so they
//! arrive there while a confirmation is in flight.

use super::site::{LEASE, TortureHosts};
use crate::hosts::HostClient;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use reqwest::{Method, StatusCode};
use serde_json::json;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

const ACQUIRE_EVERY: Duration = Duration::from_millis(100);
/// A lock is never renewed, and is certainly held for this long after its request was sent.
const HELD_FOR: Duration = Duration::from_millis(LEASE.hard_terminate_ms);

/// What the reads have returned.
#[derive(Default)]
pub(super) struct FreshReads {
    found: usize,
    /// A line for each read that has missed its lock.
    stale: Vec<String>,
}

impl FreshReads {
    /// Acquires and reads locks until the run stops.
    pub(super) async fn run(site: &TortureHosts, stop: &AtomicBool) -> Self {
        let http = site.clients[0].client();
        let mut reads = Self::default();
        let mut locks = FuturesUnordered::new();
        let mut ticks = interval(ACQUIRE_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut number = 0;
        while !stop.load(Ordering::Relaxed) {
            tokio::select! {
                _ = ticks.tick() => {
                    number += 1;
                    locks.push(acquire_and_read(site, &http, number));
                }
                Some(Self { found, stale }) = locks.next() => {
                    reads.found += found;
                    reads.stale.extend(stale);
                }
            }
        }
        reads
    }

    /// Adds its problems, and returns its line of the report.
    pub(super) fn judge(self, problems: &mut Vec<String>) -> String {
        if self.found == 0 {
            problems.push("no read has followed an acquisition".to_owned());
        }
        problems.extend(self.stale);
        format!("{} reads found a lock that had just been acquired", self.found)
    }
}

async fn acquire_and_read(site: &TortureHosts, http: &HostClient, number: usize) -> FreshReads {
    let until = Instant::now() + HELD_FOR;
    let status_of = async |method, url: String, body| {
        let response = timeout_at(until, http.try_send(method, &url, body)).await.ok()?.ok()?;
        (Instant::now() < until).then_some(response.status)
    };
    let name = format!("fresh-{number}");
    let writer = &site.controllers[number % site.controllers.len()];
    let lock = json!({"name": name, "namespace": "fresh", "holder": "torture"});
    let acquired = status_of(Method::POST, format!("{}/ctrl/key/acquire", writer.url), Some(lock)).await;
    let mut reads = FreshReads::default();
    if acquired != Some(StatusCode::OK) {
        return reads;
    }
    let path = format!("/ctrl/key?name={name}&namespace=fresh");
    let sent =
        site.controllers.iter().map(|node| status_of(Method::GET, format!("{}{path}", node.url), None));
    for (node, status) in site.controllers.iter().zip(join_all(sent).await) {
        match status {
            Some(StatusCode::OK) => reads.found += 1,
            Some(StatusCode::NOT_FOUND) => {
                reads
                    .stale
                    .push(format!("a read has missed an acknowledged acquisition: {name} at {}", node.name));
            }
            _ => {}
        }
    }
    reads
}
