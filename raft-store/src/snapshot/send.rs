//! Sends a snapshot: its header, then its files from the receiver's resume point.

use crate::cluster_view::checksums::Checksums;
use crate::raft::types::Vote;
use crate::snapshot::build::SnapshotOf;
use crate::snapshot::messages::{
    SNAPSHOT_CHUNK_BYTES, SNAPSHOT_STALL, SnapshotBegin, SnapshotHeader, SnapshotReply,
};
use crate::snapshot::partial::checksum_before;
use crate::snapshot::transfers::Transfers;
use crate::system::raft_thread::run_blocking;
use crate::transport::contacts::Contacts;
use crate::transport::frames::Frames;
use bytes::{Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use holdfast_tables::codec::{decode, encode};
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncSeekExt};

/// The delay before a snapshot is offered again to a member that has refused it.
pub const SNAPSHOT_REFUSED_PAUSE: Duration = Duration::from_secs(5);

async fn stalls<T>(what: &str, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match tokio::time::timeout(SNAPSHOT_STALL, work).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, format!("{what} made no progress"))),
    }
}

/// Lists a snapshot's files with their sizes, in the order in which they are sent.
async fn files_of(dir: &Path) -> io::Result<Vec<(String, u64)>> {
    let mut files = Vec::new();
    let mut entries = tokio::fs::read_dir(dir).await?;
    while let Some(entry) = entries.next_entry().await? {
        let (meta, name) = (entry.metadata().await?, entry.file_name().to_string_lossy().into_owned());
        // Skip RocksDB's info logs and lock file, which change whenever the database is opened.
        if meta.is_file() && !name.starts_with("LOG") && name != "LOCK" {
            files.push((name, meta.len()));
        }
    }
    files.sort();
    Ok(files)
}

async fn next_reply(frames: &mut Frames, timeout: Duration, what: &str) -> io::Result<SnapshotReply> {
    let frame = tokio::time::timeout(timeout, frames.next())
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, format!("{what} was not answered")))?
        .ok_or_else(|| io::Error::other(format!("the connection was closed before {what} was answered")))??;
    decode::<SnapshotReply>(&frame).map_err(io::Error::other)
}

pub struct SnapshotSender<'a> {
    pub target: u64,
    /// Where the sender records the receiver's reason for refusing a snapshot, and its acknowledged entries.
    pub contacts: &'a Contacts,
    pub checksums: &'a Checksums,
    pub transfers: &'a Transfers,
}

impl SnapshotSender<'_> {
    /// Sends the missing part of a snapshot, and waits until it is installed. Returns the member's vote.
    pub async fn send(&self, mut frames: Frames, vote: Vote, snapshot: &SnapshotOf) -> io::Result<Vote> {
        let index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let dir = snapshot.snapshot.path.clone();
        let files = files_of(&dir).await?;
        let bytes = files.iter().map(|(_, bytes)| bytes).sum();
        let header =
            SnapshotHeader { vote: vote.into(), meta: (&snapshot.meta).into(), files: files.clone() };
        stalls("sending a snapshot", frames.send(Bytes::from(encode(&header)))).await?;
        let begin = match next_reply(&mut frames, SNAPSHOT_STALL, "a snapshot's header").await? {
            SnapshotReply::Go { file, offset, crc } => {
                let (dir, files) = (dir.clone(), files.clone());
                run_blocking(move || Ok(begin_at(&dir, &files, file, offset, crc))).await?
            }
            SnapshotReply::Installed(vote) => return Ok(vote.into()),
            SnapshotReply::Failed(why) => {
                self.contacts.set_snapshot_refusal(self.target, Some(why.clone()));
                // Back off here, because openraft retries at once.
                tokio::time::sleep(SNAPSHOT_REFUSED_PAUSE).await;
                return Err(io::Error::other(why));
            }
        };
        self.contacts.set_snapshot_refusal(self.target, None);
        self.transfers.progressed(self.target, index, bytes);
        stalls("sending a snapshot", frames.send(Bytes::from(encode(&begin)))).await?;
        let mut offset = begin.offset;
        for (name, size) in files.iter().skip(usize::try_from(begin.file).unwrap_or(usize::MAX)) {
            let mut file = tokio::fs::File::open(dir.join(name)).await?;
            if offset > 0 {
                file.seek(io::SeekFrom::Start(offset)).await?;
            }
            let mut left = size.saturating_sub(std::mem::take(&mut offset));
            while left > 0 {
                self.checksums.check_sending(index).map_err(io::Error::other)?;
                let want = usize::try_from(left).unwrap_or(usize::MAX).min(SNAPSHOT_CHUNK_BYTES);
                let mut frame = BytesMut::zeroed(4 + want);
                file.read_exact(&mut frame[4..]).await?;
                let crc = crc32fast::hash(&frame[4..]);
                frame[..4].copy_from_slice(&crc.to_le_bytes());
                stalls("sending a snapshot", frames.send(frame.freeze())).await?;
                self.transfers.progressed(self.target, index, bytes);
                left -= want as u64;
            }
        }
        // Allow a longer timeout: the member responds only after it has installed the snapshot.
        match next_reply(&mut frames, SNAPSHOT_STALL * 6, "a snapshot").await? {
            SnapshotReply::Installed(installed_as) => {
                self.transfers.arrived(self.target);
                if Vote::from(installed_as) == vote {
                    self.contacts.acknowledged(self.target, vote.leader_id.term, index);
                }
                Ok(installed_as.into())
            }
            SnapshotReply::Failed(why) => Err(io::Error::other(why)),
            SnapshotReply::Go { .. } => Err(io::Error::other("a snapshot was answered out of order")),
        }
    }
}

/// Returns the receiver's resume point if its checksum matches these files, or else the very start.
fn begin_at(dir: &Path, files: &[(String, u64)], file: u64, offset: u64, crc: u32) -> SnapshotBegin {
    let number = usize::try_from(file).unwrap_or(usize::MAX);
    match checksum_before(dir, files, number, offset) {
        Ok(own) if own == crc && number <= files.len() => {
            if file > 0 || offset > 0 {
                tracing::info!(file, offset, "resuming an interrupted snapshot transfer");
            }
            SnapshotBegin { file, offset }
        }
        _ => {
            tracing::warn!("restarting the snapshot transfer: the peer's partial copy differs");
            SnapshotBegin { file: 0, offset: 0 }
        }
    }
}
