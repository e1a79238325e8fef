//! A tenant that takes all it can. The other keys' checks show whether that harms them.

use super::site::TortureHosts;
use crate::hosts::CLUSTER;
use holdfast_api::BackendStatus;
use holdfast_api::http::KeyStatus;
use reqwest::Method;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// In a shorter run it stays away, since the faults leave it too little time.
const MINUTES_MIN: f64 = 2.0;
const NAMESPACE: &str = "greedy";
const MAX_BYTES: u64 = 12 << 20;
const FILL: &str = "while :; do head -c 1M /dev/urandom >>data; sleep 0.1; done";
/// In each round.
const ALARMS: usize = 50;
/// How often a round looks for the end of its backend, and how many times.
const POLL: Duration = Duration::from_secs(1);
const POLLS: usize = 10;

pub(super) struct GreedyTenant<'a> {
    site: &'a TortureHosts,
    takes_part: bool,
    /// Its backends that were killed for their limit.
    stopped: AtomicUsize,
}

impl<'a> GreedyTenant<'a> {
    pub(super) fn new(site: &'a TortureHosts, minutes: f64) -> Self {
        Self { site, takes_part: minutes >= MINUTES_MIN, stopped: AtomicUsize::new(0) }
    }

    /// In each round it rings alarms, fills a new key beyond its limit, and deletes that key. Any request may
    /// fail.
    pub(super) async fn run(&self, stop: &AtomicBool) {
        let mut undeleted = Vec::new();
        for turn in (0..).take_while(|_| self.takes_part && !stop.load(Ordering::Relaxed)) {
            let send = async |method, path: &str, body: Option<Value>| {
                self.site.command_once(turn, method, path, body).await
            };
            let job = json!({"cluster": CLUSTER, "executable": {"command": ["true"]}, "ready": "none", "allow": ["alarm"]});
            let _ = send(Method::PUT, "/ctrl/templates/greedy", Some(job)).await;
            for number in 0..ALARMS {
                let alarm = json!({"name": format!("job-{number}"), "namespace": NAMESPACE, "template": "greedy", "in_seconds": 0});
                if send(Method::POST, "/ctrl/key/wake", Some(alarm)).await.is_err() {
                    break;
                }
            }
            let key = json!({"name": format!("filler-{turn}"), "namespace": NAMESPACE});
            let filler = json!({
                "cluster": CLUSTER, "executable": {"command": ["sh", "-c", FILL]}, "ready": "none",
                "files": {"max_bytes": MAX_BYTES, "every_seconds": 1},
            });
            let _ =
                send(Method::POST, "/ctrl/connect", Some(json!({"key": key, "spawn_config": filler}))).await;
            let path = format!("/ctrl/key/status?name=filler-{turn}&namespace={NAMESPACE}");
            let mut has_ended = false;
            for _ in 0..POLLS {
                sleep(POLL).await;
                let status = send(Method::GET, &path, None).await;
                let status: Option<KeyStatus> = status.and_then(|it| it.success()).ok();
                let last = status.and_then(|status| status.backends.into_iter().next());
                if let Some(last) = last.filter(|it| !has_ended && it.status == BackendStatus::Terminated) {
                    has_ended = true;
                    let is_stopped = last.message.is_some_and(|message| message.contains("files.max_bytes"));
                    self.stopped.fetch_add(is_stopped.into(), Ordering::Relaxed);
                    undeleted.push(key.clone());
                }
            }
            for key in std::mem::take(&mut undeleted) {
                let deleted = send(Method::POST, "/ctrl/key/files/delete", Some(key.clone())).await;
                undeleted.extend(deleted.is_err_and(|error| !error.contains("NotFound")).then_some(key));
            }
        }
    }

    /// Adds what is wrong to `problems`, and returns the end of a line for the report.
    pub(super) fn judge(&self, problems: &mut Vec<String>) -> String {
        let stopped = self.stopped.load(Ordering::Relaxed);
        if self.takes_part && stopped == 0 {
            problems.push(
                "too few to count: no backend of the greedy tenant was killed for its limit".to_owned(),
            );
        }
        format!("; {stopped} backends of a greedy tenant were killed for their limit")
    }
}
