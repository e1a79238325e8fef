//! Checks that a store may serve as a backup target, and locks it against concurrent commands.

use super::source::SourceStore;
use crate::commands::run::holder;
use crate::common::format::{clean, duration, shell_word};
use crate::common::stores::refuse_copy;
use crate::common::{CliError, Out, failed, interrupt, lock_request};
use holdfast_api::ApiErrorKind;
use holdfast_api::files::FilesStoreInfo;
use holdfast_client::{Client, ClientError, Lease};
use holdfast_files::{Owner, Store, claim_object};
use nix::unistd::getpid;

const LOCK_NAMESPACE: &str = "holdfast";
/// Timeout for acquiring the lock. `holdfast-backup.service` allows for this wait plus the backup itself.
const LOCK_WAIT_MS: u64 = 30 * 60_000;

pub(super) fn refuse_store_in_use(target: &Store, stores: &[FilesStoreInfo]) -> Result<(), CliError> {
    let url = target.url();
    if stores.iter().any(|store| store.url == url && (store.keys > 0 || store.drones > 0)) {
        return Err(failed!("this cluster keeps files in {url}; a backup needs a store of its own"));
    }
    refuse_copy(target)
}

/// Refuses an empty target that once had a backup. It may be the mount point of an unmounted disk, where a
/// successful run would hide that the real backup is going stale.
pub(super) async fn refuse_vanished_backup(client: &Client, target: &Store) -> Result<(), CliError> {
    if !target.claims().await?.is_empty() {
        return Ok(());
    }
    let url = target.url().trim_end_matches('/');
    if !client.backups().await?.iter().any(|it| it.target == url && it.has_succeeded) {
        return Ok(());
    }
    let advice = if target.directory().is_some() {
        "Mount its storage, which must be the same on every machine that backs up to it"
    } else {
        "Check the bucket and the AWS_* variables"
    };
    Err(failed!(
        "{url} has had a backup, but has none now, so nothing was written. {advice}. If that backup is \
         gone for good, run `holdfast files status --forget-backup {url}`, and the next run begins afresh"
    ))
}

/// Fails if the backup's latest owner is neither this cluster nor in `claims`, the source store's owners as
/// (cluster id, epoch). Ignores earlier owners, which `claims` may lack after `holdfast files move`.
pub(super) async fn check_claims(
    target: &Store,
    source: &SourceStore<'_>,
    claims: &[(String, u64)],
) -> Result<(), CliError> {
    if matches!(target.owner().await?, Owner::Cluster { id, epoch } if id == source.cluster_id && epoch <= source.epoch)
    {
        return Ok(());
    }
    let present = target.claims().await?;
    let last_epoch = present.last().map(|(_, epoch)| *epoch);
    let is_foreign = |claim: &&(String, u64)| !claims.contains(claim);
    let Some((cluster_id, epoch)) = present.iter().filter(is_foreign).find(|it| Some(it.1) == last_epoch)
    else {
        return Ok(());
    };
    let mut advice = "Name an unused prefix or directory".to_owned();
    // If both stores have had the same owner, the backup's current owner is a cluster that was restored from
    // this one's state, perhaps as a test. Then tell the operator how to take the backup back.
    if let Some(shared) = present.iter().rposition(|claim| claims.contains(claim)) {
        let later = present.iter().filter(|claim| claim.1 >= present[shared].1).filter(is_foreign);
        let objects =
            Vec::from_iter(later.map(|(id, epoch)| format!("owners/{}", claim_object(id, *epoch).0)));
        advice += &format!(
            ". If that cluster was only a rehearsal, you can take the backup back instead: stop that \
             cluster, and delete {} there",
            objects.join(" and ")
        );
    }
    Err(failed!(
        "{} is not a backup of {}: the cluster {} has claimed it in epoch {epoch}. {advice}",
        target.url(),
        source.store.url(),
        clean(cluster_id)
    ))
}

async fn acquire(client: &Client, url: &str, wait_ms: u64, out: &Out) -> Result<Lease, CliError> {
    let mut lock = lock_request(LOCK_NAMESPACE, &format!("files-backup:{url}"), &holder(getpid()));
    loop {
        let held = match Lease::acquire(client, &lock).await {
            Err(ClientError::Refused(refusal, _)) if refusal.kind == ApiErrorKind::KeyHeld => {
                clean(&refusal.message)
            }
            lease => return Ok(lease?),
        };
        let wait = duration(wait_ms);
        if lock.wait_ms.replace(wait_ms).is_some() {
            return Err(failed!(
                "another backup to {url} is still running after {wait}, so nothing was done. If it hangs, end \
                 it with `holdfast keys stop {} --namespace {LOCK_NAMESPACE}`: {held}",
                shell_word(&lock.name)
            ));
        }
        out.note(&format!("waiting up to {wait} for another backup to {url}: {held}"));
    }
}

/// Runs `work` while holding the lock of `target`. Without the lock, one backup's garbage collection could
/// delete objects that a concurrent backup has just found present.
pub(super) async fn while_locked<T>(
    client: &Client,
    target: &Store,
    work: impl Future<Output = Result<T, CliError>>,
    out: &Out,
) -> Result<T, CliError> {
    let lease = acquire(client, target.url(), LOCK_WAIT_MS, out).await?;
    let signals = interrupt::signals()?;
    let done = tokio::select! {
        biased;
        _ = lease.lost() => Err(failed!(
            "stopped midway, because the backup's lock was stopped or could not be renewed; see `holdfast cluster status`"
        )),
        done = interrupt::abort_on(signals, work, "interrupted: the next run does the rest") => done,
    };
    if lease.release().await.is_err() {
        out.note("the backup's lock stays held until its lease expires");
    }
    done
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_fake_controller::{Fake, refusal};

    #[tokio::test]
    async fn the_wait_behind_a_run_that_hangs_ends_with_an_error_that_says_how_to_stop_that_run() {
        let controller = Fake::start(|_, _| refusal(ApiErrorKind::KeyHeld)).await;
        let client = Client::new(vec![controller.url.clone()]).unwrap();
        let error = acquire(&client, "s3://b/p", 50, &Out { json: false }).await.unwrap_err().to_string();
        assert!(error.contains("nothing was done") && error.contains("holdfast keys stop"), "{error}");
        assert!(controller.asked().len() > 1, "it has not waited");
    }
}
