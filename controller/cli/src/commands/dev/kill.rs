//! `holdfast dev kill`: asks the running `dev` to kill one of its processes, and reports the failover.

use super::control::{ControlConnection, Killed, Victim, Welcome};
use super::ready::{self, READY_POLL};
use crate::common::format::{cause, duration, key};
use crate::common::{CliError, Out, elapsed_ms, failed, find_leader, if_found};
use clap::Subcommand;
use futures::TryStreamExt;
use holdfast_api::ApiErrorKind::NotFound;
use holdfast_api::BackendStatus;
use holdfast_api::http::{BackendInfo, ConnectRequest, KeyInfo};
use holdfast_client::{Client, ClientError, KeyFilter, RequestOptions};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// After `--wipe`, the drone may rejoin only once its old leases expire. If they have more than this left,
/// `dev kill` returns without waiting for the drone.
const REJOIN_WAIT_MS_MAX: u64 = 5_000;

#[derive(Debug, Subcommand)]
pub(crate) enum KillCommand {
    /// Kill the leader, and show that another controller takes over with the same keys
    Leader,
    /// Kill the drone that runs a key, with all its backends, and show where the key comes back
    Drone {
        /// The key whose drone is killed
        #[arg(long, alias = "key", value_name = "KEY")]
        of: String,
        /// Namespace of the key
        #[arg(long, default_value = "", hide_default_value = true)]
        namespace: String,
        /// Also delete the drone's data directory, as if its machine were destroyed
        #[arg(long)]
        wipe: bool,
    },
}

pub(super) async fn run(
    urls: &[String],
    command: KillCommand,
    options: RequestOptions,
    out: &Out,
) -> Result<(), CliError> {
    let limit = Duration::from_millis(options.deadline_ms);
    let mut dev = ControlConnection::find(urls).await.ok_or_else(|| {
        failed!(
            "no `holdfast dev` runs at {}, and this command kills only the processes of one; start it with \
             `holdfast dev --drones 2`, or give its --base-port",
            urls.join(", ")
        )
    })?;
    let welcome: Welcome = dev.reply(limit).await?;
    // Retry failed connections for the whole timeout, since the only controller may be the one killed.
    let options = RequestOptions { all_unreachable_ms: options.deadline_ms, ..options };
    let client = Client::new(welcome.controller_urls.clone())?.with_options(options);
    let mut failover = Failover { dev, welcome, client, limit, is_restarted: false, out };
    let report = match command {
        KillCommand::Leader => failover.of_leader().await?,
        KillCommand::Drone { of, namespace, wipe } => failover.of_drone(&of, &namespace, wipe).await?,
    };
    if out.json { out.json(&report) } else { Ok(()) }
}

struct Failover<'a> {
    dev: ControlConnection,
    welcome: Welcome,
    client: Client,
    /// Timeout of each step, not counting the wait for a lease to expire.
    limit: Duration,
    is_restarted: bool,
    out: &'a Out,
}

impl Failover<'_> {
    async fn of_leader(&mut self) -> Result<serde_json::Value, CliError> {
        let before = self.held_keys().await?;
        let (_, url) = find_leader(&self.client).await?;
        let began = Instant::now();
        let killed = self.kill(&Victim::Controller { url: url.clone() }).await?;
        self.say(&format!("killed {}, the leader", killed.label))?;
        if self.welcome.live_controllers.saturating_sub(1) * 2 <= self.welcome.controller_urls.len() {
            self.say("the other controllers are no majority, so it is started again at once")?;
            self.restart().await?;
        }
        // This read is linearizable, so it succeeds only once a new leader has committed an entry.
        let after = self.held_keys().await?;
        let resumed_ms = elapsed_ms(began);
        let leader = self.client.get_cluster().await?.leader.unwrap_or_default();
        let kept = before.iter().filter(|old| after.iter().any(|new| is_same_hold(old, new))).count();
        let keys = keys_kept(kept, before.len());
        self.say(&format!("controller {leader} leads after {}; {keys}", duration(resumed_ms)))?;
        self.restart().await?;
        let is_back = async {
            ready::controller_ready(&self.client, &url).await;
            ready::copies_complete(&self.client).await;
        };
        self.await_return(&killed, is_back).await?;
        Ok(json!({
            "killed": killed.label, "pid": killed.pid, "resumed_ms": resumed_ms, "leader": leader,
            "keys_before": before.len(), "keys_kept": kept
        }))
    }

    async fn of_drone(
        &mut self,
        name: &str,
        namespace: &str,
        wipe: bool,
    ) -> Result<serde_json::Value, CliError> {
        let named = key(namespace, name);
        let (held, old) = self.holder(name, namespace).await?;
        let drones = ready::drones(&self.client, &old.cluster).await;
        let (own, others): (Vec<_>, Vec<_>) = drones.into_iter().partition(|drone| drone.name == old.drone);
        let keys = self.held_keys().await?;
        let leases = keys.iter().filter(|key| key.drone == old.drone).map(lease_left_ms);
        // A drone whose disk was deleted cannot prove that its backends have ended, so it may rejoin only
        // once their leases have expired.
        let barred_ms = if wipe { leases.max().unwrap_or_default() } else { 0 };
        let began = Instant::now();
        let victim = Victim::Drone { cluster: old.cluster.clone(), name: old.drone.clone(), wipe };
        let killed = self.kill(&victim).await?;
        let disk = if wipe { ", and deleted its disk" } else { "" };
        self.say(&format!("killed {} with all its processes{disk}", killed.label))?;
        if others.iter().all(|drone| drone.draining || !drone.ready) {
            self.say("no other drone is ready to take over, so it is started again at once")?;
            self.restart().await?;
        }
        let lease_ms = lease_left_ms(&held);
        self.say(&format!("the lease of {named} expires in {}", duration(lease_ms)))?;
        let mut obstacle = "its lease has not expired".to_owned();
        let limit = self.limit.saturating_add(Duration::from_millis(lease_ms.max(barred_ms)));
        let Ok(successor) = timeout(limit, self.successor(&old, &mut obstacle)).await else {
            let waited = duration(elapsed_ms(began));
            return Err(failed!("{named} is not back after {waited}: {obstacle}"));
        };
        let successor = successor?;
        let resumed_ms = elapsed_ms(began);
        let took = duration(resumed_ms);
        self.say(&match &successor {
            Some(new) => format!(
                "{named} runs on {} after {took}, with fencing token {} (it was {})",
                new.drone, new.fencing_token, old.fencing_token
            ),
            None => {
                format!("{named} is free after {took}; it has no template, so only a connect starts it again")
            }
        })?;
        self.restart().await?;
        match barred_ms.checked_sub(resumed_ms).filter(|left_ms| *left_ms > REJOIN_WAIT_MS_MAX) {
            Some(left_ms) => self.say(&format!(
                "{} rejoins in {}, when the leases of its other keys have expired",
                killed.label,
                duration(left_ms)
            ))?,
            None => {
                let incarnation = own.first().map(|drone| drone.incarnation.as_str());
                let is_back = ready::drone_replaced(&self.client, &old.cluster, &old.drone, incarnation);
                self.await_return(&killed, is_back).await?;
            }
        }
        Ok(
            json!({ "killed": killed.label, "pid": killed.pid, "resumed_ms": resumed_ms, "backend": successor }),
        )
    }

    async fn held_keys(&self) -> Result<Vec<KeyInfo>, ClientError> {
        self.client.list_keys(KeyFilter::default()).try_collect().await
    }

    async fn holder(&self, name: &str, namespace: &str) -> Result<(KeyInfo, BackendInfo), CliError> {
        let named = key(namespace, name);
        let not_running = || {
            failed!(
                "no drone runs {named} now, so nothing was killed; open its URL or connect to it first. \
                 `holdfast keys list` shows the keys that run"
            )
        };
        let held = if_found(self.client.get_key(name, namespace).await)?.ok_or_else(not_running)?;
        if held.holder.is_some() {
            return Err(failed!("{named} is a lock, which has no drone; try `holdfast dev kill leader`"));
        }
        let backend = self.client.get_backend(&held.backend).await?.ok_or_else(not_running)?;
        Ok((held, backend))
    }

    /// Connects to the key of `old` until a new backend is ready. Without a template no new backend can be
    /// started, so returns `None` once the key is free. Keeps the current reason for waiting in `obstacle`.
    async fn successor(
        &self,
        old: &BackendInfo,
        obstacle: &mut String,
    ) -> Result<Option<BackendInfo>, CliError> {
        let id = loop {
            let holder = match &old.template {
                Some(template) => {
                    let request = ConnectRequest::default().with_key(old.key.clone()).with_template(template);
                    self.client.connect_key(&request).await.map(|connected| connected.backend_id)
                }
                None => self.client.get_key(&old.key.name, &old.key.namespace).await.map(|held| held.backend),
            };
            match holder {
                Ok(id) if id != old.id => break id,
                Ok(_) => {}
                Err(error) if old.template.is_none() && error.kind() == Some(NotFound) => return Ok(None),
                Err(error) => *obstacle = error.to_string(),
            }
            sleep(READY_POLL).await;
        };
        *obstacle = format!("its new backend is not ready; see `holdfast backends logs {id}`");
        loop {
            match self.client.get_backend(&id).await? {
                Some(new) if new.status == BackendStatus::Ready => return Ok(Some(new)),
                Some(new) if new.status == BackendStatus::Terminated => {
                    return Err(failed!("the key's new backend has ended: {}", cause(&new)));
                }
                _ => sleep(READY_POLL).await,
            }
        }
    }

    async fn kill(&mut self, victim: &Victim) -> Result<Killed, CliError> {
        let sent = self.dev.send(victim).await;
        sent.map_err(|error| failed!("`holdfast dev` has stopped: {error}"))?;
        self.dev.reply(self.limit).await
    }

    async fn restart(&mut self) -> Result<(), CliError> {
        if !std::mem::replace(&mut self.is_restarted, true) {
            self.dev.finish().await;
            let _pid: u32 = self.dev.reply(self.limit).await?;
        }
        Ok(())
    }

    async fn await_return(&self, killed: &Killed, ready: impl Future<Output = ()>) -> Result<(), CliError> {
        let label = &killed.label;
        timeout(self.limit, ready).await.map_err(|_| {
            failed!("{label} was started again, but is not ready; see `holdfast cluster status`")
        })?;
        self.say(&format!("{label} is running again"))
    }

    fn say(&self, line: &str) -> Result<(), CliError> {
        if self.out.json { Ok(()) } else { self.out.text(line) }
    }
}

fn is_same_hold(old: &KeyInfo, new: &KeyInfo) -> bool {
    old.token == new.token && old.name == new.name && old.namespace == new.namespace
}

fn keys_kept(kept: usize, held: usize) -> String {
    match held {
        0 => "no key was held".to_owned(),
        1 if kept == 1 => "the key has kept its holder and fencing token".to_owned(),
        _ => format!("{kept} of {held} keys have kept their holder and fencing token"),
    }
}

fn lease_left_ms(key: &KeyInfo) -> u64 {
    u64::try_from(key.expires_in_ms).unwrap_or_default()
}
