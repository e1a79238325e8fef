//! Checks that the store works and belongs to this cluster, and reports any problem to the controllers.

use super::link::ControllerLink;
use holdfast_agent::files::{Failure, Result, Tenant};
use holdfast_api::backend::message;
use holdfast_api::files_socket::{FilesQuery, FilesReply};
use holdfast_api::{DroneCondition, FilesCondition};
use holdfast_files::{FilesError, Owner, Progress, Store};
use holdfast_types::files::SaveFormat;
use parking_lot::Mutex;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout};
use tracing::{info, warn};

/// The disk counts as hung once an operation stalls this long without waiting for the store.
const STALL_SECONDS_MAX: u32 = 30;
/// How long a save may rely on a cached check of the store's owner.
pub(super) const OWNER_AGE_MAX: Duration = Duration::from_secs(30);
/// Minimum time between probes. R2 and Google Cloud Storage allow one write per second to an object.
const PROBE_INTERVAL: Duration = Duration::from_millis(1_200);

#[derive(Clone)]
pub(super) struct StoreProblem {
    text: String,
    /// The store has responded, and does not name this cluster as its owner.
    is_disowned: bool,
}

#[derive(PartialEq)]
pub(super) enum StoreClaim {
    IfNeverOwned,
    /// Claim the store even if another cluster owns it.
    TakeOver,
}

pub(super) struct StoreHealth {
    store: Store,
    data_id: String,
    condition: watch::Sender<DroneCondition>,
    pub(super) problem: watch::Sender<Option<StoreProblem>>,
    /// The store's owner when it was last confirmed to be this cluster, and when that read began.
    confirmed: Mutex<Option<(Owner, Instant)>>,
    healing: tokio::sync::Mutex<()>,
    /// The end time and result of the last probe. Locked while a probe runs.
    last_probe: tokio::sync::Mutex<Option<(Instant, std::result::Result<(), FilesError>)>>,
}

impl StoreHealth {
    /// Creates the checker, and adds the store's URL to the condition that the drone reports.
    pub(super) fn new(store: Store, data_id: String, condition: watch::Sender<DroneCondition>) -> Self {
        let files = FilesCondition {
            store: store.url().to_owned(),
            format: SaveFormat::V2,
            ..FilesCondition::default()
        };
        condition.send_modify(|condition| condition.files = Some(Box::new(files)));
        Self {
            store,
            data_id,
            condition,
            problem: Default::default(),
            confirmed: Default::default(),
            healing: Default::default(),
            last_probe: Default::default(),
        }
    }

    pub(super) fn announce(&self, change: impl FnOnce(&mut FilesCondition)) {
        self.condition.send_if_modified(|condition| {
            let before = condition.files.clone();
            condition.files.as_deref_mut().map(change);
            condition.files != before
        });
    }

    /// Sets or clears the store's problem. Only a loss of ownership replaces an earlier problem, since each
    /// change costs a Raft log entry.
    fn set_problem(&self, new: Option<StoreProblem>) {
        self.problem.send_if_modified(|problem| {
            match (&*problem, &new) {
                (None, None) => return false,
                (Some(old), Some(new)) if !new.is_disowned || new.text == old.text => return false,
                (_, Some(new)) => warn!("this drone cannot use its --files-store: {}", new.text),
                (_, None) => info!("this drone can use its --files-store again"),
            }
            self.announce(|files| files.problem = new.as_ref().map(|new| message(&new.text)));
            *problem = new;
            true
        });
    }

    /// Returns the store's known problem as an error, without contacting the store.
    pub(super) fn usable(&self) -> Result<()> {
        self.problem.borrow().as_ref().map_or(Ok(()), |problem| Err(Failure::Other(problem.text.clone())))
    }

    pub(super) fn is_disowned(&self) -> bool {
        self.problem.borrow().as_ref().is_some_and(|problem| problem.is_disowned)
    }

    /// Runs a store operation, failing it if it stalls. Store and ownership errors mark the store as failing.
    pub(super) async fn transfer<T>(
        &self,
        progress: &Progress,
        operation: impl Future<Output = std::result::Result<T, FilesError>>,
    ) -> Result<T> {
        // Count ticks instead of elapsed time, so that a pause of this process does not look like a stall.
        let mut operation = pin!(operation);
        let mut steps = progress.steps();
        let mut stalled = 0;
        let error = loop {
            match timeout(Duration::from_secs(1), &mut operation).await {
                Ok(Ok(done)) => return Ok(done),
                Ok(Err(error)) => break error,
                Err(_) if progress.steps() != steps || self.store.is_busy() => {
                    steps = progress.steps();
                    stalled = 0;
                }
                Err(_) if stalled + 1 < STALL_SECONDS_MAX => stalled += 1,
                Err(_) => break FilesError::Disk(format!("no progress for {STALL_SECONDS_MAX} s")),
            }
        };
        let is_disowned = matches!(error, FilesError::NotOwner(_));
        if is_disowned || matches!(error, FilesError::Store(_)) {
            self.set_problem(Some(StoreProblem { text: error.to_string(), is_disowned }));
        }
        Err(error.into())
    }

    /// Like [`Self::transfer`], for a short operation that reports no progress.
    pub(super) async fn request<T>(
        &self,
        operation: impl Future<Output = std::result::Result<T, FilesError>>,
    ) -> Result<T> {
        self.transfer(&Progress::default(), operation).await
    }

    /// Checks that the store is writable. Callers share a probe that is in progress or has just succeeded.
    pub(super) async fn probe(&self) -> Result<()> {
        let asked_at = Instant::now();
        let mut last = self.last_probe.lock().await;
        match last.clone() {
            Some((at, result)) if at >= asked_at => return Ok(result?),
            Some((at, Ok(()))) if at.elapsed() < PROBE_INTERVAL && self.usable().is_ok() => return Ok(()),
            Some((at, Ok(()))) => sleep_until((at + PROBE_INTERVAL).into()).await,
            _ => {}
        }
        let result = self.store.probe(&self.data_id).await;
        *last = Some((Instant::now(), result.clone()));
        self.request(std::future::ready(result)).await
    }

    /// Reports or clears a failure to delete old saves. This does not mark the store as unusable for keys.
    pub(super) fn set_collection_problem(&self, problem: Option<&str>) {
        self.announce(|files| {
            if files.collection_problem.is_some() != problem.is_some() {
                problem.inspect(|problem| warn!("cannot delete old saves from the --files-store: {problem}"));
                files.collection_problem = problem.map(message);
            }
        });
    }

    /// Checks that the cluster `tenant` owns the store. A confirmation younger than `age_max` is enough.
    pub(super) async fn check_owner(&self, tenant: &Tenant, age_max: Duration) -> Result<()> {
        if self
            .confirmed
            .lock()
            .as_ref()
            .is_some_and(|(owner, at)| is_owner(tenant, owner) && at.elapsed() < age_max)
        {
            return Ok(());
        }
        let at = Instant::now();
        let owner = self.request(self.store.owner()).await?;
        if !is_owner(tenant, &owner) {
            return Err(self.disown(&owner, tenant));
        }
        *self.confirmed.lock() = Some((owner, at));
        Ok(())
    }

    fn disown(&self, owner: &Owner, tenant: &Tenant) -> Failure {
        let text = format!("{} {}", self.store.url(), why_not_ours(owner, tenant));
        *self.confirmed.lock() = None;
        self.set_problem(Some(StoreProblem { text: text.clone(), is_disowned: true }));
        Failure::Other(text)
    }

    /// Checks whether a failing store has recovered. Concurrent callers share one check.
    pub(super) async fn heal(&self, tenant: &Tenant) -> Result<()> {
        if self.usable().is_ok() {
            return Ok(());
        }
        let Ok(_healing) = self.healing.try_lock() else {
            drop(self.healing.lock().await);
            return self.usable();
        };
        self.check_owner(tenant, Duration::ZERO).await?;
        self.probe().await?;
        self.set_problem(None);
        Ok(())
    }

    /// Claims the store if `claim` allows it, and records this cluster's ownership in the Raft log.
    pub(super) async fn acquire(
        &self,
        link: &ControllerLink,
        log: &FilesReply,
        claim: StoreClaim,
    ) -> Result<()> {
        let mut owner = self.request(self.store.owner()).await?;
        if log.is_owner && is_owner(&Tenant::of(log), &owner) {
            return Ok(());
        }
        if claim == StoreClaim::TakeOver || (matches!(owner, Owner::Nobody) && log.epoch == 0) {
            let epoch = owner.epoch().max(log.epoch).saturating_add(1);
            owner = self.request(self.store.claim(&log.cluster_id, epoch)).await?;
        }
        match owner {
            Owner::Cluster { ref id, epoch } if *id == log.cluster_id && epoch > log.epoch => {
                link.ask(FilesQuery::Own { epoch }).await.map(drop)
            }
            _ => Err(self.disown(&owner, &Tenant::of(log))),
        }
    }
}

fn is_owner(tenant: &Tenant, owner: &Owner) -> bool {
    matches!(owner, Owner::Cluster { id, epoch }
        if *epoch == tenant.epoch && tenant.cluster_id.as_ref().is_none_or(|ours| ours == id))
}

fn why_not_ours(owner: &Owner, tenant: &Tenant) -> String {
    let remedy = "if this cluster is to use it, run `holdfast files take-over`";
    match owner {
        Owner::Nobody => "has no owner any more: mount it, or correct its endpoint. Only if it was emptied permanently, run \
            `holdfast files take-over`"
            .to_owned(),
        Owner::Cluster { id, epoch } if tenant.cluster_id.as_ref() == Some(id) && *epoch < tenant.epoch => {
            format!("is not the storage that this cluster took over last, but one that it owned in epoch {epoch}; {remedy}")
        }
        Owner::Cluster { id, epoch } => format!("belongs to cluster {id} since epoch {epoch}; {remedy}"),
        Owner::Contested { epoch } => format!("was claimed by several clusters in epoch {epoch}; {remedy}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_is_the_owner_only_in_its_own_epoch() {
        let owner = Owner::Cluster { id: "a".into(), epoch: 2 };
        let is = |id: Option<&str>, epoch, owner| {
            is_owner(&Tenant { cluster_id: id.map(Into::into), epoch }, owner)
        };
        assert!(is(Some("a"), 2, &owner) && is(None, 2, &owner));
        assert!(!is(Some("b"), 2, &owner) && !is(Some("a"), 1, &owner) && !is(None, 3, &owner));
        assert!(!is(None, 0, &Owner::Nobody) && !is(None, 2, &Owner::Contested { epoch: 2 }));
    }

    #[tokio::test]
    async fn the_condition_keeps_the_first_failure_unless_the_store_has_another_owner() {
        let condition = watch::Sender::new(DroneCondition::default());
        let store = Store::open_with("file:///nonexistent", []).unwrap();
        let health = StoreHealth::new(store, "d".into(), condition.clone());
        let problem = || condition.borrow().files.clone().unwrap().problem.unwrap_or_default();
        let fail = |error| health.request(std::future::ready(Err::<(), _>(error)));
        fail(FilesError::Disk("full".into())).await.unwrap_err();
        assert!(problem().is_empty() && health.usable().is_ok());
        fail(FilesError::Store("error-1".into())).await.unwrap_err();
        fail(FilesError::Store("error-2".into())).await.unwrap_err();
        assert!(problem().contains("error-1") && !health.is_disowned(), "{}", problem());
        health.disown(
            &Owner::Cluster { id: "c-2".into(), epoch: 3 },
            &Tenant { cluster_id: Some("c-1".into()), epoch: 2 },
        );
        assert!(problem().contains("cluster c-2") && problem().contains("take-over") && health.is_disowned());
    }
}
