//! Samples the cluster's verdict on its health during the faults, for [`super::verdicts`] to judge.
//!
//! It asks the members in turn from the operator's host, which no fault hits. It also acquires locks from there,
//! because the other clients write only when a key changes hands or is renewed.

use super::faults::Made;
use super::report::is_write;
use super::site::{Node, TortureHosts};
use super::verdicts::{VerdictPeriod, VerdictSample};
use crate::checker::history::boot_us;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_api::health::{Finding, FindingKind, Health};
use serde_json::json;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval, timeout};

const ACQUIRE_EVERY: Duration = Duration::from_millis(250);
/// The verdict is sampled once for this many acquisitions.
const ACQUISITIONS_PER_SAMPLE: usize = 4;
/// Longer than all of a controller's deadlines for a verdict together.
const RESPONSE_WITHIN: Duration = Duration::from_secs(8);

impl TortureHosts {
    /// Samples the verdict until `faults` returns. Problems of the `expected` kinds are left out of each
    /// sample: the run's own keys cause them, and they would hide a verdict that misses an outage.
    pub(super) async fn watch_verdicts(
        &self,
        expected: &[FindingKind],
        faults: impl Future<Output = io::Result<Vec<Made>>>,
    ) -> io::Result<(Vec<Made>, VerdictPeriod)> {
        let began_us = boot_us();
        let mut period = VerdictPeriod::default();
        let mut faults = pin!(faults);
        let mut acquisitions = FuturesUnordered::new();
        let mut samples = FuturesUnordered::new();
        let mut ticks = interval(ACQUIRE_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut turn = 0;
        let made = loop {
            tokio::select! {
                made = &mut faults => break made?,
                _ = ticks.tick() => {
                    let members = self.members();
                    acquisitions.push(self.acquire_lock(members[turn % members.len()], turn));
                    if turn % ACQUISITIONS_PER_SAMPLE == 0 {
                        let member = members[turn / ACQUISITIONS_PER_SAMPLE % members.len()];
                        samples.push(self.sample_verdict(member, expected));
                    }
                    turn += 1;
                }
                Some(acknowledged_us) = acquisitions.next() => period.writes_us.extend(acknowledged_us),
                Some(sample) = samples.next() => period.samples.push(sample),
            }
        };
        period.watched_us = began_us..boot_us();
        period.samples.sort_by_key(|sample| sample.asked_us);
        let writes = self.history.operations().into_iter().filter(is_write);
        period.writes_us.extend(writes.filter_map(|write| write.ended_us));
        period.writes_us.sort_unstable();
        period.faults_us = made.iter().map(|made| made.began_us..made.recovered_us).collect();
        Ok((made, period))
    }

    /// Acquires a new lock, and returns when that was acknowledged.
    async fn acquire_lock(&self, member: &Node, number: usize) -> Option<u64> {
        let url = format!("{}/ctrl/key/acquire", member.url);
        let lock = json!({"name": format!("probe-{number}"), "namespace": "verdicts", "holder": "torture"});
        let response = timeout(RESPONSE_WITHIN, self.operator.client().post(&url, lock)).await.ok()?.ok()?;
        response.status.is_success().then(boot_us)
    }

    async fn sample_verdict(&self, member: &Node, expected: &[FindingKind]) -> VerdictSample {
        let url = format!("{}/ctrl/health", member.url);
        let asked_us = boot_us();
        let request = async { self.operator.client().get(&url).await?.success::<Health>() };
        let response = timeout(RESPONSE_WITHIN, request).await.unwrap_or_else(|late| Err(late.to_string()));
        let Health { mut problems, notes, .. } =
            response.unwrap_or_else(|why| Health::new(vec![Finding::new("no_response", why)], Vec::new()));
        problems.retain(|problem| problem.known_kind().is_none_or(|kind| !expected.contains(&kind)));
        VerdictSample { controller: member.name.clone(), asked_us, responded_us: boot_us(), problems, notes }
    }
}
