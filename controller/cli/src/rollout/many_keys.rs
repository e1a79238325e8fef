//! Restarts many keys, one at a time, and rolls back a version that turns out to be broken.

use super::decisions::{TemplateKey, is_broken, key_id, should_roll_back};
use super::{RETRY, Restarted, Restarter};
use crate::common::format::{cause, count, first_few, named};
use crate::common::{CliError, failed, progress};
use holdfast_api::files::PinnedKey;
use holdfast_api::http::BackendInfo;
use holdfast_api::template_versions::RollbackRequest;
use holdfast_api::templates::TemplateConfig;
use holdfast_api::{BackendStatus, TerminationKind};
use holdfast_client::ClientError;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub(crate) struct Rollout {
    pub(crate) restarted: u64,
    /// A message for each key that does not run.
    pub(crate) failing: Vec<String>,
    /// How many `failing` keys are blamed on the new version: they were starting, and had not failed before.
    pub(crate) blamed: usize,
    /// The keys that failed with the new version, and were pinned to their previous one.
    pub(crate) pinned: Vec<PinnedKey>,
    /// The failure of a healthy key that stopped the rollout.
    pub(crate) stopped_by: Option<Setback>,
}

/// Whether to watch a restarted key for failure while restarting the next keys, or before moving on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WatchMode {
    Meanwhile,
    /// Watch each key for failure before restarting the next, since a bad version may corrupt a key's data.
    BeforeNext,
}

/// A new backend that has not been ready for long enough to count as working.
struct Watched {
    key: TemplateKey,
    backend: String,
    since: Instant,
}

/// A failure of a version on one or more keys, which stops a rollout.
#[derive(Debug)]
pub(crate) struct Setback {
    /// The failure, as a phrase that follows "version N of NAME".
    pub(crate) text: String,
    pub(crate) backend: Option<BackendInfo>,
    /// Whether the failure calls for a rollback.
    is_broken: bool,
}

impl Setback {
    pub(crate) fn of(ended: &BackendInfo) -> Self {
        let text = format!("fails on {}: {}", named(&ended.key), cause(ended));
        Self { text, backend: Some(ended.clone()), is_broken: true }
    }

    /// Returns a reason to stop the rollout if too many keys failed and were `pinned` to their old version.
    fn of_pinned(pinned: &[PinnedKey], working: usize) -> Option<Self> {
        let failed = Vec::from_iter(pinned.iter().filter(|it| it.backend.is_some()).map(|it| named(&it.key)));
        let text = format!("fails on {}", first_few(&failed));
        let setback = Self { text, backend: None, is_broken: should_roll_back(working) };
        is_broken(failed.len(), working).then_some(setback)
    }
}

impl Restarter<'_> {
    /// Restarts `keys` one at a time. Stops at the first healthy key that fails, unless the cluster moves
    /// that key back to its old version. `working` counts the keys that already run the new version. Each new
    /// backend is watched for failure for `watch_ms`. While no key works yet, the next restart waits for that
    /// time to end. Afterwards, `watching` decides whether it waits.
    pub(crate) async fn restart_all(
        &self,
        keys: Vec<TemplateKey>,
        mut working: usize,
        watch_ms: u64,
        watching: WatchMode,
    ) -> Result<Rollout, CliError> {
        let mut rollout = Rollout::default();
        let bar = progress::keys("restarting", keys.len() as u64);
        let mut keys = VecDeque::from(keys);
        let mut watched = Vec::new();
        loop {
            for key in self.take_failed(&mut watched, watch_ms).await? {
                working -= 1;
                keys.push_front(TemplateKey { running: None, ..key });
            }
            let Some(key) = keys.pop_front() else {
                if watched.is_empty() {
                    return Ok(rollout);
                }
                tokio::time::sleep(RETRY).await;
                continue;
            };
            if let Some(old) = &key.running {
                bar.inc(1);
                // Do not wake a key whose backend has ended since the listing.
                let now = self.client.get_backend(&old.id).await?;
                if now.is_none_or(|now| now.status > BackendStatus::Ready) {
                    continue;
                }
                // Skip a key that an operator has suspended meanwhile, since a connect would still start it.
                let held = self.client.get_key(&key.key.name, &key.key.namespace).await;
                if held.is_ok_and(|it| !it.allow_renew) {
                    continue;
                }
                rollout.restarted += 1;
                if key.was_failing && !key.is_ready() {
                    self.client.terminate(&old.id, TerminationKind::Soft).await?;
                    continue;
                }
            }
            let is_second_try = key.running.is_none();
            let waits = working == 0 || is_second_try || watching == WatchMode::BeforeNext;
            match self.restart(&key, if waits { watch_ms } else { 0 }).await? {
                Restarted::Works(new) => {
                    let pin = self.pin_of(&key.key).await?;
                    if let Some(pin) = pin.filter(|pin| new.template_version == Some(pin.version)) {
                        rollout.pinned.push(pin);
                        rollout.stopped_by = Setback::of_pinned(&rollout.pinned, working);
                        if rollout.stopped_by.is_some() {
                            return Ok(rollout);
                        }
                        continue;
                    }
                    working = working.saturating_add(1);
                    if !waits {
                        watched.push(Watched { key, backend: new.id, since: Instant::now() });
                    }
                }
                Restarted::Fails(ended) if !key.was_failing && (key.is_ready() || is_second_try) => {
                    let setback = Setback { is_broken: should_roll_back(working), ..Setback::of(&ended) };
                    return Ok(Rollout { stopped_by: Some(setback), ..rollout });
                }
                Restarted::Fails(ended) => {
                    rollout.blamed += usize::from(!key.was_failing);
                    rollout.failing.push(format!("{} is failing: {}", named(&key.key), cause(&ended)));
                }
                Restarted::TimedOut(why) if key.was_failing => rollout.failing.push(why),
                Restarted::TimedOut(why) => {
                    let text = format!("does not start: {why}");
                    let setback = Setback { text, backend: None, is_broken: true };
                    return Ok(Rollout { stopped_by: Some(setback), ..rollout });
                }
            }
        }
    }

    /// Removes and returns the `watched` keys whose new backend failed. Drops keys that lasted `watch_ms`.
    async fn take_failed(
        &self,
        watched: &mut Vec<Watched>,
        watch_ms: u64,
    ) -> Result<Vec<TemplateKey>, ClientError> {
        let mut failed = Vec::new();
        for it in std::mem::take(watched) {
            let is_over = it.since.elapsed() >= Duration::from_millis(watch_ms);
            if self.client.get_backend(&it.backend).await?.is_some_and(|new| it.key.has_failed(&new)) {
                failed.push(it.key);
            } else if !is_over {
                watched.push(it);
            }
        }
        Ok(failed)
    }

    /// Returns the error for a rollout that `setback` stopped, after rolling back `version` if it is broken.
    pub(crate) async fn give_up(&self, version: u64, previous: Option<u64>, setback: &Setback) -> CliError {
        let name = self.name;
        let output = match &setback.backend {
            Some(ended) => self.output(&ended.id).await,
            None => String::new(),
        };
        let outcome = if setback.is_broken {
            self.roll_back_version(version, previous, &setback.text).await
        } else {
            format!(
                "No further key is restarted. The version works on other keys, so it stays current, and each new start gets it. \
                 Run this command again to go on, or `holdfast templates rollback {name}` to go back."
            )
        };
        failed!("version {version} of {name} {}{output}\n{outcome}", setback.text)
    }

    /// Rolls back from the version `broken`, and restarts its backends. Returns a summary for the operator.
    async fn roll_back_version(&self, broken: u64, to: Option<u64>, failure: &str) -> String {
        let mut text = String::new();
        let mut request = RollbackRequest::default()
            .with_from(broken)
            .with_cause(format!("it {failure}"))
            .with_spare_keys(true);
        request.to = to;
        let back = async {
            let version = self.client.roll_back_template(self.name, &request).await?.version;
            text += &format!("It is rolled back: version {version} has the earlier content. ");
            let mut keys = self.survey(None, &[broken]).await?;
            keys.retain(|key| key.version() == Some(broken));
            let history = self.client.template_versions(self.name).await?;
            keys.retain(|key| history.pinned_keys.iter().all(|it| key_id(&it.key) != key_id(&key.key)));
            let has_own_data = TemplateConfig::of_shown(history.spawn_config(broken)).has_own_data();
            let (left, keys): (Vec<_>, Vec<_>) =
                keys.into_iter().partition(|key| has_own_data && key.is_ready());
            if !left.is_empty() {
                text += &format!(
                    "Version {broken} is left running on {}, because the earlier version may be unable to read what it has \
                     written: {}. `holdfast keys restart` moves one key back. ",
                    count(left.len() as u64, "key"),
                    first_few(&Vec::from_iter(left.iter().map(|it| named(&it.key))))
                );
            }
            self.restart_all(keys, usize::MAX, 0, WatchMode::Meanwhile).await
        };
        let result = match back.await {
            Ok(rollout) => rollout.summary(),
            Err(error) => format!("Going back has failed: {error}"),
        };
        text + &result
    }
}

impl Rollout {
    pub(crate) fn summary(&self) -> String {
        let pinned = self.pinned.len() as u64;
        let mut text = format!("{} restarted", count(self.restarted.saturating_sub(pinned), "backend"));
        if pinned > 0 {
            let whose = if pinned == 1 { "its" } else { "their" };
            text += &format!(" with it, and {pinned} with {whose} previous version");
        }
        text.extend(self.failing.iter().map(|failing| format!("\n{failing}")));
        if let Some(setback) = &self.stopped_by {
            text += &format!("\nNo further key is restarted: the version {}", setback.text);
        }
        text
    }
}
