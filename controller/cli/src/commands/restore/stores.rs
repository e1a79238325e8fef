//! Gathers the keys' files, shows the possible losses, and takes over the stores.

use super::survivors::GivenUp;
use super::this_machine::ThisMachine;
use crate::commands::cluster::retry_until_done;
use crate::commands::files::take_over::{self, backup, checkpoints, losses};
use crate::common::format::{clean, key, time};
use crate::common::stores::open_external;
use crate::common::{Cell, CliError, failed, progress, table};
use crate::machine;
use crate::machine::layout::{CA, DRONE_ENV};
use crate::machine::variables::variables;
use holdfast_api::files::{FilesInfo, FilesState};
use holdfast_api::files_backups::{BackupEvent, BackupReport};
use holdfast_api::files_copies::TakeOverPlan;
use holdfast_api::files_record::CLUSTER_STORE;
use holdfast_api::http::LostRequest;
use holdfast_api::time::WallTime;
use holdfast_client::Client;
use holdfast_files::{Backup, ClusterAccess, Members, Store};
use std::collections::BTreeSet;

/// Opens the backup of the files. Fails if it is unreadable, since it may have the newest saves.
pub(super) async fn open_backup(here: &ThisMachine) -> Result<Option<Store>, CliError> {
    let from = here.args.from.as_deref();
    let store = match (from, here.backup_variables.get("FILES_BACKUP").filter(|url| !url.is_empty())) {
        (Some("none"), _) | (None, None) => return Ok(None),
        (Some(url), _) => open_external(url)?,
        (None, Some(url)) => Store::open_with(url, here.backup_variables.clone())?,
    };
    let problem = match progress::until("reading the backup", store.claims()).await {
        Ok(claims) if !claims.is_empty() => return Ok(Some(store)),
        Ok(_) => "is empty, or not mounted".to_owned(),
        Err(error) => format!("cannot be read: {}", clean(&error.to_string())),
    };
    Err(failed!("the backup {} {problem}\nTo go on without it, add --from none.", store.url()))
}

/// Reports the last good backup run in `target` to the restored cluster, whose state predates that run's end.
pub(super) async fn report_last_backup(client: &Client, target: &Store) -> Result<(), CliError> {
    let backup = Backup::open(target).await?;
    let good = backup.generations().into_iter().filter(|generation| generation.failed_keys == 0);
    let Some(made_at_ms) = good.map(|generation| generation.made_at_ms).max() else { return Ok(()) };
    let age_ms = WallTime::now().wall_ms().saturating_sub(made_at_ms);
    let known = client.backups().await?;
    if known.iter().any(|it| it.target == target.url() && (!it.has_succeeded || it.age_ms > age_ms)) {
        let mut report = BackupReport::new(target.url(), BackupEvent::Succeeded);
        report.keep_ms = Some(backup.keep_ms());
        report.age_ms = Some(age_ms);
        client.report_backup(&report).await?;
    }
    Ok(())
}

/// Opens a store of the cluster, unless this machine lacks its credentials.
fn open(here: &ThisMachine, url: &str) -> Result<Option<Store>, CliError> {
    if url != CLUSTER_STORE {
        let settings = here.layout.read(DRONE_ENV)?;
        return Ok(settings.map(|text| Store::open_with(url, variables(&text))).transpose()?);
    }
    let (urls, tls) = machine::access(&[here.machine.url()], &here.layout.path(CA), &here.admin_token)?;
    Ok(Some(Store::of_cluster(ClusterAccess { tls, members: Members::new(&urls), near: None })?))
}

/// The stores that the new cluster does not own yet.
pub(super) struct PendingStores {
    urls: BTreeSet<String>,
    pub(super) plan: TakeOverPlan,
    losses: Vec<String>,
}

pub(super) async fn prepare(
    here: &ThisMachine,
    client: &Client,
    from: Option<&Store>,
    lost: &GivenUp,
) -> Result<PendingStores, CliError> {
    let stores = client.files_stores().await?;
    let mut urls = BTreeSet::new();
    for store in stores.iter().filter(|it| it.epoch.is_none() && (it.keys > 0 || it.drones > 0)) {
        if store.url == CLUSTER_STORE || store.drones > 0 {
            urls.insert(store.url.clone());
        } else {
            here.out.note(&format!("warning: {}", take_over::take_over_hint(store)));
        }
    }
    if stores.iter().all(|it| it.epoch.is_none()) && take_over::has_only_built_in(client).await {
        urls.insert(CLUSTER_STORE.to_owned());
    }
    let records = client.list_files_and_code().await?;
    let mut filled = backup::FillReport::default();
    let mut plan = TakeOverPlan::default();
    if urls.contains(CLUSTER_STORE) {
        if let Some((from, built_in)) = from.zip(open(here, CLUSTER_STORE)?) {
            filled = backup::fill(client, &records, from, &built_in, here.args.yes, &here.out).await?;
        }
        plan = retry_until_done(|| client.prepare_files_take_over()).await?;
    }
    let is_stranded = |record: &FilesInfo| match record.state {
        FilesState::Saved | FilesState::Deleted => false,
        FilesState::Lost => true,
        _ => lost.drones.iter().any(|drone| record.drone.as_ref() == Some(&drone.name)),
    };
    let (mut stranded, others): (Vec<_>, Vec<_>) = records.into_iter().partition(is_stranded);
    stranded.retain(|record| urls.contains(&record.store));
    let losses = losses::text(&plan, &others).into_iter().chain(stranded_text(&stranded));
    let losses = losses.chain(filled.mixed).chain(filled.damaged.into_iter().map(|key| key.text)).collect();
    Ok(PendingStores { urls, plan, losses })
}

fn stranded_text(records: &[FilesInfo]) -> Option<String> {
    let row = |record: &FilesInfo| {
        vec![
            Cell::Left("KEY", key(&record.namespace, &record.name)),
            Cell::Left("DRONE", record.drone.clone().unwrap_or_default()),
            Cell::Left("LAST KNOWN SAVE", record.head.map_or("none".to_owned(), |head| time(head.as_of_ms))),
        ]
    };
    let heading = "These keys were running on drones that are lost, and lose what they had not saved:";
    (!records.is_empty()).then(|| format!("{heading}\n{}", table(records.iter().map(row))))
}

impl PendingStores {
    pub(super) fn get_consent(&self, here: &ThisMachine, origin: &str) -> Result<(), CliError> {
        if self.losses.is_empty() {
            return Ok(());
        }
        here.out.note(&format!("\nCompared with the state of {origin}:\n{}\n", self.losses.join("\n")));
        let risk = "No key with files starts until you accept this, or bring more machines back.";
        let refusal = format!("keys may lose writes. {risk} To accept it, add --accept-loss");
        here.confirm_loss(risk, "Accept the loss?", refusal)
    }

    /// Makes the new cluster the stores' owner; call [`Self::get_consent`] first. Returns all owned URLs.
    pub(super) async fn take_over(
        &self,
        here: &ThisMachine,
        client: &Client,
        lost: &GivenUp,
    ) -> Result<Vec<String>, CliError> {
        for drone in &lost.drones {
            let request = LostRequest { incarnation: Some(drone.incarnation.clone()), undo: false };
            client.declare_lost(&drone.cluster, &drone.name, &request).await?;
        }
        for url in &self.urls {
            retry_until_done(|| client.take_over_files_with(Some(url), losses::is_possible(&self.plan)))
                .await?;
        }
        let stores = client.files_stores().await?.into_iter();
        let owned = Vec::from_iter(stores.filter(|store| store.epoch.is_some()).map(|store| store.url));
        for url in &owned {
            if let Some(store) = open(here, url)? {
                checkpoints::forget_lost(client, &store, &here.out).await?;
            }
        }
        Ok(owned)
    }
}
