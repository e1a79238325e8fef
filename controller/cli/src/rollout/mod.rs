//! Restarts the keys of a template: a single key here, and many in [`many_keys`]. `keys restart` and
//! `templates deploy`, `rollback` and `roll` only choose the keys.

pub(crate) mod decisions;
pub(crate) mod many_keys;
pub(crate) mod pinned;

use crate::common::format::{clean, duration, named};
use crate::common::listing::newest_backends;
use crate::common::{ANY_MS, Out, cluster_now};
use decisions::{TemplateKey, key_id, keys_of, suspect_versions};
use futures::TryStreamExt;
use holdfast_api::ApiErrorKind::{BackendFailing, Forbidden, KeyHeld, NoDroneAvailable};
use holdfast_api::files::FilesState;
use holdfast_api::http::{BackendInfo, ConnectRequest};
use holdfast_api::template_versions::TemplateHistory;
use holdfast_api::templates::{KeptKeyInfo, TemplateConfig};
use holdfast_api::{BackendStatus, KeyConfig, TerminationKind, TerminationReason};
use holdfast_client::{BackendQuery, Client, ClientError, RequestOptions};
use holdfast_settings::duration_ms;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

pub(crate) const POLL: Duration = Duration::from_millis(100);
/// Pause before a key that is not running is started again.
pub(crate) const RETRY: Duration = Duration::from_millis(500);
/// Failed starts after which a key counts as failed. The retry uses another drone, in case one is faulty.
pub(crate) const STARTS_MAX: usize = 2;
/// Maximum failed starts with a new version before a key with files goes back to its previous version.
/// Normally that takes two, but a failure on a drone that is suspected of being faulty counts only half.
const FIRST_STARTS_MAX: usize = 4;
/// How long a restart waits for the old backend's final save. Once saved, the key can move to another drone.
const RESTART_WAIT_MS: u64 = 5_000;
/// How long the cluster lets a start wait for the old backend's final save.
const SAVE_WAIT: Duration = Duration::from_secs(60);
/// How long a stopped key may go without finding a drone before its restart times out.
const NO_DRONE_MAX: Duration = Duration::from_secs(30);
/// The number of lines shown of a failed backend's output, and the timeout for fetching them.
const OUTPUT_LINES: usize = 20;
const OUTPUT_WAIT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(crate) struct StartTimeout {
    /// Timeout for each attempt to start a key's backend; a key gets two attempts
    // Replaces the global flag, whose default is shorter than a backend's grace period and start.
    #[arg(long = "timeout", value_name = "DURATION", default_value = "6m", value_parser = duration_ms("timeout", ANY_MS))]
    pub(crate) timeout_ms: u64,
}

#[derive(Debug)]
pub(crate) enum Restarted {
    /// The new backend stayed ready, or was a job that has finished.
    Works(BackendInfo),
    /// The key failed to start. Holds the last failed backend.
    Fails(BackendInfo),
    /// The restart timed out. Holds a message that says what the key is waiting for.
    TimedOut(String),
}

pub(crate) struct NotStarted {
    pub(crate) why: String,
    lacks_drone: bool,
}

pub(crate) struct Restarter<'a> {
    pub(crate) client: Client,
    pub(crate) name: &'a str,
    pub(crate) out: &'a Out,
    timeout_ms: u64,
    /// If true, each start attempt has its own timeout, and the wait for a drone has no separate limit.
    pub(crate) times_each_start: bool,
}

impl<'a> Restarter<'a> {
    /// Creates a restarter that waits out controller outages. Use it only after a controller has responded.
    pub(crate) fn new(client: &Client, name: &'a str, timeout_ms: u64, out: &'a Out) -> Self {
        let options = RequestOptions { all_unreachable_ms: timeout_ms, ..client.options().clone() };
        Self { client: client.with_options(options), name, out, timeout_ms, times_each_start: false }
    }

    pub(crate) fn limit_ms(&self, watch_ms: u64, starts: usize) -> u64 {
        self.timeout_ms.saturating_add(watch_ms).saturating_mul(starts as u64)
    }

    /// Lists the template's backends, including terminated ones. `only` restricts the list to one key.
    pub(crate) async fn backends(&self, only: Option<&KeyConfig>) -> Result<Vec<BackendInfo>, ClientError> {
        let mut query = BackendQuery::default();
        query.template = Some(self.name.to_owned());
        query.key = only.map(|key| key.name.clone());
        query.namespace = only.map(|key| key.namespace.clone());
        newest_backends(&self.client, query).await
    }

    /// Lists the template's keys. Their health ignores failures of version `suspect` or an unreleased one.
    pub(crate) async fn keys(
        &self,
        history: &TemplateHistory,
        suspect: Option<u64>,
    ) -> Result<Vec<TemplateKey>, ClientError> {
        let mut keys = self.survey(None, &suspect_versions(history, suspect)).await?;
        let config = TemplateConfig::of_shown(history.spawn_config(history.current));
        keys.retain(|it| config.serves(&it.key.namespace));
        for key in &mut keys {
            key.pin = history.pinned_keys.iter().find(|it| key_id(&it.key) == key_id(&key.key)).cloned();
        }
        Ok(keys)
    }

    /// Lists the template's keys, or just `only`. Omits a key if an operator has suspended its starts, or if
    /// the cluster is set to keep it running with another template.
    pub(crate) async fn survey(
        &self,
        only: Option<&KeyConfig>,
        suspect: &[u64],
    ) -> Result<Vec<TemplateKey>, ClientError> {
        // List the kept-running and suspended keys of all templates: a filter would hide the keys to omit.
        let ruled = match self.client.list_kept_keys(None, None).try_collect::<Vec<_>>().await {
            // A tenant's token may restart its keys, but may not read this list. Then no key is omitted.
            Err(error) if error.kind() == Some(Forbidden) => Vec::new(),
            ruled => ruled?,
        };
        let ruled: BTreeMap<_, _> = ruled.into_iter().map(|kept| (key_id(&kept.key), kept)).collect();
        let may_start = |kept: &KeptKeyInfo| !kept.suspended && kept.template.as_deref() == Some(self.name);
        let mut backends = self.backends(only).await?;
        backends.retain(|backend| ruled.get(&key_id(&backend.key)).is_none_or(may_start));
        let now = cluster_now(&self.client).await?;
        // For a key that the cluster keeps running, even exit code 0 is a failure. Exclude a key that is only
        // started at a scheduled time (its alarm), since it may be a job that exits normally.
        let is_kept = |key: &KeyConfig| ruled.get(&key_id(key)).is_some_and(|kept| !kept.by_alarm);
        Ok(keys_of(backends, is_kept, suspect, now).into_values().collect())
    }

    /// Starts a key if it is free. Returns the id of its backend, or else why it has none yet.
    pub(crate) async fn connect(&self, key: &KeyConfig) -> Result<Result<String, NotStarted>, ClientError> {
        self.connect_within(key, 0).await
    }

    async fn connect_within(
        &self,
        key: &KeyConfig,
        wait_ms: u64,
    ) -> Result<Result<String, NotStarted>, ClientError> {
        let request =
            ConnectRequest::default().with_key(key.clone()).with_template(self.name).with_wait_ms(wait_ms);
        match self.client.connect_key(&request).await {
            Err(ClientError::Refused(error, _))
                if [KeyHeld, NoDroneAvailable, BackendFailing].contains(&error.kind) =>
            {
                let lacks_drone = error.kind == NoDroneAvailable;
                Ok(Err(NotStarted { why: clean(&error.message), lacks_drone }))
            }
            connected => Ok(Ok(connected?.backend_id)),
        }
    }

    /// Terminates a key's backend, if it has one, and waits until a new one has been ready for `watch_ms`. If
    /// the key is pinned, the new backend runs the pinned version.
    pub(crate) async fn restart(&self, key: &TemplateKey, watch_ms: u64) -> Result<Restarted, ClientError> {
        if !self.times_each_start {
            return self.try_starts(key, watch_ms, STARTS_MAX).await;
        }
        match self.try_starts(key, watch_ms, 1).await? {
            Restarted::Fails(first) => {
                let key = TemplateKey { running: None, token: first.fencing_token, ..key.clone() };
                self.try_starts(&key, watch_ms, STARTS_MAX - 1).await
            }
            restarted => Ok(restarted),
        }
    }

    /// Restarts a key, allowing up to `starts` starts within one shared timeout.
    async fn try_starts(
        &self,
        key: &TemplateKey,
        watch_ms: u64,
        starts: usize,
    ) -> Result<Restarted, ClientError> {
        let limit_ms = self.limit_ms(watch_ms, starts);
        let mut state = "no controller responds".to_owned();
        tokio::select! {
            restarted = self.replace(key, watch_ms, starts, &mut state) => return restarted,
            () = self.sleep_until_timeout(&key.key, Duration::from_millis(limit_ms)) => {}
        }
        let waited = duration(limit_ms);
        Ok(Restarted::TimedOut(format!("{} is not ready after {waited}: {state}", named(&key.key))))
    }

    /// Sleeps for `limit`, extended by the time that the key spends waiting for its final save.
    async fn sleep_until_timeout(&self, key: &KeyConfig, limit: Duration) {
        let began = Instant::now();
        let mut held_back = Duration::ZERO;
        while began.elapsed() < limit.saturating_add(held_back.min(SAVE_WAIT)) {
            let polled_at = Instant::now();
            sleep(RETRY).await;
            if timeout(RETRY, self.is_unsaved(key)).await == Ok(true) {
                held_back += polled_at.elapsed();
            }
        }
    }

    async fn replace(
        &self,
        key: &TemplateKey,
        watch_ms: u64,
        starts: usize,
        state: &mut String,
    ) -> Result<Restarted, ClientError> {
        if let Some(old) = &key.running {
            self.client.terminate(&old.id, TerminationKind::Soft).await?;
            self.follow(&old.id, u64::MAX, state).await?;
        }
        let works = |new: &BackendInfo| {
            let has_finished = matches!(new.termination_reason, None | Some(TerminationReason::Swept));
            new.status == BackendStatus::Ready || (has_finished && !key.is_kept && !key.has_failed(new))
        };
        let ended_at = Instant::now();
        let mut had_drone_at = ended_at;
        loop {
            // The cluster itself restarts a kept-running key; this call then just finds the new backend.
            match self.connect_within(&key.key, RESTART_WAIT_MS).await? {
                Ok(id) => {
                    if let Some(new) = self.follow(&id, watch_ms, state).await?.filter(works) {
                        return Ok(Restarted::Works(new));
                    }
                    had_drone_at = Instant::now();
                }
                Err(NotStarted { why, lacks_drone }) => {
                    // A connect is also refused with "no drone" while the old backend's files are still
                    // unsaved. Do not count that time towards `NO_DRONE_MAX`.
                    let awaits_save = ended_at.elapsed() < SAVE_WAIT && self.is_unsaved(&key.key).await;
                    if !lacks_drone || self.times_each_start || awaits_save {
                        had_drone_at = Instant::now();
                    } else if had_drone_at.elapsed() > NO_DRONE_MAX {
                        return Ok(Restarted::TimedOut(format!("{} is not running: {why}", named(&key.key))));
                    }
                    *state = why;
                }
            }
            // Count failures from the key's status, since other clients may have started the key too.
            let status = self.client.key_status(&key.key.name, &key.key.namespace).await?;
            let mut failed = status.backends;
            failed.retain(|it| it.fencing_token > key.token && key.has_failed(it));
            let goes_back = status.pinned.is_some_and(|pin| {
                failed.len() <= FIRST_STARTS_MAX
                    && failed.iter().all(|it| it.template_version == pin.failed_version)
            });
            if failed.len() >= starts
                && !goes_back
                && let Some(last) = failed.into_iter().max_by_key(|backend| backend.fencing_token)
            {
                return Ok(Restarted::Fails(last));
            }
            sleep(RETRY).await;
        }
    }

    /// Returns true if the key's backend has ended, but its final save is not complete.
    async fn is_unsaved(&self, key: &KeyConfig) -> bool {
        let files = self.client.files(&key.name, &key.namespace).await;
        files.is_ok_and(|info| matches!(info.state, FilesState::Saving | FilesState::Unsaved))
    }

    /// Polls a backend until it has terminated or been ready for `watch_ms`. `None` if its record is gone.
    async fn follow(
        &self,
        id: &str,
        watch_ms: u64,
        state: &mut String,
    ) -> Result<Option<BackendInfo>, ClientError> {
        let mut ready_since: Option<Instant> = None;
        while let Some(backend) = self.client.get_backend(id).await? {
            *state = format!("{id} is {} on {}", backend.status, backend.drone);
            let has_stayed = backend.status == BackendStatus::Ready
                && ready_since.get_or_insert_with(Instant::now).elapsed().as_millis() >= u128::from(watch_ms);
            if has_stayed || backend.status == BackendStatus::Terminated {
                return Ok(Some(backend));
            }
            sleep(POLL).await;
        }
        Ok(None)
    }

    /// Returns the end of a backend's output, as lines to append to a message.
    pub(crate) async fn output(&self, id: &str) -> String {
        let mut bytes = Vec::new();
        let read = async {
            let mut output = self.client.logs(id, OUTPUT_LINES, false).await?;
            while let Some(more) = output.next().await? {
                bytes.extend_from_slice(&more);
            }
            Ok::<_, ClientError>(())
        };
        // Ignore errors, so that the failure is reported even if the drone cannot send the output.
        let _ = timeout(OUTPUT_WAIT, read).await;
        let mut text = String::new();
        text.extend(String::from_utf8_lossy(&bytes).lines().map(|line| format!("\n  | {}", clean(line))));
        format!("{text}\n`holdfast backends logs {id}` shows its output.")
    }
}
