//! `holdfast files move`: copies every key with its history to another store, and points its record there.
//!
//! Saves sort by the epoch of their store's owner, so the target gets a higher epoch than the source: new
//! saves then sort after copied ones. Every step is idempotent, and nothing is deleted from a bucket or
//! directory. If a key's last changes could not be saved to the source, the key moves with its last save, and
//! its drone saves the rest to the target.

mod machines;

use super::args::MoveArgs;
use super::copying::{Failures, copy_claims, each_key};
use super::source::{self, SourceKey, SourceStore, verified};
use super::store::{self, Access};
use crate::common::format::{clean, count, first_few, key, word};
use crate::common::stores::refuse_copy;
use crate::common::{CliError, Out, confirm, failed, interrupt, progress};
use futures::{StreamExt, TryStreamExt};
use holdfast_api::TerminationKind;
use holdfast_api::files::{FilesInfo, FilesState, FilesStoreInfo, Save, SaveId};
use holdfast_api::files_copies::{KeyHead, MOVED_KEYS_MAX, MoveFiles};
use holdfast_api::files_record::CLUSTER_STORE;
use holdfast_api::http::DroneInfo;
use holdfast_api::time::WallTime;
use holdfast_client::{Client, DroneFilter};
use holdfast_files::{FilesError, Owner, Store};
use machines::MovingMachines;
use nix::libc::SIGINT;
use serde_json::json;
use std::collections::HashSet;
use std::io::IsTerminal;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

/// How long to wait for keys to stop, counted from the last time that one stopped.
const STOP_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const POLL: Duration = Duration::from_secs(1);
/// Limit on stop-and-move rounds. A key that was starting during the drain is stopped in the next round.
const ROUNDS_MAX: u32 = 5;
const NOT_COPIED_ADVICE: &str = "\
No key was switched. Run this command again; if a key's last save is damaged, restore an earlier one or delete its files first.";

/// A key, and the save of it that has been copied to the target store.
type Copied<'a> = (&'a SourceKey, Option<Save>);

struct Mover<'a> {
    client: &'a Client,
    source: SourceStore<'a>,
    target: Store,
    /// The number of this cluster's ownership of the target store. The highest epoch marks the current owner.
    epoch: u64,
    /// Whether any key may already point at the target store, and so can start only on that store's drones.
    is_half_done: AtomicBool,
    out: &'a Out,
    /// Warnings already printed, to avoid repeats, since each key is copied several times.
    warnings: Mutex<HashSet<String>>,
}

pub(super) async fn run(
    client: &Client,
    access: Access<'_>,
    args: MoveArgs,
    out: &Out,
) -> Result<(), CliError> {
    let target = store::open(&args.url, access)?;
    refuse_copy(&target)?;
    if target.url() != CLUSTER_STORE
        && target.owner().await? != Owner::Nobody
        && target.backup_retention().await?.is_some()
    {
        return Err(failed!("{} is a backup; name an unused store", target.url()));
    }
    let named = store::normal_url(args.files_store.as_deref())?;
    let stores = client.files_stores().await?;
    // Choose the default source store. If no store but the target has keys or drones, this is a rerun of a
    // move, so default to the other store that the cluster came to own last (the highest epoch).
    let others = || stores.iter().filter(|store| store.url != target.url());
    let last = others().max_by_key(|store| store.epoch).map(|store| store.url.clone());
    let named =
        if others().all(|store| store.keys == 0 && store.drones == 0) { named.or(last) } else { named };
    let chosen = source::choose(&stores, named.as_deref(), target.url())?;
    let source = SourceStore::on_record(client, access, chosen).await?;
    // Do not read the built-in store if all keys have moved out of it: the controllers may have no copy left.
    let is_left = chosen.url == CLUSTER_STORE
        && chosen.keys == 0
        && stores.iter().any(|store| store.url == target.url() && store.epoch > chosen.epoch);
    let mut claims = Vec::new();
    if !is_left {
        source.store.check_owner(&source.cluster_id, source.epoch).await?;
        claims = source.store.claims().await?;
    }
    // Without a terminal or `--yes`, do not terminate backends or reconfigure machines.
    let machines = if args.yes || std::io::stdin().is_terminal() {
        MovingMachines::find(client, &args.place, source.store.url(), target.url(), out).await?
    } else {
        None
    };
    let records = client.list_files_and_code().await?;
    let epoch = claim(&source, claims, &target, &stores, &records).await?;
    let is_half_done =
        AtomicBool::new(stores.iter().any(|store| store.url == target.url() && store.keys > 0));
    let mover = Mover { client, source, target, epoch, is_half_done, out, warnings: Mutex::default() };
    let from = mover.source.store.url();
    let to = mover.target.url();
    if stores.iter().any(|store| store.url == to && store.drones > 0) {
        // Switch no keys yet, only record that this cluster owns the target, so that its drones can use it.
        mover.switch(&[]).await?;
    }

    let first_keys = mover.source.keys(&records).await?;
    let (first, failures) = each_key("copying", &first_keys, |key| mover.copy_last(key, None)).await;
    failures.check("cannot copy", NOT_COPIED_ADVICE)?;
    let result = |keys: usize| json!({ "source": from, "target": to, "epoch": epoch, "keys": keys, "switched": !args.prepare });
    if args.prepare {
        let keys = count(first.len() as u64, "key");
        let text = format!(
            "the saves of {keys} are copied to {to}; run this again without --prepare to switch to it"
        );
        return out.result(&result(first.len()), &text);
    }

    let present: Present<'_> = first.iter().map(|(key, save)| (&*key.namespace, &*key.name, *save)).collect();
    let (keys, notes) = match machines {
        None => Box::pin(mover.finish_by_hand(&present)).await?,
        Some(mut machines) => {
            if !args.yes {
                let risk = "This terminates all backends with files, and gives every machine the new store.";
                confirm(risk, "Switch now?", "to switch now", out)?;
            }
            let mut signals = interrupt::signals()?;
            let finished = tokio::select! {
                finished = Box::pin(mover.finish(&mut machines, &present)) => finished,
                error = until_given_up(async || signals.next().await, &mover.is_half_done, out) => Err(error),
            };
            machines.undrain().await?;
            finished?
        }
    };
    out.result(&result(keys), &format!("moved {} from {from} to {to}.\n{notes}", count(keys as u64, "key")))
}

/// Completes when a signal aborts the move. Once keys are being switched to the new store, aborting would
/// leave them unable to start. The first signal then only prints a warning, and only a further Ctrl-C aborts:
/// a lost terminal can send SIGHUP twice.
async fn until_given_up(
    mut next_signal: impl AsyncFnMut() -> i32,
    is_half_done: &AtomicBool,
    out: &Out,
) -> CliError {
    next_signal().await;
    if !is_half_done.load(Ordering::Relaxed) {
        return failed!("interrupted before any key was switched");
    }
    out.note("keys are being switched, so the move continues; press Ctrl-C to leave it half done");
    while next_signal().await != SIGINT {}
    failed!("interrupted: keys that have moved cannot start until this is run again")
}

/// The saves that this run has already copied with their history, as (namespace, name, save).
type Present<'a> = HashSet<(&'a str, &'a str, Option<Save>)>;

impl Mover<'_> {
    /// Switches the keys to the target store, provided that the operator has drained the drones. Returns the
    /// number of keys, and the steps that are left for the operator.
    async fn finish_by_hand(&self, present: &Present<'_>) -> Result<(usize, String), CliError> {
        let records = self.client.list_files_and_code().await?;
        let obstacles = obstacles(&self.busy_keys(&records), &self.drones_of_source().await?);
        if obstacles.is_empty() {
            let moved = self.move_keys(&records, present).await?;
            return Ok((moved, next_steps(self.source.store.url(), self.target.url())));
        }
        Err(failed!(
            "the saves of {} are copied to {}, but no key was switched:{obstacles}\nDrain each drone with `holdfast drones drain NAME \
             --deadline 0s`, and run this command again once its backends have ended. It then copies only what is new.\n\
             After `holdfast init`, run it with --yes as root on a controller's machine instead, where it does all that by itself.",
            count(present.len() as u64, "key"),
            self.target.url()
        ))
    }

    /// Stops the keys, then points them and the machines at the target store. Leaves the drones drained.
    async fn finish(
        &self,
        machines: &mut MovingMachines<'_>,
        present: &Present<'_>,
    ) -> Result<(usize, String), CliError> {
        let moved = self.stop_and_move(machines, present).await?;
        let notes = machines.switch(self.source.store.url(), self.target.url()).await?;
        // Move any key that a starting drone created in the source store before the settings changed.
        let records = self.client.list_files_and_code().await?;
        let late = records.iter().any(|it| it.store == self.source.store.url());
        Ok((moved + if late { self.stop_and_move(machines, present).await? } else { 0 }, notes))
    }

    async fn stop_and_move(
        &self,
        machines: &MovingMachines<'_>,
        present: &Present<'_>,
    ) -> Result<usize, CliError> {
        let mut keys = 0;
        let mut round = 1;
        loop {
            let records = progress::until("stopping the keys", self.stop_keys(machines)).await?;
            keys = keys.max(records.iter().filter(|it| it.store == self.source.store.url()).count());
            match self.move_keys(&records, present).await {
                Err(_) if round < ROUNDS_MAX => sleep(POLL * round).await,
                moved => return Ok(moved?.max(keys)),
            }
            round += 1;
        }
    }

    /// Terminates the backends with files in the source. Returns the records once all final saves have ended.
    async fn stop_keys(&self, machines: &MovingMachines<'_>) -> Result<Vec<FilesInfo>, CliError> {
        let mut fewest = (usize::MAX, Instant::now());
        loop {
            machines.drain(&self.drones_of_source().await?).await?;
            let records = self.client.list_files_and_code().await?;
            let busy = self.busy_keys(&records);
            if busy.is_empty() {
                return Ok(records);
            }
            if busy.len() < fewest.0 {
                fewest = (busy.len(), Instant::now());
            } else if fewest.1.elapsed() > STOP_TIMEOUT {
                return Err(failed!(
                    "some keys do not stop; see `holdfast files show`, and run this command again:{}",
                    obstacles(&busy, &[])
                ));
            }
            let running = futures::stream::iter(busy.iter().filter(|it| it.state == FilesState::Running));
            // Ignore errors: the backend may already have exited, and the next poll retries.
            let terminate = async |it: &&FilesInfo| {
                if let Ok(held) = self.client.get_key(&it.name, &it.namespace).await {
                    let _ = self.client.terminate(&held.backend, TerminationKind::Soft).await;
                }
            };
            running.for_each_concurrent(MOVED_KEYS_MAX, terminate).await;
            sleep(POLL).await;
        }
    }

    /// Returns the source's keys that cannot be switched yet, because they are running or being saved.
    fn busy_keys<'r>(&self, records: &'r [FilesInfo]) -> Vec<&'r FilesInfo> {
        let mut open = open_keys(records, self.source.store.url());
        open.retain(|it| !matches!(it.state, FilesState::Unsaved | FilesState::Lost));
        open
    }

    /// Copies the saves that are not yet `present`, and switches the keys. Returns the number of keys.
    async fn move_keys(&self, records: &[FilesInfo], present: &Present<'_>) -> Result<usize, CliError> {
        let keys = self.source.keys(records).await?;
        let (copied, failures) = each_key("copying", &keys, |key| self.copy_last(key, Some(present))).await;
        failures.check("cannot copy", NOT_COPIED_ADVICE)?;
        let advice = format!(
            "The other keys are in {}. Run this command again before you change the drones.",
            self.target.url()
        );
        self.switch_all(&copied).await?.check("cannot switch", &advice)?;
        Ok(copied.len())
    }

    async fn copy_last(
        &self,
        key: &SourceKey,
        present: Option<&Present<'_>>,
    ) -> Result<Option<Save>, CliError> {
        let mut save = self.source.last_save(key).await?;
        if !present.is_some_and(|present| present.contains(&(&*key.namespace, &*key.name, save))) {
            save = self.copy(key, save).await?;
        }
        for (id, why) in self.copy_earlier(key, &key.named).await? {
            let warning = format!(
                "warning: the named save {id} of {} is damaged, so the move leaves it out",
                self::key(&key.namespace, &key.name)
            );
            if self.warnings.lock().await.insert(warning.clone()) {
                self.out.note(&format!("{warning}: {}", clean(&why.to_string())));
            }
        }
        Ok(save)
    }

    /// Copies the saves in `ids` to the target. Skips and returns any that are damaged in the source.
    async fn copy_earlier(
        &self,
        key: &SourceKey,
        ids: &[SaveId],
    ) -> Result<Vec<(SaveId, FilesError)>, CliError> {
        let mut damaged = Vec::new();
        let files = key.files_in(&self.target);
        for &id in ids {
            match files.complete(id, None, verified(&self.source.store)).await {
                Ok(_) => {}
                Err(why @ FilesError::Damaged(_)) => damaged.push((id, why)),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(damaged)
    }

    /// Copies a save and its history. Returns that save, or the later one that has replaced it.
    async fn copy(&self, key: &SourceKey, save: Option<Save>) -> Result<Option<Save>, CliError> {
        let Some(save) = save else { return Ok(None) };
        let files = key.files_in(&self.target);
        let complete = |save: Save| files.complete(save.id, None, verified(&self.source.store));
        let completed = self.source.with_latest(key, save, complete).await?;
        // Copy the history with no age limit, since only the drones know the real limit (`--files-keep`).
        self.copy_earlier(key, &completed.history(WallTime::now().wall_ms(), u64::MAX)).await?;
        // If the id is unchanged, return `save` as given, since all fields must match the cluster's record.
        Ok(Some(if completed.save.id == save.id { save } else { completed.save }))
    }

    /// Returns all live drones with a store, if any uses the source: `DroneInfo` does not name its store.
    async fn drones_of_source(&self) -> Result<Vec<DroneInfo>, CliError> {
        let stores = self.client.files_stores().await?;
        if !stores.iter().any(|store| store.url == self.source.store.url() && store.drones > 0) {
            return Ok(Vec::new());
        }
        let filter = DroneFilter::default();
        let mut drones: Vec<DroneInfo> = self.client.list_drones(filter).try_collect().await?;
        drones.retain(|it| it.unsaved_files.is_some() && !it.lost && it.state.as_deref() != Some("silent"));
        Ok(drones)
    }

    async fn switch_all(&self, keys: &[Copied<'_>]) -> Result<Failures, CliError> {
        self.is_half_done.store(true, Ordering::Relaxed);
        let bar = progress::keys("switching", keys.len() as u64);
        let mut failures = Failures::default();
        if keys.is_empty() {
            self.switch(&[]).await?;
        }
        for batch in keys.chunks(MOVED_KEYS_MAX) {
            for (&(key, save), mut problem) in batch.iter().zip(self.switch(batch).await?) {
                // If the cluster refused to switch the key, retry with the save in the cluster's record.
                // `last_save` may have picked a later save by the cluster that owned the store before, but
                // that save is obsolete if the key has since run in this cluster.
                if problem.is_some() && key.has_record && save != key.known {
                    problem = match self.copy(key, key.known).await {
                        Ok(known) => self.switch(&[(key, known)]).await?.pop().flatten(),
                        Err(error) => Some(error.to_string()),
                    };
                }
                if let Some(problem) = problem {
                    failures.add(&key.namespace, &key.name, &clean(&problem));
                }
            }
            bar.inc(batch.len() as u64);
        }
        Ok(failures)
    }

    /// Records that the cluster owns the target store, and points `keys` at it. Returns each key's error.
    async fn switch(&self, keys: &[Copied<'_>]) -> Result<Vec<Option<String>>, CliError> {
        let heads = keys.iter().map(|(key, head)| KeyHead {
            name: key.name.clone(),
            namespace: key.namespace.clone(),
            head: *head,
        });
        let request = MoveFiles {
            from: self.source.store.url().to_owned(),
            to: self.target.url().to_owned(),
            epoch: self.epoch,
            keys: heads.collect(),
        };
        let problems = self.client.move_files(&request).await?.problems;
        if problems.len() != keys.len() {
            return Err(failed!("the controller's response does not cover each key of the move"));
        }
        Ok(problems)
    }
}

/// Records this cluster as the owner in the target store, unless an earlier run has, and returns the epoch of
/// that ownership. `earlier` lists the source store's owners, as (cluster id, epoch).
async fn claim(
    source: &SourceStore<'_>,
    mut earlier: Vec<(String, u64)>,
    target: &Store,
    stores: &[FilesStoreInfo],
    records: &[FilesInfo],
) -> Result<u64, CliError> {
    let url = target.url();
    let owner = target.owner().await?;
    let Some(epoch) = target_epoch(&owner, &source.cluster_id, source.epoch, &earlier, url, stores) else {
        return Err(failed!(
            "another cluster has claimed {url}, in epoch {}; name an unused store",
            owner.epoch()
        ));
    };
    if epoch != owner.epoch() {
        let open = open_keys(records, url);
        if !open.is_empty() {
            return Err(failed!(
                "{url} needs a new epoch, which would stop the saves of the keys that use it: {}. Drain its drones first",
                first_few(&with_states(&open))
            ));
        }
        target.claim(&source.cluster_id, epoch).await?;
        target.check_owner(&source.cluster_id, epoch).await?;
    }
    // Copy the source's owner records, so that after a restore the target accepts a backup of the source.
    // This cluster's record goes first, or an interruption would leave a past owner owning the target.
    let refuses_foreign = url == CLUSTER_STORE && stores.iter().any(|it| it.url == url && it.epoch.is_some());
    earlier.retain(|(id, claimed)| *claimed < epoch && (*id == source.cluster_id || !refuses_foreign));
    copy_claims(&earlier, target).await?;
    Ok(epoch)
}

/// Returns the epoch in which to claim the target, or `None` if another cluster owns it.
fn target_epoch(
    owner: &Owner,
    cluster_id: &str,
    source_epoch: u64,
    source_claims: &[(String, u64)],
    url: &str,
    stores: &[FilesStoreInfo],
) -> Option<u64> {
    let record = stores.iter().find(|store| store.url == url);
    // Whether cluster `id`, an earlier owner of the source store, moved all its keys out of the target store.
    let has_left = |id: &str, epoch: u64| {
        record.is_some_and(|store| store.keys == 0)
            && source_claims
                .iter()
                .any(|(former, later)| former == id && epoch < *later && *later < source_epoch)
    };
    let claimed = match owner {
        Owner::Nobody => 0,
        Owner::Cluster { id, epoch } if id == cluster_id || has_left(id, *epoch) => *epoch,
        Owner::Cluster { .. } | Owner::Contested { .. } => return None,
    };
    let recorded = record.and_then(|store| store.epoch);
    if claimed > source_epoch && Some(claimed) >= recorded {
        return Some(claimed);
    }
    let latest = stores.iter().filter_map(|store| store.epoch).fold(claimed.max(source_epoch), u64::max);
    Some(latest.saturating_add(1))
}

/// Returns the keys in the store at `url` whose drones may hold unsaved changes.
fn open_keys<'r>(records: &'r [FilesInfo], url: &str) -> Vec<&'r FilesInfo> {
    let is_open = |it: &&FilesInfo| !matches!(it.state, FilesState::Saved | FilesState::Deleted);
    records.iter().filter(|it| it.store == url).filter(is_open).collect()
}

fn with_states(keys: &[&FilesInfo]) -> Vec<String> {
    keys.iter().map(|it| format!("{} ({})", key(&it.namespace, &it.name), word(&it.state))).collect()
}

fn obstacles(busy: &[&FilesInfo], drones: &[DroneInfo]) -> String {
    let undrained: Vec<String> = drones.iter().filter(|it| !it.draining).map(|it| clean(&it.name)).collect();
    [("keys that are in use or not saved", with_states(busy)), ("drones that are not drained", undrained)]
        .iter()
        .filter(|(_, names)| !names.is_empty())
        .fold(String::new(), |text, (what, names)| format!("{text}\n- {what}: {}", first_few(names)))
}

fn next_steps(from: &str, to: &str) -> String {
    let last = match from {
        CLUSTER_STORE => "\n4. Restart each controller without --files-dir, and delete that directory.",
        _ => "",
    };
    format!(
        "They start only on drones of that store, so now:\n\
         1. Set HOLDFAST_FILES_STORE={to} on each drone, with the AWS_* variables for S3, and reload it. It then saves what is unsaved.\n\
         2. Undo each drain with `holdfast drones undrain NAME`.\n\
         3. If `holdfast init` has set the cluster up, run this again with --yes as root on a controller's machine, \
         for the machines that join later.{last}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use nix::libc::{SIGHUP, SIGTERM};

    #[test]
    fn a_move_that_has_switched_keys_ends_only_by_a_further_ctrl_c() {
        let gives_up = |is_half_done: bool, signals: &[i32]| {
            let mut signals = signals.iter();
            let next_signal = async || match signals.next() {
                Some(signal) => *signal,
                None => std::future::pending().await,
            };
            let is_half_done = AtomicBool::new(is_half_done);
            let out = Out { json: false };
            until_given_up(next_signal, &is_half_done, &out).now_or_never().is_some()
        };
        assert!(gives_up(false, &[SIGHUP]));
        assert!(!gives_up(true, &[SIGINT, SIGHUP, SIGHUP, SIGTERM]));
        assert!(gives_up(true, &[SIGHUP, SIGINT]));
    }

    #[test]
    fn a_claim_is_above_all_others_and_is_reused_by_the_next_run() {
        let epoch = |owner: Owner, recorded: Option<u64>| {
            let store = |url: &str, epoch: Option<u64>| json!({"url": url, "epoch": epoch, "drones": 0, "keys": 0, "bytes": 0});
            let stores = json!([store("source", Some(2)), store("old", Some(4)), store("target", recorded)]);
            let stores: Vec<FilesStoreInfo> = serde_json::from_value(stores).unwrap();
            target_epoch(&owner, "c", 2, &[], "target", &stores)
        };
        let of = |id: &str, epoch: u64| Owner::Cluster { id: id.to_owned(), epoch };
        assert_eq!(epoch(Owner::Nobody, None), Some(5));
        assert_eq!(epoch(of("c", 5), None), Some(5));
        assert_eq!(epoch(of("c", 3), Some(3)), Some(3));
        assert_eq!(epoch(of("c", 2), Some(2)), Some(5));
        assert_eq!(epoch(of("c", 3), Some(7)), Some(8));
        assert_eq!(epoch(of("other", 1), None), None);
        assert_eq!(epoch(Owner::Contested { epoch: 1 }, None), None);
    }

    #[test]
    fn a_former_clusters_store_is_a_target_only_if_that_cluster_has_left_it() {
        let claims = [("former".to_owned(), 2), ("c".to_owned(), 3)];
        let epoch = |id: &str, epoch: u64, url: &str, keys: u64| {
            let store = json!({"url": "target", "drones": 0, "keys": keys, "bytes": 0});
            let owner = Owner::Cluster { id: id.to_owned(), epoch };
            target_epoch(&owner, "c", 3, &claims, url, &[serde_json::from_value(store).unwrap()])
        };
        assert_eq!(epoch("former", 1, "target", 0), Some(4));
        assert_eq!(epoch("other", 1, "target", 0), None);
        assert_eq!(epoch("former", 3, "target", 0), None, "it has moved back");
        assert_eq!(epoch("former", 1, "target", 1), None, "its keys need a take-over");
        assert_eq!(epoch("former", 1, "backup", 0), None);
    }
}
