//! Restarts the keys of a template: `holdfast keys restart`, and the steps that `roll`, `deploy` and `rollback` share.

pub(crate) mod decisions;
pub(crate) mod rollout;

use crate::clock::cluster_now;
use crate::error::CliError;
use crate::format::{cause, clean, duration, key, named, started_from};
use crate::output::Out;
use crate::progress;
use decisions::{TemplateKey, keys_of};
use futures::{TryStreamExt, future};
use holdfast_api::ApiErrorKind::{BackendFailing, Forbidden, KeyHeld, NoDroneAvailable, NotFound};
use holdfast_api::http::{BackendInfo, ConnectRequest};
use holdfast_api::limits::LIST_LIMIT_MAX;
use holdfast_api::template_versions::{TemplateHistory, TemplateVersionState};
use holdfast_api::templates::KeptKeyInfo;
use holdfast_api::{BackendStatus, KeyConfig, TerminationKind, TerminationReason};
use holdfast_client::{BackendFilter, Client, ClientError, RequestOptions};
use holdfast_settings::duration_ms;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// Pause between two polls.
pub(crate) const POLL: Duration = Duration::from_millis(100);
/// Pause before a key that is not running is started again.
pub(crate) const RETRY: Duration = Duration::from_millis(500);
/// A key has failed after this many starts. One failure may be its drone's, and the next start goes to another.
const STARTS_MAX: usize = 2;
/// How long a key may find no drone. It is down meanwhile.
const NO_DRONE_MAX: Duration = Duration::from_secs(30);
/// How much of a failed backend's output is shown, and how long its drone has to send it.
const OUTPUT_LINES: usize = 20;
const OUTPUT_WAIT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(crate) struct StartTimeout {
    /// How long one start of a key may take; a key gets two starts
    // Replaces the global flag, whose default is shorter than a backend's grace period and start.
    #[arg(long = "timeout", value_name = "DURATION", default_value = "6m", value_parser = duration_ms("timeout", 0..=u64::MAX))]
    pub(crate) timeout_ms: u64,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RestartArgs {
    /// Name of the key
    name: String,
    /// Namespace of the key
    #[arg(long, default_value = "", hide_default_value = true)]
    namespace: String,
    #[command(flatten)]
    timeout: StartTimeout,
}

/// `holdfast keys restart`.
pub(crate) async fn run(client: &Client, args: RestartArgs, out: &Out) -> Result<(), CliError> {
    let held = match client.get_key(&args.name, &args.namespace).await {
        Err(error) if error.kind() == Some(NotFound) => {
            let named = key(&args.namespace, &args.name);
            return Err(CliError::Failed(format!("{named} is not running: `holdfast keys show` says why")));
        }
        held => held?,
    };
    let named = key(&held.namespace, &held.name);
    let refused = |why: &str| CliError::Failed(format!("{named} is left as it is: {why}"));
    let template = held.template.ok_or_else(|| refused("its holder was not started from a template"))?;
    // Without its template it could not start again.
    if !serves(&client.template(&template).await?.spawn_config, &held.namespace) {
        return Err(refused("its template no longer serves its namespace"));
    }
    let restarter = Restarter::new(client, &template, args.timeout.timeout_ms, out);
    let mut keys = restarter.survey(&[]).await?.into_iter().filter(|_| held.allow_renew);
    let key = keys.find(|it| it.key.name == held.name && it.key.namespace == held.namespace);
    let key = key.ok_or_else(|| refused("it is suspended, or kept with another template"))?;
    let spinner = progress::spinner(&format!("restarting {named}"));
    let restarted = restarter.restart(&key, 0).await?;
    drop(spinner);
    match restarted {
        Restarted::Works(new) => {
            let from = started_from(Some(&template), new.template_version);
            out.result(&new, &format!("{named} is restarted from {from}: {} is {}", new.id, new.status))
        }
        Restarted::Fails(ended) => {
            let output = restarter.output(&ended.id).await;
            Err(CliError::Failed(format!("{named} does not start: {}{output}", cause(&ended))))
        }
        Restarted::TimedOut(why) => Err(CliError::Failed(why)),
    }
}

/// Whether a template serves a namespace. A backend outside its namespaces is left running, since it could not start again.
pub(crate) fn serves(spawn_config: &serde_json::Value, namespace: &str) -> bool {
    spawn_config["namespaces"].as_array().is_none_or(|only| only.iter().any(|it| it == namespace))
}

#[derive(Debug)]
pub(crate) enum Restarted {
    /// This backend has stayed ready, or it was a job and is done.
    Works(BackendInfo),
    /// This is the last of the backends that failed.
    Fails(BackendInfo),
    /// With what the key is waiting for.
    TimedOut(String),
}

/// Why a connect has started nothing.
pub(crate) struct NotStarted {
    pub(crate) why: String,
    lacks_drone: bool,
}

/// Acts on the keys of one template.
pub(crate) struct Restarter<'a> {
    pub(crate) client: Client,
    pub(crate) name: &'a str,
    pub(crate) out: &'a Out,
    timeout_ms: u64,
}

impl<'a> Restarter<'a> {
    /// For use after a first response: the controllers exist, so their restart is worth waiting for.
    pub(crate) fn new(client: &Client, name: &'a str, timeout_ms: u64, out: &'a Out) -> Self {
        let options = RequestOptions { all_unreachable_ms: timeout_ms, ..client.options().clone() };
        Self { client: client.with_options(options), name, out, timeout_ms }
    }

    /// How long a key may take for all its starts, if each is watched for `watch_ms`.
    pub(crate) fn limit_ms(&self, watch_ms: u64) -> u64 {
        self.timeout_ms.saturating_add(watch_ms).saturating_mul(STARTS_MAX as u64)
    }

    /// The template's backends, including those that have terminated.
    pub(crate) async fn backends(&self) -> Result<Vec<BackendInfo>, ClientError> {
        let filter = BackendFilter { page_rows: Some(LIST_LIMIT_MAX), ..BackendFilter::default() };
        let is_own = |backend: &BackendInfo| future::ready(backend.template.as_deref() == Some(self.name));
        self.client.list_backends(filter).try_filter(is_own).try_collect().await
    }

    /// The template's keys. Failures with the `suspect` version, or with one that is not released, are not held against them.
    pub(crate) async fn keys(
        &self,
        history: &TemplateHistory,
        suspect: Option<u64>,
    ) -> Result<Vec<TemplateKey>, ClientError> {
        let unreleased =
            history.versions.iter().filter(|stored| stored.state != TemplateVersionState::Released);
        let mut keys =
            self.survey(&Vec::from_iter(unreleased.map(|stored| stored.version).chain(suspect))).await?;
        keys.retain(|it| serves(history.spawn_config(history.current), &it.key.namespace));
        Ok(keys)
    }

    /// Leaves out the keys that must not start from the template again.
    async fn survey(&self, suspect: &[u64]) -> Result<Vec<TemplateKey>, ClientError> {
        let ruled = match self.client.list_kept_keys(None, Some(LIST_LIMIT_MAX)).try_collect::<Vec<_>>().await
        {
            // A tenant may restart its keys, but not list the kept ones.
            Err(error) if error.kind() == Some(Forbidden) => Vec::new(),
            ruled => ruled?,
        };
        let id = |key: &KeyConfig| (key.namespace.clone(), key.name.clone());
        let ruled: BTreeMap<_, _> = ruled.into_iter().map(|kept| (id(&kept.key), kept)).collect();
        let may_start = |kept: &KeptKeyInfo| !kept.suspended && kept.template.as_deref() == Some(self.name);
        let mut backends = self.backends().await?;
        backends.retain(|backend| ruled.get(&id(&backend.key)).is_none_or(may_start));
        let now = cluster_now(&self.client).await?;
        // A key that only its alarm keeps may be a job, whose exit with 0 is no failure.
        let is_kept = |key: &KeyConfig| ruled.get(&id(key)).is_some_and(|kept| !kept.by_alarm);
        Ok(keys_of(backends, is_kept, suspect, now))
    }

    /// Starts a key if it is free. Returns the id of its backend, or else why it has none yet.
    pub(crate) async fn connect(&self, key: &KeyConfig) -> Result<Result<String, NotStarted>, ClientError> {
        let request =
            ConnectRequest::default().with_key(key.clone()).with_template(self.name).with_wait_ms(0);
        match self.client.connect_to(&request).await {
            Err(ClientError::Refused(error, _))
                if [KeyHeld, NoDroneAvailable, BackendFailing].contains(&error.kind) =>
            {
                let lacks_drone = error.kind == NoDroneAvailable;
                Ok(Err(NotStarted { why: clean(&error.message), lacks_drone }))
            }
            connected => Ok(Ok(connected?.backend_id)),
        }
    }

    /// Terminates a key's backend, if it has one, and waits until another has been ready for `watch_ms`.
    pub(crate) async fn restart(&self, key: &TemplateKey, watch_ms: u64) -> Result<Restarted, ClientError> {
        let (limit_ms, mut state) = (self.limit_ms(watch_ms), "no controller responds".to_owned());
        let restarted =
            timeout(Duration::from_millis(limit_ms), self.replace(key, watch_ms, &mut state)).await;
        restarted.unwrap_or_else(|_| {
            let (key, waited) = (named(&key.key), duration(limit_ms));
            Ok(Restarted::TimedOut(format!("{key} is not ready after {waited}: {state}")))
        })
    }

    async fn replace(
        &self,
        key: &TemplateKey,
        watch_ms: u64,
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
        let mut had_drone_at = Instant::now();
        loop {
            // The leader starts a kept key by itself. The connect then finds that backend, or says why there is none.
            match self.connect(&key.key).await? {
                Ok(id) => {
                    if let Some(new) = self.follow(&id, watch_ms, state).await?.filter(works) {
                        return Ok(Restarted::Works(new));
                    }
                    had_drone_at = Instant::now();
                }
                Err(NotStarted { why, lacks_drone: true }) if had_drone_at.elapsed() > NO_DRONE_MAX => {
                    return Ok(Restarted::TimedOut(format!("{} is not running: {why}", named(&key.key))));
                }
                Err(NotStarted { why, lacks_drone: true }) => *state = why,
                Err(NotStarted { why, lacks_drone: false }) => (*state, had_drone_at) = (why, Instant::now()),
            }
            // Others may have started the key too.
            let mut failed = self.client.key_status(&key.key.name, &key.key.namespace).await?.backends;
            failed.retain(|it| it.fencing_token > key.token && key.has_failed(it));
            if failed.len() >= STARTS_MAX
                && let Some(last) = failed.into_iter().max_by_key(|backend| backend.fencing_token)
            {
                return Ok(Restarted::Fails(last));
            }
            sleep(RETRY).await;
        }
    }

    /// Polls a backend until it has terminated, or has been ready for `watch_ms`. `None` if the cluster has forgotten it.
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

    /// The end of a backend's output, as lines to append to a message.
    pub(crate) async fn output(&self, id: &str) -> String {
        let mut bytes = Vec::new();
        let read = async {
            let mut output = self.client.logs(id, OUTPUT_LINES, false).await?;
            while let Some(more) = output.next().await? {
                bytes.extend_from_slice(&more);
            }
            Ok::<_, ClientError>(())
        };
        // The failure is reported also if the drone cannot send the output.
        let _ = timeout(OUTPUT_WAIT, read).await;
        let mut text = String::new();
        text.extend(String::from_utf8_lossy(&bytes).lines().map(|line| format!("\n  | {}", clean(line))));
        format!("{text}\n`holdfast backends logs {id}` shows its output.")
    }
}
