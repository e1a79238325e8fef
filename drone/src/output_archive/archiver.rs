//! The background task that copies the output of ended backends into the archive, and prunes it.
//!
//! A backend's directory holds the marker [`UNARCHIVED`] until its output is copied, so a periodic pass can
//! retry after a failure or a drone restart.

use super::retention::FILE_BYTES_MIN;
use super::{ArchiveHeader, OutputArchive, age, entries};
use crate::disk::data_dir::{BackendsDir, UNARCHIVED};
use crate::disk::disk_tasks;
use crate::logs::output_reader::{Output, TAIL_BYTES_MAX};
use crate::runtime::Runtime;
use holdfast_agent::JOURNAL;
use holdfast_api::output::TAIL_MAX;
use holdfast_guard::OUTCOME;
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::warn;

const PASS_INTERVAL: Duration = Duration::from_secs(60);
/// Capacity of the queue of ended backends. The next periodic scan picks up any overflow.
const QUEUED_MAX: usize = 65_536;
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a running backend's `UNARCHIVED` file is touched. After a power loss, that file's modification
/// time is the only record of when a container ended.
const TOUCH_INTERVAL: Duration = Duration::from_secs(600);

/// Starts the task and returns its queue of ended backends' ids. Dropping the sender stops the task.
pub fn start_archiver(
    archive: OutputArchive,
    dirs: BackendsDir,
    runtime: Arc<dyn Runtime>,
) -> mpsc::Sender<String> {
    let (sender, ended) = mpsc::channel(QUEUED_MAX);
    tokio::spawn(Archiver { archive, dirs, runtime, added_bytes: 0 }.run(ended));
    sender
}

struct Archiver {
    archive: OutputArchive,
    dirs: BackendsDir,
    runtime: Arc<dyn Runtime>,
    added_bytes: u64,
}

impl Archiver {
    async fn run(mut self, mut ended: mpsc::Receiver<String>) {
        loop {
            self.prune().await;
            let left = self.on_disk(|_, dirs| find_unarchived(dirs)).await;
            for backend in
                left.inspect_err(|e| warn!("cannot look for output to archive: {e}")).unwrap_or_default()
            {
                self.archive_backend(&backend).await;
            }
            let next_pass = Instant::now() + PASS_INTERVAL;
            while let Ok(received) = timeout_at(next_pass, ended.recv()).await {
                let Some(backend) = received else { return };
                self.archive_backend(&backend).await;
            }
        }
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&OutputArchive, &BackendsDir) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let archive = self.archive.clone();
        let dirs = self.dirs.clone();
        disk_tasks::run(move || work(&archive, &dirs)).await?
    }

    async fn prune(&mut self) {
        self.added_bytes = 0;
        if let Err(e) = self.on_disk(|archive, dirs| archive.prune(dirs.archive_bytes_max())).await {
            warn!("cannot prune the archive of output: {e}");
        }
    }

    async fn archive_backend(&mut self, backend: &str) {
        if let Err(e) = self.copy(backend).await {
            warn!(backend, "cannot archive the backend's output yet: {e}");
        }
        if self.added_bytes > self.dirs.archive_bytes_max() / 16 {
            self.prune().await;
        }
    }

    async fn copy(&mut self, backend: &str) -> io::Result<()> {
        let id = backend.to_owned();
        if !self.on_disk(move |_, dirs| dirs.path().join(id).join(UNARCHIVED).try_exists()).await? {
            return Ok(());
        }
        let output =
            timeout(READ_TIMEOUT, last_bytes(self.runtime.output(backend, TAIL_MAX, false))).await??;
        self.added_bytes += FILE_BYTES_MIN.max(output.len() as u64);
        let id = backend.to_owned();
        self.on_disk(move |archive, dirs| store(archive, dirs, id, &output)).await
    }
}

async fn last_bytes(mut output: Output) -> io::Result<Vec<u8>> {
    let mut last = VecDeque::<u8>::new();
    while let Some(piece) = output.recv().await {
        match piece {
            Ok(bytes) => last.extend(bytes),
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::Unsupported) => break,
            Err(e) => return Err(e),
        }
        last.drain(..last.len().saturating_sub(TAIL_BYTES_MAX as usize));
    }
    Ok(last.into())
}

fn store(archive: &OutputArchive, dirs: &BackendsDir, backend: String, output: &[u8]) -> io::Result<()> {
    let dir = dirs.path().join(&backend);
    if !output.is_empty()
        && let Some(record) = dirs.last_record(&backend)
        && let Some(provenance) = record.options.provenance
    {
        // Take the end time from the backend's files, not from the clock. After a key is deleted, the
        // controllers hide its output only for a limited time. Output that is dated too late could still be
        // in the archive after that, and reappear.
        let written = [dir.join(UNARCHIVED), dir.join(OUTCOME), dirs.output_log(&backend)];
        let times = written.iter().filter_map(|path| path.metadata().ok()?.modified().ok());
        let ended_at = times.max().unwrap_or(SystemTime::UNIX_EPOCH);
        let header = ArchiveHeader { backend, provenance: *provenance };
        archive.add(&record.key, record.token, &header, output, ended_at)?;
    }
    fs::remove_file(dir.join(UNARCHIVED))
}

/// Returns the ended backends that are not archived yet. Also touches each running backend's `UNARCHIVED`
/// file, whose time approximates the backend's end after a power loss.
fn find_unarchived(dirs: &BackendsDir) -> io::Result<Vec<String>> {
    let mut ended = Vec::new();
    for dir in entries(dirs.path())? {
        let marker = dir.join(UNARCHIVED);
        let Some(backend) = dir.file_name().and_then(|name| name.to_str()) else { continue };
        let Ok(metadata) = marker.metadata() else { continue };
        if matches!(dir.join(JOURNAL).try_exists(), Ok(false)) {
            ended.push(backend.to_owned());
        } else if age(&metadata)? > TOUCH_INTERVAL && dirs.is_guarded(backend) {
            // Ignore errors: at worst the backend's end is dated too early.
            let _ = File::open(marker).and_then(|marker| marker.set_modified(SystemTime::now()));
        }
    }
    Ok(ended)
}
