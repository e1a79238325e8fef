//! Receives the missing parts of a snapshot, and verifies it against its header.

use crate::raft::types::{SnapshotMeta, Vote};
use crate::snapshot::messages::{SNAPSHOT_STALL, SnapshotBegin, SnapshotHeader, SnapshotReply};
use crate::snapshot::partial::Partial;
use crate::snapshot::store::{SnapshotData, SnapshotDir, Snapshots};
use crate::state::read_only::read_meta;
use crate::system::raft_thread::run_blocking;
use crate::transport::frames::Frames;
use bytes::{Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use holdfast_tables::codec::{decode, encode};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio::sync::{Mutex as AsyncMutex, MutexGuard};
use tokio_util::sync::CancellationToken;

const SNAPSHOT_SYNC_BYTES: usize = 8 << 20;
const SNAPSHOT_FILES_MAX: usize = 100_000;
const NAME_BYTES_MAX: usize = 255;

/// Allows one incoming transfer at a time. A newer connection preempts an older one, which may be dead.
#[derive(Default)]
pub struct Turns {
    exclusive: AsyncMutex<()>,
    current: Mutex<Option<(Vote, CancellationToken)>>,
}

/// The exclusive right to receive a snapshot.
pub struct Turn<'a> {
    /// Cancelled when another transfer wants to begin.
    pub cancelled: CancellationToken,
    _guard: MutexGuard<'a, ()>,
}

impl Turns {
    /// Cancels the current transfer and waits for its end. Returns `None` if a newer leader is sending.
    pub async fn enter(&self, vote: Vote) -> Option<Turn<'_>> {
        let cancelled = CancellationToken::new();
        {
            let mut current = self.current.lock();
            if let Some((held, earlier)) = current.as_ref() {
                if *held > vote {
                    return None;
                }
                earlier.cancel();
            }
            *current = Some((vote, cancelled.clone()));
        }
        Some(Turn { cancelled, _guard: self.exclusive.lock().await })
    }
}

pub struct SnapshotReceiver {
    pub turns: Turns,
    pub snapshots: Arc<Snapshots>,
    /// The disk space that a received snapshot must leave free.
    pub disk_reserve_bytes: u64,
}

impl SnapshotReceiver {
    /// Receives a snapshot's files from member `from`, and verifies them against `meta`.
    pub async fn receive(
        &self,
        frames: &mut Frames,
        from: u64,
        header: &SnapshotHeader,
        meta: &SnapshotMeta,
        cancelled: &CancellationToken,
    ) -> io::Result<SnapshotData> {
        let partial = self.receive_files(frames, from, header, cancelled).await?;
        // Check that the received database has the announced last log id and membership (`meta`). Otherwise
        // the log would continue at the wrong index.
        let snapshots = self.snapshots.clone();
        let meta = meta.clone();
        let dir = run_blocking(move || {
            let held = partial.sync().and_then(|()| read_meta(&partial.dir));
            if held.as_ref().is_ok_and(|held| *held == meta) {
                // Rename the directory, so that the next transfer cannot collide with it.
                let arrived = snapshots.aside("arrived")?;
                std::fs::rename(&partial.dir, &arrived)?;
                partial.forget()?;
                return Ok(arrived);
            }
            // Delete the download: it is complete but not the announced snapshot, so resuming cannot help.
            partial.remove()?;
            held?;
            Err(io::Error::other("a snapshot's data and description differ"))
        })
        .await?;
        Ok(SnapshotDir::temporary(dir))
    }

    /// Receives the missing files. After an error the received part is kept, unless the rest would cut into
    /// the disk reserve. Space is checked during the transfer too, because others write to the disk.
    async fn receive_files(
        &self,
        frames: &mut Frames,
        from: u64,
        header: &SnapshotHeader,
        cancelled: &CancellationToken,
    ) -> io::Result<Arc<Partial>> {
        let root = self.snapshots.root().to_owned();
        let wanted = header.clone();
        let reserve = self.disk_reserve_bytes;
        let opened = run_blocking(move || {
            let (partial, resume) = Partial::open(&root, from, &wanted)?;
            let missing = wanted.bytes_after(resume.file, resume.offset);
            partial.check_room(missing, reserve)?;
            Ok((Arc::new(partial), resume, missing))
        });
        let (partial, resume, mut missing) = opened.await?;
        let go = SnapshotReply::Go { file: resume.file as u64, offset: resume.offset, crc: resume.crc };
        frames.send(Bytes::from(encode(&go))).await?;
        let begin: SnapshotBegin = decode(&next_frame(frames, cancelled).await?).map_err(io::Error::other)?;
        let mut offset = begin.offset;
        let mut unsynced = 0;
        if (begin.file, begin.offset) != (resume.file as u64, resume.offset) {
            if (begin.file, begin.offset) != (0, 0) {
                return Err(io::Error::other("a snapshot begins at a place that was not named"));
            }
            let restarted = partial.clone();
            run_blocking(move || restarted.restart()).await?;
            missing = header.bytes_after(0, 0);
        }
        for (name, size) in header.files.iter().skip(usize::try_from(begin.file).unwrap_or(usize::MAX)) {
            let have = std::mem::take(&mut offset);
            let mut file =
                tokio::fs::OpenOptions::new().create(true).append(true).open(partial.dir.join(name)).await?;
            let mut left = size.saturating_sub(have);
            while left > 0 {
                let frame = next_frame(frames, cancelled).await?;
                let Some((crc, chunk)) = frame.split_first_chunk::<4>() else {
                    return Err(io::Error::other("a chunk without a checksum"));
                };
                if crc32fast::hash(chunk) != u32::from_le_bytes(*crc) {
                    return Err(io::Error::other(format!("a chunk of {name} has a wrong checksum")));
                }
                left = left
                    .checked_sub(chunk.len() as u64)
                    .ok_or_else(|| io::Error::other(format!("{name} is longer than announced")))?;
                file.write_all(chunk).await?;
                file.flush().await?;
                unsynced += chunk.len();
                missing = missing.saturating_sub(chunk.len() as u64);
                if unsynced >= SNAPSHOT_SYNC_BYTES {
                    // Sync often, so that each sync is short: the Raft log's syncs queue behind it.
                    file.sync_data().await?;
                    unsynced = 0;
                    let partial = partial.clone();
                    run_blocking(move || partial.check_room(missing, reserve)).await?;
                }
            }
            file.sync_all().await?;
        }
        Ok(partial)
    }
}

pub async fn receive_header(frames: &mut Frames) -> io::Result<(SnapshotHeader, SnapshotMeta)> {
    read_header(&next_frame(frames, &CancellationToken::new()).await?)
}

/// Decodes a header, and rejects one with too many files or an unsafe file name.
pub fn read_header(frame: &[u8]) -> io::Result<(SnapshotHeader, SnapshotMeta)> {
    let header: SnapshotHeader = decode(frame).map_err(io::Error::other)?;
    let meta = SnapshotMeta::try_from(header.meta.clone()).map_err(io::Error::other)?;
    if header.files.len() > SNAPSHOT_FILES_MAX {
        return Err(io::Error::other(format!("a snapshot of {} files", header.files.len())));
    }
    if let Some((name, _)) = header.files.iter().find(|(name, _)| !is_plain_file_name(name)) {
        let name = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
        return Err(io::Error::other(format!("a snapshot holds a file named {name:?}")));
    }
    Ok((header, meta))
}

/// Reads the next frame. Fails on a timeout, or if another transfer preempts this one.
async fn next_frame(frames: &mut Frames, cancelled: &CancellationToken) -> io::Result<BytesMut> {
    let frame = tokio::select! {
        frame = tokio::time::timeout(SNAPSHOT_STALL, frames.next()) => frame,
        () = cancelled.cancelled() => return Err(io::Error::other("another transfer has begun")),
    };
    frame
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "a snapshot made no progress"))?
        .ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?
}

fn is_plain_file_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name != "."
        && name != ".."
        && !name.contains(['/', '\\', '\0'])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::encoding::WireVote;

    #[test]
    fn a_long_file_name_is_refused_and_quoted_in_part() {
        let read = |name_bytes| {
            let vote = WireVote { term: 1, node: 1, committed: true };
            let files = vec![("x".repeat(name_bytes), 0)];
            read_header(&encode(&SnapshotHeader { vote, meta: (&SnapshotMeta::default()).into(), files }))
        };
        read(NAME_BYTES_MAX).unwrap();
        assert!(read(1 << 20).unwrap_err().to_string().len() < 300);
    }
}
