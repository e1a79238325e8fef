//! Opens the replica's directory, detects its replacement, and keeps its marker file and ownership claims
//! consistent with the Raft log.

use crate::completer::Completer;
use crate::disk::{Disk, replace_file};
use crate::error::{ReplicaError, Result};
use crate::marker::Marker;
use crate::opening::{CONSENT, DirectoryFacts, LastOpened, is_announced};
use crate::own::ReplicaDirectory;
use crate::raft::RaftNode;
use crate::search::MissingOn;
use crate::wire::SizeClass::Small;
use crate::wire::{Reply, Request};
use bytes::Bytes;
use futures::future::join_all;
use holdfast_files::{COPY_MARKER, DirectoryUse, Folder, check_directory};
use holdfast_state::files::{CopyReads, ReplicasCommand};
use holdfast_state::log::Command;
use holdfast_types::backoff::Backoff;
use holdfast_types::files::DirectoryId;
use holdfast_types::if_there;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const TICK: Duration = Duration::from_millis(200);
/// How often to check that the replica directory's marker file, which holds its id and progress, is still on
/// disk. Also the pause before retrying a failed open of the directory.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often changed progress is written to the marker. The write also detects a recovered disk.
const WRITE_INTERVAL: Duration = Duration::from_secs(5);
/// The backoff for copying former owners' claims on the store from other members, which may be down.
const CLAIM_PAUSES: Backoff = Backoff::from_ms(250, 30_000);

/// Proposes this member's directory id whenever it differs from the id that the log records.
pub(crate) async fn keep_registered(raft: &(dyn RaftNode + 'static), own: Option<&ReplicaDirectory>) {
    loop {
        // If the directory cannot be opened, leave its id in the Raft log, since it may come back intact.
        let directory = own.map(ReplicaDirectory::directory).transpose();
        if let Ok(directory) = directory
            && let Err(error) = register(raft, directory).await
        {
            tracing::debug!(%error, "cannot record this controller's --files-dir yet");
        }
        sleep(if own.is_some() { TICK } else { CHECK_INTERVAL }).await;
    }
}

async fn register(raft: &(dyn RaftNode + 'static), directory: Option<DirectoryId>) -> Result<()> {
    let member = raft.id();
    let recorded = raft.view().copies()?.voters.directories.get(&member).copied();
    // Propose only once the cluster's initialization is applied, since the command must list the voters.
    if recorded != directory && raft.view().cluster()?.is_some() {
        let command = ReplicasCommand::Directory { member, directory, voters: raft.voters()? };
        raft.propose(Command::Copies(Box::new(command))).await.map_err(ReplicaError::Failed)?;
    }
    Ok(())
}

/// Opens the directory, reopening it after any failure, and runs `while_open` while it is open.
pub(crate) async fn keep_open(completer: &Completer, last_opened: &Path, mut while_open: impl AsyncFnMut()) {
    let own = &completer.own;
    loop {
        let error = match Maintenance::open(completer, last_opened).await {
            Ok(mut maintenance) => tokio::select! {
                biased;
                Err(error) = maintenance.run() => error,
                () = while_open() => return,
            },
            Err(error) => error,
        };
        let was_open = own.opened.send_replace(None).is_some();
        completer.forget(None);
        let why = error.to_string();
        let why = why.strip_prefix(&own.named("")).unwrap_or(&why).to_owned();
        let earlier = own.state.lock().closed_because.replace(why.clone());
        if earlier.as_ref() != Some(&why) && !matches!(error, ReplicaError::Busy(_)) {
            tracing::warn!("this controller's copy of the files is out of use: {}", own.named(why));
        }
        if !was_open {
            sleep(if matches!(error, ReplicaError::Busy(_)) { TICK } else { CHECK_INTERVAL }).await;
        }
    }
}

struct Maintenance<'a> {
    completer: &'a Completer,
    cluster_id: String,
    directory: DirectoryId,
    /// This cluster's ownership epoch, and the log index that the replica must reach to count as caught up.
    owned: Option<(u64, u64)>,
    lock: File,
}

impl Drop for Maintenance<'_> {
    fn drop(&mut self) {
        // Unlock explicitly: a starting child process shares the descriptor, so closing it may keep the lock.
        let _ = rustix::fs::flock(&self.lock, rustix::fs::FlockOperation::Unlock);
    }
}

fn read_marker(disk: &Disk) -> io::Result<Option<Marker>> {
    Ok(if_there(std::fs::read(disk.root.join(COPY_MARKER)))?.and_then(|bytes| Marker::parse(&bytes)))
}

/// Measures a directory without a marker file, waiting until its size is stable in case `rm -r` is running.
fn settled_size(own: &ReplicaDirectory, disk: &Disk) -> io::Result<u64> {
    let bytes = disk.measure()?;
    let earlier = std::mem::replace(&mut own.state.lock().unmarked_bytes, bytes);
    if bytes == 0 || bytes == earlier {
        return Ok(bytes);
    }
    Err(io::Error::other(format!("it has no {COPY_MARKER}, and opens once its files stop changing")))
}

/// Locks the directory and writes its marker file, unless the directory must not be used. `logged` is what
/// the Raft log says about it. Blocks.
fn open_directory(
    own: &ReplicaDirectory,
    disk: &Disk,
    last_opened: &Path,
    logged: DirectoryFacts,
    mut new: Marker,
) -> io::Result<(File, Marker)> {
    let named = |error| io::Error::other(format!("{}: {error}", last_opened.display()));
    let last = if_there(std::fs::read(last_opened)).map_err(named)?;
    let opening = DirectoryFacts {
        root: disk.root.clone(),
        mount_point: disk.mount_point(),
        marker: read_marker(disk)?,
        has_keys: disk.has_key_folders()?,
        has_consent: disk.root.join(CONSENT).exists(),
        last: last.and_then(|json| serde_json::from_slice(&json).ok()),
        ..logged
    };
    if let Some(why) = opening.refusal() {
        return Err(io::Error::other(why));
    }
    // Check only a new directory: one with saves must serve them even if its disk has become read-only.
    if opening.marker.is_none() {
        check_directory(&disk.root, &[DirectoryUse::BuiltInStore]).map_err(io::Error::other)?;
    }
    let lock = disk.open()?;
    if read_marker(disk)? != opening.marker || disk.mount_point() != opening.mount_point {
        return Err(io::Error::other("it has changed while it was being opened"));
    }
    new.inode = disk.inode()?;
    if opening.marker.is_none() {
        new.bytes = settled_size(own, disk)?;
    }
    let mut measured_bytes = None;
    if opening.needs_size(&new) {
        // Add the ownership records and write-test files, which a marker from version 0.5 counts in `bytes`.
        let others = [disk.list(&Folder::Owners.path())?, disk.list(&Folder::Probes.path())?].concat();
        measured_bytes = Some(disk.measure()? + others.iter().map(|(_, size)| size).sum::<u64>());
    }
    if let Some((measured, found)) = measured_bytes.zip(opening.marker.as_ref())
        && measured < found.bytes
    {
        tracing::warn!(
            measured,
            expected = found.bytes,
            "{}",
            own.named("it seems to be a partial copy, so a take-over will not count it")
        );
    }
    let marker = opening.next_marker(new, measured_bytes);
    let marker = match opening.marker {
        Some(found) if found == marker => found,
        found => match own.write_file(COPY_MARKER, marker.text().as_bytes()) {
            Ok(()) => marker,
            // If the write fails (read-only disk), use the old marker if only its unset `inode` differs.
            Err(error) => found.filter(|found| *found == Marker { inode: 0, ..marker }).ok_or(error)?,
        },
    };
    let opened = LastOpened { directory: marker.id, mount_point: opening.mount_point };
    if opening.last.as_ref() != Some(&opened) {
        replace_file(last_opened, &serde_json::to_vec(&opened)?).map_err(named)?;
    }
    Ok((lock, marker))
}

impl<'a> Maintenance<'a> {
    async fn open(completer: &'a Completer, last_opened: &Path) -> Result<Self> {
        let own = &completer.own;
        let raft = &completer.raft;
        let cluster = raft.view().cluster()?;
        let cluster_id =
            cluster.ok_or_else(|| ReplicaError::Busy("the cluster is not formed yet".into()))?.cluster_id;
        let new = Marker {
            id: rand::random(),
            cluster_id: cluster_id.clone(),
            member: raft.id(),
            scrubbed_ms: raft.wall_ms(),
            ..Marker::default()
        };
        let record = raft.view().copies()?;
        let owns_store = raft.epoch()?.is_some() && !raft.view().has_left_built_in_store()?;
        let has_saves = owns_store && record.last_save_index > 0;
        let logged = DirectoryFacts {
            owns_store,
            in_use: if has_saves { record.voters.directories.get(&raft.id()).copied() } else { None },
            is_only_voter: record.voters.sets == [[raft.id()]],
            ..DirectoryFacts::default()
        };
        let last_opened = last_opened.to_owned();
        let open = move |own: &ReplicaDirectory, disk: &Disk| {
            let (lock, marker) = open_directory(own, disk, &last_opened, logged, new)?;
            let space = disk.space()?;
            let has_checksums = disk.has_checksums();
            let key_folders = disk.count_key_folders()?.unwrap_or(0);
            let mut state = own.state.lock();
            state.unmarked_bytes = 0;
            state.key_folders = key_folders;
            state.marker = marker.clone();
            state.progress = Default::default();
            state.noted_index = 0;
            state.written = marker.clone();
            state.contents = Default::default();
            state.stuck_because = None;
            state.damaged.clear();
            state.space = space;
            state.has_checksums = has_checksums;
            Ok((lock, marker))
        };
        let (lock, written) = own.on_disk(Small, open).await?;
        let mut maintenance = Self { completer, cluster_id, directory: written.id, owned: None, lock };
        // Write this cluster's ownership claim before opening, or the store could appear to have no owner.
        maintenance.check_claims().await?;
        maintenance.follow_epoch().await?;
        own.state.lock().closed_because = None;
        own.opened.send_replace(Some(maintenance.directory));
        Ok(maintenance)
    }

    /// Periodically writes the replica's progress to its marker file, and checks the claims that say which
    /// cluster owns the file store. Returns an error once the replica's directory has to be reopened.
    async fn run(&mut self) -> Result<!> {
        let own = &self.completer.own;
        let mut checked_at = Instant::now();
        let mut written_at = Instant::now();
        loop {
            sleep(TICK).await;
            let applied = self.completer.raft.applied();
            self.follow_epoch().await?;
            self.record_voters()?;
            let (marker, written, has_failed) = {
                let state = own.state.lock();
                (state.marker.clone(), state.written.clone(), state.write_failure.is_some())
            };
            let voters = marker.voters.clone();
            let note = |written: &Marker| {
                if written.voters == voters {
                    own.state.lock().noted_index = applied;
                }
            };
            note(&written);
            let is_urgent = !has_failed
                && (marker.voters != written.voters
                    || marker.is_unannounced != written.is_unannounced
                    || marker.is_verifying != written.is_verifying);
            if checked_at.elapsed() < CHECK_INTERVAL && !is_urgent {
                continue;
            }
            checked_at = Instant::now();
            // Write a changed size promptly: a partial copy of the directory is detected by its size.
            let is_due = written_at.elapsed() >= WRITE_INTERVAL || marker.bytes != written.bytes;
            let writes = is_urgent || has_failed || (marker != written && is_due);
            if writes {
                written_at = checked_at;
            }
            let written = own
                .on_disk(Small, move |own, disk| check(own, disk, written, writes.then_some(marker)))
                .await?;
            note(&written);
            own.state.lock().written = written;
            self.check_claims().await?;
            // If this cluster's ownership record is gone, clear `owned`, so `follow_epoch` writes a new one.
            self.owned.take_if(|(epoch, _)| own.state.lock().epoch < *epoch);
            self.completer.forget_idle_keys();
        }
    }

    /// Fails if another cluster has claimed the directory in this cluster's epoch or a later one.
    async fn check_claims(&self) -> Result<()> {
        let claims = self.completer.store.claims().await?;
        let foreign = claims.iter().rfind(|(id, _)| *id != self.cluster_id);
        {
            let mut state = self.completer.own.state.lock();
            state.epoch = claims.last().map_or(0, |(_, epoch)| *epoch);
            state.foreign_epoch = foreign.map_or(0, |(_, epoch)| *epoch);
        }
        let Some(own_epoch) = self.completer.raft.epoch()? else { return Ok(()) };
        match foreign.filter(|(_, epoch)| *epoch >= own_epoch) {
            Some((id, epoch)) => Err(ReplicaError::Failed(format!(
                "it has the files of cluster {id} in epoch {epoch}; move them away, or give this controller another directory"
            ))),
            None => Ok(()),
        }
    }

    async fn follow_epoch(&mut self) -> Result<()> {
        let raft = &self.completer.raft;
        let Some(epoch) = raft.epoch()?.filter(|epoch| self.owned.is_none_or(|(known, _)| known != *epoch))
        else {
            return Ok(());
        };
        self.check_claims().await?;
        if !self.completer.store.claims().await?.contains(&(self.cluster_id.clone(), epoch)) {
            self.completer.store.claim(&self.cluster_id, epoch).await?;
        }
        self.owned = Some((epoch, 0));
        Ok(())
    }

    fn record_voters(&mut self) -> Result<()> {
        let raft = &self.completer.raft;
        let Some((epoch, caught_up_at)) = &mut self.owned else { return Ok(()) };
        let record = raft.view().copies()?;
        if record.voters.directories.get(&raft.id()) != Some(&self.directory) {
            return Ok(());
        }
        if *caught_up_at == 0 {
            *caught_up_at = record.last_index();
        }
        let state = &mut *self.completer.own.state.lock();
        // Record whether this replica has ever caught up in this epoch. A save that no member has counts as
        // still to be fetched (`marker.complete` stays before it), since another directory may have it.
        let was_complete =
            state.marker.voters.as_ref().is_some_and(|it| it.epoch == *epoch && it.was_complete);
        state.marker.voters =
            Some(record.voters.recorded(*epoch, was_complete || state.marker.complete >= *caught_up_at));
        Ok(())
    }
}

/// Checks that the disk still has its folders and the `written` marker file, and writes `new`. Returns the
/// marker that is then on the disk. Blocks.
fn check(own: &ReplicaDirectory, disk: &Disk, written: Marker, new: Option<Marker>) -> io::Result<Marker> {
    if read_marker(disk)?.as_ref() != Some(&written) {
        return Err(io::Error::other("it has been emptied or replaced"));
    }
    let count = disk.count_key_folders()?;
    if count.is_some_and(|count| count < std::mem::replace(&mut own.state.lock().key_folders, count)) {
        // Remove the marker, so that the directory reopens as a new replica and its confirmations are void.
        std::fs::remove_file(disk.root.join(COPY_MARKER))?;
        return Err(io::Error::other("the folder of a key has been removed"));
    }
    if !disk.has_folders() {
        return Err(io::Error::other("one of its folders has been removed"));
    }
    let space = disk.space()?;
    own.state.lock().space = space;
    let consent = disk.root.join(CONSENT);
    if consent.exists() {
        own.state.lock().marker.is_unannounced = false;
        if !written.is_unannounced {
            // Remove the file by which the operator approved this new directory, or it would also approve a
            // later loss of data. Ignore a failure, since other writes report disk errors.
            let _ = std::fs::remove_file(consent);
        }
    }
    let Some(new) = new else { return Ok(written) };
    // If the write fails, keep the old marker: the disk still serves reads, and `write_file` records errors.
    Ok(if own.write_file(COPY_MARKER, new.text().as_bytes()).is_ok() { new } else { written })
}

/// Lets a replacement directory confirm saves, once enough voters have recorded its id.
pub(crate) async fn await_witnesses(completer: &Completer) {
    let own = &completer.own;
    while own.state.lock().marker.is_unannounced {
        if has_witnesses(completer).await == Ok(true) {
            own.state.lock().marker.is_unannounced = false;
        }
        sleep(TICK).await;
    }
}

async fn has_witnesses(completer: &Completer) -> Result<bool> {
    let peers = &completer.fetching.peers;
    let directory = Some(completer.own.directory()?);
    let witness = async |member| {
        let reply = timeout(CHECK_INTERVAL, peers.request(member, Request::Report, Bytes::new())).await;
        let Ok(Ok((Reply::Report(report), _))) = reply else { return None };
        report.voters?.sets.concat().contains(&directory).then_some(member)
    };
    let witnesses: Vec<u64> =
        join_all(peers.sources()?.into_iter().map(witness)).await.into_iter().flatten().collect();
    Ok(is_announced(&completer.raft.view().copies()?.voters.sets, completer.raft.id(), &witnesses))
}

/// Copies from the other replicas the records of which clusters owned the store in earlier epochs. These
/// records show that a backup of the files made under an earlier owner belongs to this store.
pub(crate) async fn keep_earlier_claims(completer: &Completer) {
    let mut pauses = CLAIM_PAUSES;
    loop {
        let Ok(Some(epoch @ 2..)) = completer.raft.epoch() else {
            sleep(CHECK_INTERVAL).await;
            continue;
        };
        if let Err(error) = copy_claims_before(completer, epoch).await {
            tracing::debug!(%error, "cannot copy the claims of earlier epochs yet");
        }
        sleep(pauses.next_pause()).await;
    }
}

async fn copy_claims_before(completer: &Completer, epoch: u64) -> Result<()> {
    let present = completer.store.claims().await?;
    for claim in completer.others(MissingOn::All).even_when_full().into_store().claims().await? {
        if claim.1 < epoch && !present.contains(&claim) {
            completer.store.claim(&claim.0, claim.1).await?;
        }
    }
    Ok(())
}
