//! This controller's part of the store: serves requests to its replica, and runs the replica's tasks.

use crate::collector::Collector;
use crate::completer::Completer;
use crate::disk::Disk;
use crate::error::{ReplicaError, Result};
use crate::fetcher::FetchContext;
use crate::follower::follow;
use crate::inspection::inspect;
use crate::maintenance::{await_witnesses, keep_earlier_claims, keep_open};
use crate::own::{ObjectSource, ReplicaDirectory};
use crate::peers::{Peers, Replied, SMALL_REQUESTS_MAX, WORK_TIMEOUT};
use crate::raft::{Channel, key_of};
use crate::reclaimer::Reclaimer;
use crate::scrub::Scrubber;
use crate::wire::SizeClass::Bulk;
use crate::wire::{BUFFER_BYTES, Frame, Integrity, Reply, Request};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_files::{Folder, ObjectName};
use holdfast_state::files::CopyReads;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::BufReader;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

const KEYS_PER_PAGE: usize = 4_096;
const PAGE_TIME_MAX: Duration = Duration::from_secs(2);
const NAME_BYTES_MAX: usize = 255;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a client's read protects a save from garbage collection. `REPLICA_HOLD`, for reads by other
/// replicas, is shorter, because a lagging replica would otherwise protect most saves of an often-saved key.
const CLIENT_HOLD: Duration = Duration::from_secs(60);
const REPLICA_HOLD: Duration = Duration::from_secs(15);
/// How often a write that a full replica refused is retried, each time after a garbage collection.
const FULL_RETRIES: usize = 2;

#[derive(Debug, Clone)]
pub struct ReplicaSettings {
    pub dir: PathBuf,
    /// A file beside the Raft state that records which directory this member has, and on which mount.
    pub last_opened: PathBuf,
    /// The minimum space that the replica leaves free on its file system.
    pub reserve_bytes_min: u64,
    /// How long a key's daily saves are kept, and the saves that a restore, import or resume has replaced.
    pub keep_ms: u64,
    pub scrub_every_ms: u64,
}

pub(crate) struct LocalReplica {
    pub own: Arc<ReplicaDirectory>,
    completer: Arc<Completer>,
    collector: Collector,
    reclaimer: Reclaimer,
    last_opened: PathBuf,
    scrub_every_ms: u64,
}

/// Returns true if a client may use `name` in `folder`. A valid name is never a path.
pub fn is_valid_name(folder: &Folder, name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_%".contains(&byte);
    match folder {
        Folder::Key { .. } => ObjectName::parse(name).is_some(),
        Folder::Owners | Folder::Probes => {
            (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain)
        }
        Folder::Controllers | Folder::Generations => false,
    }
}

impl LocalReplica {
    pub fn new(settings: ReplicaSettings, peers: Arc<Peers>) -> Self {
        let disk = Disk { root: settings.dir, reserve_bytes_min: settings.reserve_bytes_min };
        let own = Arc::new(ReplicaDirectory::new(disk, peers.raft.clone()));
        let completer = Arc::new(Completer::new(FetchContext::new(own.clone(), peers), settings.keep_ms));
        Self {
            own,
            collector: Collector::new(completer.clone()),
            reclaimer: Reclaimer::new(completer.clone()),
            last_opened: settings.last_opened,
            completer,
            scrub_every_ms: settings.scrub_every_ms,
        }
    }

    pub async fn run(&self) {
        let Self { completer, collector, .. } = self;
        let (sender, mut to_verify) = mpsc::unbounded_channel();
        let scrubber = Scrubber { completer, collector, to_verify: &sender, every_ms: self.scrub_every_ms };
        keep_open(completer, &self.last_opened, async || {
            // Wait until the local Raft state records this directory's id. Every commit that relied on this
            // member's previous directory precedes that log entry, so the state then lists all such saves.
            while !self.is_registered() {
                sleep(POLL_INTERVAL).await;
            }
            let work = async {
                inspect(completer).await;
                let following = follow(completer, collector, &mut to_verify);
                tokio::join!(following, collector.run(), self.reclaimer.run(), scrubber.run());
            };
            tokio::join!(work, await_witnesses(completer), keep_earlier_claims(completer));
        })
        .await;
    }

    fn is_registered(&self) -> bool {
        let raft = &self.completer.raft;
        let recorded =
            raft.view().copies().ok().and_then(|it| it.voters.directories.get(&raft.id()).copied());
        recorded.is_some() && recorded == self.own.directory().ok()
    }

    pub fn note_client_read(&self, folder: &Folder, name: &str, offset: u64) {
        self.completer.note_read(folder, name, offset, CLIENT_HOLD);
        self.collector.note_client_read(folder, name, offset);
    }

    /// Starts an operator's check of all stored objects. Returns once the marker file records the start.
    async fn begin_verification(&self) {
        let state = &self.own.state;
        state.lock().marker.is_verifying = true;
        state.lock().marker.scrubbed_key = None;
        self.own.verification.notify_one();
        let is_written = || {
            let state = state.lock();
            state.written.is_verifying || !state.marker.is_verifying
        };
        while !is_written() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Retries a request if the replica is full. The wait for garbage collection happens between the
    /// attempts, because a request in progress blocks the collection.
    async fn handle_retrying_full(&self, request: Request, payload: Bytes) -> Result<Replied> {
        let mut retries = 0..FULL_RETRIES;
        loop {
            match self.handle(request.clone(), payload.clone()).await {
                Err(ReplicaError::Full(_)) if retries.next().is_some() => {
                    self.reclaimer.wait_for_pass().await
                }
                handled => return handled,
            }
        }
    }

    async fn handle(&self, request: Request, payload: Bytes) -> Result<Replied> {
        let own = &self.own;
        let has_valid_names = match &request {
            Request::Put { folder, name } | Request::Get { folder, name, .. } => is_valid_name(folder, name),
            Request::Link { from, to, names } => {
                names.iter().all(|(old, new)| is_valid_name(from, old) && is_valid_name(to, new))
            }
            _ => true,
        };
        if !has_valid_names {
            return Err(ReplicaError::Failed("that is no name of an object".into()));
        }
        if request == Request::Report {
            return Ok((Reply::Report(Box::new(own.report())), Bytes::new()));
        }
        let opened = own.opened.subscribe();
        let directory = own.directory()?;
        let mut bytes = Bytes::new();
        let reply = match request {
            Request::Put { folder, name } => {
                key_of(&folder).inspect(|key| self.collector.note_upload(key));
                own.write(&folder, &name, payload, ObjectSource::Client).await?;
                key_of(&folder).inspect(|key| self.collector.note_late_upload(key));
                Reply::Stored(directory)
            }
            Request::Complete { folder, save } => {
                let key =
                    key_of(&folder).ok_or_else(|| ReplicaError::Failed("only keys have saves".into()))?;
                let given = Some(payload).filter(|manifest| !manifest.is_empty());
                self.collector.note_upload(&key);
                let confirmed = self.completer.confirm(key.clone(), save, given).await;
                self.collector.note_late_upload(&key);
                Reply::Stored(confirmed?)
            }
            Request::Get { folder, name, range: Some(range) } if range.is_empty() => {
                let size = own.sizes(&folder, vec![name]).await?.pop().flatten();
                size.map_or(Reply::Lacks(directory), |size| Reply::Object(size, Integrity::Good))
            }
            Request::Get { folder, name, range } => {
                let offset = range.as_ref().map_or(0, |it| it.start);
                self.completer.note_read(&folder, &name, offset, REPLICA_HOLD);
                own.read(&folder, &name, range).await?.map_or(Reply::Lacks(directory), |found| {
                    bytes = found.bytes.into();
                    Reply::Object(found.size, found.integrity)
                })
            }
            Request::List { folder } => {
                let was_complete = own.state.lock().marker.voters.as_ref().is_some_and(|it| it.was_complete);
                Reply::Listing { objects: own.list(folder.path()).await?, was_complete }
            }
            Request::Link { from, to, names } => {
                key_of(&to).inspect(|key| self.collector.note_upload(key));
                own.link(&from, &to, names).await?;
                key_of(&to).inspect(|key| self.collector.note_late_upload(key));
                Reply::Stored(directory)
            }
            Request::Keys { after } => own.on_disk(Bulk, move |_, disk| keys_after(disk, &after)).await?,
            Request::Report => Reply::Report(Box::new(own.report())),
            Request::Reading { folder, name, offset } => {
                self.note_client_read(&folder, &name, offset);
                Reply::Done
            }
            Request::Verify => {
                self.begin_verification().await;
                Reply::Done
            }
            Request::ScrubReport => {
                let state = own.state.lock();
                Reply::ScrubReport {
                    is_verifying: state.marker.is_verifying,
                    repaired_objects: state.repaired_objects,
                }
            }
        };
        own.check_not_replaced(&opened)?;
        Ok((reply, bytes))
    }
}

fn keys_after(disk: &Disk, after: &str) -> std::io::Result<Reply> {
    let paths = disk.key_folders()?;
    let began = Instant::now();
    let mut keys = Vec::new();
    for path in paths.into_iter().filter(|path| path.as_str() > after) {
        keys.extend(disk.identify(&path)?);
        if keys.len() == KEYS_PER_PAGE || began.elapsed() >= PAGE_TIME_MAX {
            return Ok(Reply::Keys { keys, next: Some(path) });
        }
    }
    Ok(Reply::Keys { keys, next: None })
}

/// Serves a request from any member, including this one.
pub(crate) async fn handle(
    local: Option<&LocalReplica>,
    request: Request,
    payload: Bytes,
) -> Result<Replied> {
    let local = local.ok_or_else(|| ReplicaError::Failed("it has no --files-dir".into()))?;
    let handled = timeout(WORK_TIMEOUT, local.handle_retrying_full(request, payload)).await;
    handled.unwrap_or_else(|_| Err(ReplicaError::Failed(local.own.named("its disk does not respond"))))
}

/// Serves another member until the connection ends.
pub(crate) async fn serve(local: Option<&LocalReplica>, channel: Box<dyn Channel>) {
    let (reader, writer) = tokio::io::split(channel);
    let requests =
        futures::stream::unfold(BufReader::with_capacity(BUFFER_BYTES, reader), |mut reader| async move {
            Frame::<Request>::read(&mut reader).await.ok().map(|frame| (frame, reader))
        });
    let mut requests = std::pin::pin!(requests);
    // The queue is bounded by the other member's window of requests.
    let (replies, queue) = mpsc::unbounded_channel::<Frame<Reply>>();
    let respond = |Frame { number, message, payload }| async move {
        let replied = handle(local, message, payload).await;
        let (message, payload) = replied.unwrap_or_else(|error| (Reply::Refused(error), Bytes::new()));
        Frame { number, message, payload }
    };
    let work = async {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                request = requests.next(), if running.len() < SMALL_REQUESTS_MAX => match request {
                    Some(frame) => running.push(respond(frame)),
                    None => return,
                },
                Some(reply) = running.next() => drop(replies.send(reply)),
            }
        }
    };
    tokio::select! {
        biased;
        () = work => {}
        _ = Frame::write_queued(queue, writer) => {}
    }
}
