//! Reads the whole replica slowly, and repairs damaged or missing objects from the other replicas.

use crate::collector::Collector;
use crate::completer::Completer;
use crate::error::Result;
use crate::inspection::measure;
use crate::own::ObjectSource;
use crate::raft::{SCAN_ROWS, folder_of, key_of};
use crate::search::MissingOn;
use crate::wire::Integrity;
use crate::wire::SizeClass::Bulk;
use holdfast_files::Folder;
use holdfast_state::files::CopyReads;
use holdfast_types::{KeyConfig, KeyName};
use std::collections::HashSet;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{Instant, sleep, timeout};

/// The scrub's pause after each step, as a multiple of the step's duration.
const COOLDOWN_FACTOR: u32 = 9;
/// How often to check whether a scrub is due, and whether damaged objects need repair.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// How long a folder with packs but no manifest must be unchanged before it is emptied.
const STRAY_AGE: Duration = Duration::from_secs(24 * 3_600);

pub(crate) struct Scrubber<'a> {
    pub completer: &'a Completer,
    pub collector: &'a Collector,
    pub to_verify: &'a UnboundedSender<KeyConfig>,
    pub every_ms: u64,
}

impl Scrubber<'_> {
    pub async fn run(&self) {
        let restarting = async {
            loop {
                tokio::select! {
                    biased;
                    () = self.completer.own.verification.notified() => {}
                    () = self.keep_scrubbing() => {}
                }
            }
        };
        tokio::join!(restarting, self.keep_repairing());
    }

    async fn throttled<T>(&self, work: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let done = work.await;
        if !self.completer.own.state.lock().marker.is_verifying {
            sleep(began.elapsed().min(CHECK_INTERVAL) * COOLDOWN_FACTOR).await;
        }
        done
    }

    /// Runs a scrub when one is due, and when an object is damaged, since the disk has likely damaged more.
    async fn keep_scrubbing(&self) {
        let own = &self.completer.own;
        let raft = &self.completer.raft;
        loop {
            let is_suspect = timeout(CHECK_INTERVAL, own.suspicion.notified()).await.is_ok();
            let marker = own.state.lock().marker.clone();
            let is_due = marker.is_verifying
                || marker.scrubbed_key.is_some()
                || raft.wall_ms().abs_diff(marker.scrubbed_ms) >= self.every_ms;
            if !(is_suspect || is_due) || !matches!(raft.epoch(), Ok(Some(_))) {
                continue;
            }
            let after = marker.scrubbed_key.as_ref().map(|(namespace, name)| KeyName { namespace, name });
            let after = after.map(|key| key.with_tag(""));
            if let Err(error) = self.scrub(after).await {
                tracing::warn!(%error, "the replica's scrub failed; it will resume");
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn keep_repairing(&self) {
        loop {
            let damaged = self.completer.own.state.lock().damaged.clone();
            let mut pause = CHECK_INTERVAL;
            for (folder, name) in &damaged {
                if !self.check(folder, name).await.unwrap_or(false) {
                    pause = RETRY_PAUSE;
                }
            }
            sleep(pause).await;
        }
    }

    async fn scrub(&self, mut after: Option<KeyConfig>) -> Result<()> {
        let own = &self.completer.own;
        let raft = &self.completer.raft;
        loop {
            let keys = raft.view().required_saves(after.as_ref(), 1)?;
            let Some((key, _)) = keys.into_iter().next() else { break };
            self.scrub_key(&key).await?;
            own.state.lock().marker.scrubbed_key = Some((key.namespace.clone(), key.name.clone()));
            after = Some(key);
        }
        self.sweep_folders().await?;
        // Give the catch-up task time to report the incomplete keys before the scrub counts as done.
        sleep(CHECK_INTERVAL).await;
        let marker = &mut own.state.lock().marker;
        marker.is_verifying = false;
        marker.scrubbed_key = None;
        marker.scrubbed_ms = raft.wall_ms();
        Ok(())
    }

    async fn scrub_key(&self, key: &KeyConfig) -> Result<()> {
        let folder = folder_of(key);
        for (name, _) in self.completer.own.list(folder.path()).await? {
            if let Err(error) = self.throttled(self.check(&folder, &name)).await {
                tracing::debug!(%error, name, "the scrub failed to check or repair an object");
            }
        }
        self.completer.forget(Some(key));
        let required = self.completer.raft.view().required_save(key)?.unwrap_or_default();
        if let Some(save) = required.save
            && self.throttled(self.completer.catch_up(key, save)).await.is_err()
        {
            // Hand the key to the catch-up task, which reports it and keeps retrying.
            let _ = self.to_verify.send(key.clone());
        } else {
            self.collector.note_save(key, &required);
        }
        self.collector.note_upload(key);
        Ok(())
    }

    /// Checks and repairs an object, and returns true if it is now intact or deleted. A missing checksum is
    /// computed from the local content, unless another replica has a verified copy.
    async fn check(&self, folder: &Folder, name: &str) -> Result<bool> {
        let own = &self.completer.own;
        let Some(mine) = own.read(folder, name, None).await?.filter(|it| it.integrity != Integrity::Good)
        else {
            return Ok(true);
        };
        // Require an answer from every replica. Otherwise a truncated object could get a checksum while an
        // absent replica has it whole.
        let bytes = match self.completer.fetching.find(folder, name, None, MissingOn::All).await? {
            Some(theirs) if theirs.integrity > mine.integrity => theirs.bytes,
            _ if mine.integrity == Integrity::Unknown => mine.bytes.into(),
            _ => return Ok(false),
        };
        own.write(folder, name, bytes, ObjectSource::OtherReplica).await.map(|()| true)
    }

    /// Remeasures the replica, and cleans up the folders of keys that never had a committed save.
    async fn sweep_folders(&self) -> Result<()> {
        let own = &self.completer.own;
        let mut required = HashSet::new();
        let mut after = None;
        loop {
            let keys = self.completer.raft.view().required_saves(after.as_ref(), SCAN_ROWS)?;
            required.extend(
                keys.iter().filter(|(_, it)| it.save.is_some()).map(|(key, _)| folder_of(key).path()),
            );
            let Some((last, _)) = keys.into_iter().next_back() else { break };
            after = Some(last);
            tokio::task::yield_now().await;
        }
        for path in own.on_disk(Bulk, |_, disk| disk.key_folders()).await? {
            self.throttled(measure(own, std::slice::from_ref(&path))).await?;
            if required.contains(&path) {
                continue;
            }
            let sweep = own.on_disk(Bulk, move |own, disk| {
                let objects = disk.list(&path)?;
                let is_old =
                    disk.root.join(&path).metadata()?.modified()?.elapsed().is_ok_and(|age| age >= STRAY_AGE);
                if is_old && objects.iter().all(|(name, _)| name.contains('.')) {
                    objects
                        .iter()
                        .try_for_each(|(name, _)| own.remove_file(disk, &format!("{path}/{name}")))?;
                    return Ok(None);
                }
                Ok(disk.identify(&path)?.and_then(|(folder, _)| key_of(&folder)))
            });
            self.throttled(sweep).await?.inspect(|key| self.collector.note_upload(key));
        }
        let state = &mut *own.state.lock();
        state.marker.bytes = state.contents.bytes();
        Ok(())
    }
}
