//! Keys that start themselves: kept keys, which the leader starts, and keys that requests through a proxy start.
//!
//! Their backends exit after a few seconds, so that starts meet all kinds of faults. Requests go to one kept key too, for which
//! the proxies then race with the leader. After the faults they must also get past a drone that lacks their program.

use super::report::{RunRecord, is_write};
use super::site::{EXPIRY_MS, PROXIES, TortureHosts, poll_until};
use crate::checker::Life;
use crate::checker::kept::KeptPeriod;
use crate::harness::{KEY_DOMAIN, KeyUrl, Responder, boot_ms, deliveries};
use crate::hosts::{LOCAL_PROXY, Line};
use futures::future::join_all;
use holdfast_api::http::KeyInfo;
use reqwest::Method;
use serde_json::json;
use std::cell::Cell;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Only the last gets requests, so that no proxy can make up for a leader that starts nothing.
const KEPT: [&str; 3] = ["kept-0", "kept-1", "kept-2"];
/// The keys that only requests start.
const ON_DEMAND: [&str; 2] = ["url-0", "url-1"];
/// The templates, and how long their backends live, in milliseconds. A kept key that ended within 10 s would back off.
const TEMPLATES: [(&str, u64); 2] = [("kept", 12_000), ("url", 3_000)];
/// Time between two requests to one key through one proxy.
const PAUSE: Duration = Duration::from_millis(500);
/// Longest wait for a response.
const RESPONSE_WITHIN: Duration = Duration::from_secs(4);
/// A drone whose renewal takes longer moves to another controller.
const PROMPT_WRITE_US_MAX: u64 = 500_000;
/// A longer time without such a prompt write counts as one without a majority.
const WRITE_PAUSE_US_MAX: u64 = 2_000_000;
/// What a start on the broken drone may cost a kept key, in milliseconds: 1 s of back-off, and the failure itself.
const FAILED_START_MS: u64 = 3_000;

/// A key, and the backends that responded to one client's successive requests to its URL.
pub(super) type Visits = (String, Vec<Responder>);

/// The keys of a run.
pub(super) struct TemplateKeys<'a> {
    site: &'a TortureHosts,
    urls: Vec<KeyUrl>,
    /// The file in which the backends record their requests.
    requests: PathBuf,
    /// When [`Self::lose_a_drone`] cut the lines.
    drone_lost_ms: Cell<Option<u64>>,
}

impl<'a> TemplateKeys<'a> {
    pub(super) fn new(site: &'a TortureHosts) -> Self {
        let requests = site.dir.join("requests.txt");
        Self { site, urls: Vec::new(), requests, drone_lost_ms: Cell::default() }
    }

    /// Stores the templates, keeps the keys and gets the URLs.
    pub(super) async fn start(&mut self) -> Result<(), String> {
        let site = self.site;
        for (name, lives_ms) in TEMPLATES {
            let mut env = site.backend_env("", lives_ms);
            env["IGNORE_TERM"] = json!("1");
            env["REQUESTS"] = json!(self.requests);
            let mut template = site.process(env);
            template["executable"]["command"] = json!(["test-backend"]);
            template["key_domain"] = json!(KEY_DOMAIN);
            site.command(Method::PUT, &format!("/ctrl/templates/{name}"), Some(template)).await?;
        }
        for key in KEPT {
            site.command(Method::POST, "/ctrl/key/keep", Some(json!({"name": key, "template": "kept"})))
                .await?;
        }
        for (key, template) in ON_DEMAND.map(|key| (key, "url")).into_iter().chain([(KEPT[2], "kept")]) {
            let body = KeyUrl::connect_body(key, template);
            self.urls.push(KeyUrl::of(&site.command(Method::POST, "/ctrl/connect", Some(body)).await?));
        }
        Ok(())
    }

    /// Sends POSTs to each URL through each proxy until the run stops. Any of them may fail.
    pub(super) async fn visit(&self, stop: &AtomicBool) -> Vec<Visits> {
        let pairs = self.urls.iter().flat_map(|url| (0..PROXIES).map(move |proxy| (url, proxy)));
        join_all(pairs.map(|(url, proxy)| async move {
            let client = self.site.clients[proxy].client();
            let mut responders = Vec::new();
            for number in (0_u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                let path = format!("/{}/{proxy}/{number}", url.key);
                if let Ok(response) =
                    timeout(RESPONSE_WITHIN, client.open(url, LOCAL_PROXY, Method::POST, &path)).await
                {
                    responders.extend(Responder::of(response));
                }
                sleep(PAUSE).await;
            }
            (url.key.clone(), responders)
        }))
        .await
    }

    /// Cuts off the drone of a kept key permanently, and waits until all keys run elsewhere. Random faults heal too soon, and follow
    /// each other too closely, for every run to test the time limit.
    pub(super) async fn lose_a_drone(&self) -> Result<(), String> {
        let site = self.site;
        let at = poll_until(&format!("{} is on a sound drone", KEPT[0]), async || {
            let held: KeyInfo =
                site.command(Method::GET, &format!("/ctrl/key?name={}", KEPT[0]), None).await?.read();
            site.drones.iter().position(|node| node.name == held.drone).ok_or(held.drone)
        })
        .await?;
        let drone = &site.drones[at];
        site.break_lines(site.lines_of(drone.at, Line::CUT));
        let lost_ms = boot_ms();
        self.drone_lost_ms.set(Some(lost_ms));
        let mut missing = [&KEPT[..], &ON_DEMAND].concat();
        poll_until(&format!("the keys of templates run without {}", drone.name), async || {
            let lives = self.lives();
            missing.retain(|key| {
                !lives.iter().any(|life| life.key == *key && life.last_ms > lost_ms + EXPIRY_MS)
            });
            if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?} do not")) }
        })
        .await
    }

    fn lives(&self) -> Vec<Life> {
        self.site.checker.processes.lives().into_values().collect()
    }

    /// `None` if the run stopped early, and so has no record of its last faults.
    fn period(&self, seen: &RunRecord) -> Option<KeptPeriod> {
        let lost_ms = self.drone_lost_ms.get()?;
        let faults = seen.made.iter().filter(|made| made.disturbs_cluster());
        let mut disturbances: Vec<_> = faults.map(|made| ms(made.began_us, made.recovered_us)).collect();
        disturbances.push(lost_ms..lost_ms + FAILED_START_MS);
        Some(KeptPeriod {
            watched: ms(seen.began_us, seen.ended_us),
            disturbances,
            stalls: stalls(seen),
            lease_ms: EXPIRY_MS,
        })
    }

    /// Adds what is wrong to `problems`, and returns a line for the report.
    pub(super) fn judge(self, seen: &RunRecord, visits: &[Visits], problems: &mut Vec<String>) -> String {
        problems.extend(visits.iter().filter_map(wrong_response));
        let repeated = deliveries(&self.requests).into_iter().filter(|(_, count)| *count > 1);
        problems.extend(repeated.map(|(path, count)| format!("POST {path} was delivered {count} times")));
        let Some(period) = self.period(seen) else { return "kept keys were not judged".to_owned() };
        let lives = self.lives();
        let mut longest_ms = 0;
        for key in KEPT {
            match period.check(key, &lives) {
                Ok(down_ms) => longest_ms = longest_ms.max(down_ms),
                Err(problem) => problems.push(problem),
            }
        }
        let starts = |keys: &[&str]| lives.iter().filter(|life| keys.contains(&life.key.as_str())).count();
        format!(
            "{} backends of kept keys, which were down for at most {longest_ms} ms outside faults and {} ms of slow writes; \
             {} backends of other keys with URLs; {} responses through proxies",
            starts(&KEPT),
            period.stalls.iter().map(|stall| period.unexplained_ms(stall)).sum::<u64>(),
            starts(&ON_DEMAND),
            visits.iter().map(|(_, responders)| responders.len()).sum::<usize>(),
        )
    }
}

fn ms(from_us: u64, to_us: u64) -> Range<u64> {
    from_us / 1_000..to_us / 1_000
}

/// When no client got a prompt write, in milliseconds. On an overloaded machine that happens without a fault, and leases then
/// end before their backends have started.
fn stalls(seen: &RunRecord) -> Vec<Range<u64>> {
    let writes = seen.operations.iter().filter(|operation| is_write(operation));
    let prompt = writes
        .filter_map(|write| write.ended_us.filter(|at_us| at_us - write.began_us <= PROMPT_WRITE_US_MAX));
    let mut times_us: Vec<_> = prompt.chain([seen.began_us, seen.ended_us]).collect();
    times_us.sort_unstable();
    let pauses = times_us.windows(2).filter(|pair| pair[1] - pair[0] > WRITE_PAUSE_US_MAX);
    pauses.map(|pair| ms(pair[0], pair[1])).collect()
}

/// A URL must lead to its own key, and never back to an earlier backend.
fn wrong_response((key, responders): &Visits) -> Option<String> {
    if responders.is_empty() {
        return Some(format!("a client of the URL of {key} never reached a backend"));
    }
    if let Some(stranger) = responders.iter().find(|responder| responder.key != *key) {
        return Some(format!("the URL of {key} led to {stranger:?}"));
    }
    let back = responders.windows(2).find(|pair| pair[1].token < pair[0].token)?;
    Some(format!("the URL of {key} led to token {} after {}", back[1].token, back[0].token))
}
