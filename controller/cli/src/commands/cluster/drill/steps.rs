//! The steps of a drill: leader handovers, or waiting for the operator, while the workload runs.

use super::evidence::{Evidence, Violation};
use super::verdict::voters;
use super::workload::{DRILL_LOCK, Recorder, STEP};
use crate::commands::cluster::{status, transfer::transfer};
use crate::common::format::duration;
use crate::common::{CliError, failed, wait_until};
use holdfast_api::http::ClusterInfo;
use holdfast_api::reach::{Reach, ReachVerdict};
use holdfast_api::{ApiErrorKind, ControllerUrl};
use holdfast_client::Client;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Minimum time that each member leads, so that drones and clients switch to it.
const LEAD_MIN: Duration = Duration::from_secs(1);
/// How many grants, renewals and refusals (each) the drill awaits after a failover. Two responses of a kind
/// may still be in flight from the old leader, so only a third proves that the new leader serves.
const RESPONSES_MIN: u64 = 3;
/// Attempts per leader handover, since a healthy member can miss one while it is briefly busy.
const HANDOVER_ATTEMPTS: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Runs the drill's steps. An error from a step is the reason why the drill ended early.
pub(super) struct Steps<'a> {
    pub(super) client: &'a Client,
    pub(super) urls: &'a [ControllerUrl],
    pub(super) recorder: &'a Recorder,
    pub(super) interrupted: watch::Receiver<bool>,
}

impl Steps<'_> {
    pub(super) async fn run(&self, baseline: &ClusterInfo, watch_ms: Option<u64>) -> Result<(), CliError> {
        // Check now, before any controller is stopped, which controllers the drones and proxies can reach.
        self.interruptible(self.check_reach()).await?;
        self.wait_for_service().await?;
        if let Some(watch_ms) = watch_ms {
            let length = duration(watch_ms);
            self.recorder.note(format!("measuring for {length}: stop a controller or cut it off now"));
            self.interruptible(sleep(Duration::from_millis(watch_ms))).await?;
            self.wait_for_service().await?;
            self.read_leader().await?;
        } else if let Some(first) = baseline.leader {
            let rotated = self.rotate(voters(baseline).filter(|id| *id != first)).await;
            let returned = self.give_back(first).await;
            if let Err(error) = &returned {
                self.recorder.note(format!("the leadership was not given back to member {first}: {error}"));
            }
            rotated.and(returned)?;
            self.wait_for_service().await?;
        }
        let last_token = self.recorder.evidence().highest_token();
        let is_complete = self.wait_for(|seen| seen.watched_token >= last_token).await?;
        self.recorder.record(|seen, _| seen.is_watch_complete = is_complete);
        Ok(())
    }

    async fn check_reach(&self) {
        let is_whole = |reach: &Reach| {
            reach.unasked.is_empty() && reach.programs.iter().all(|it| it.verdict == ReachVerdict::All)
        };
        self.recorder.note("checking which controllers the drones and proxies reach");
        let mut reach = self.client.reach().await;
        // Repeat the check once unless all reach every controller: a busy machine can miss one attempt.
        if !reach.as_ref().is_ok_and(is_whole) {
            reach = self.client.reach().await.or(reach);
        }
        match reach {
            Ok(reach) => self.recorder.record(|seen, _| seen.reach = Some(reach)),
            Err(error) if error.kind() == Some(ApiErrorKind::NotFound) => {
                self.recorder.note("the controller is too old to check drones and proxies");
            }
            Err(error) => self.recorder.note(format!("drones and proxies could not be checked: {error}")),
        }
    }

    async fn rotate(&self, successors: impl Iterator<Item = u64>) -> Result<(), CliError> {
        for id in successors {
            self.interruptible(self.wait_until_whole()).await??;
            self.hand_over(id).await?;
            self.interruptible(sleep(LEAD_MIN)).await?;
            self.wait_for_service().await?;
        }
        Ok(())
    }

    async fn give_back(&self, first: u64) -> Result<(), CliError> {
        if self.read_leader().await? == Some(first) {
            return Ok(());
        }
        self.wait_until_whole().await?;
        self.hand_over(first).await
    }

    /// Makes member `id` the leader. Not interruptible: an abandoned request could move the leader later.
    async fn hand_over(&self, id: u64) -> Result<(), CliError> {
        self.recorder.note(format!("handing the leadership to member {id}"));
        let mut attempts = 1;
        while let Err(error) = transfer(self.client, self.urls, Some(id)).await {
            if matches!(&error, CliError::Client(error) if error.kind() == Some(ApiErrorKind::Forbidden)) {
                return Err(error);
            }
            let message = format!("the handover to member {id} failed: {error}");
            if attempts == HANDOVER_ATTEMPTS {
                self.recorder.record(|seen, now_ms| seen.violated(now_ms, Violation::Handover, message));
                return Err(error);
            }
            self.recorder.note(message);
            attempts += 1;
            sleep(RETRY_PAUSE).await;
            self.wait_until_whole().await?;
        }
        self.read_leader().await.map(drop)
    }

    async fn read_leader(&self) -> Result<Option<u64>, CliError> {
        let view = self.client.get_cluster().await?;
        self.recorder.record(|seen, now_ms| seen.saw_cluster(now_ms, &view));
        Ok(view.leader)
    }

    /// Waits until the cluster is healthy enough to move the leader, since a member may fail in mid-drill.
    async fn wait_until_whole(&self) -> Result<(), CliError> {
        let check = async || {
            let obstacles = status::poll(self.client, self.urls).await?.handover_obstacles;
            let Some(obstacle) = obstacles.first() else { return Ok(()) };
            let message = format!("the cluster is degraded: {obstacle}");
            self.recorder.note(&message);
            Err(CliError::Failed(message))
        };
        wait_until(RETRY_PAUSE, self.timeout(), check).await
    }

    /// Waits until the current leader has granted and renewed locks, and refused the held [`DRILL_LOCK`].
    async fn wait_for_service(&self) -> Result<(), CliError> {
        let progress =
            |seen: &Evidence| [seen.counts.acquisitions, seen.counts.renewals, seen.refusals_of(DRILL_LOCK)];
        let needed = progress(&self.recorder.evidence()).map(|before| before + RESPONSES_MIN);
        let serves = |seen: &Evidence| progress(seen).iter().zip(&needed).all(|(now, needed)| now >= needed);
        if !self.wait_for(|seen| serves(seen) || seen.has_own_violation()).await? {
            let waited = duration(self.client.options().deadline_ms);
            return Err(failed!("the cluster did not serve its locks within {waited}"));
        }
        if self.recorder.evidence().has_own_violation() {
            return Err(failed!("another check failed"));
        }
        Ok(())
    }

    /// Returns whether the condition came true within `--timeout`.
    async fn wait_for(&self, holds: impl Fn(&Evidence) -> bool) -> Result<bool, CliError> {
        let polling = async {
            while !holds(&self.recorder.evidence()) {
                sleep(STEP).await;
            }
        };
        Ok(self.interruptible(timeout(self.timeout(), polling)).await?.is_ok())
    }

    async fn interruptible<T>(&self, work: impl Future<Output = T>) -> Result<T, CliError> {
        let mut interrupted = self.interrupted.clone();
        tokio::select! {
            biased;
            _ = interrupted.wait_for(|it| *it) => Err(failed!("it was interrupted")),
            done = work => Ok(done),
        }
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.client.options().deadline_ms)
    }
}
