use async_trait::async_trait;
use holdfast_files::Folder;
use holdfast_state::entry::Outcome;
use holdfast_state::files::{FileReads, UndoReads};
use holdfast_state::log::Command;
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::KeyConfig;
use holdfast_types::files::{CLUSTER_STORE, CODE_NAMESPACE, SaveId};
use tokio::io::{AsyncRead, AsyncWrite};

/// The number of rows that a scan of the state reads at a time, before it yields to other tasks.
pub(crate) const SCAN_ROWS: usize = 256;

/// An authenticated connection to another member.
pub trait Channel: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Channel for T {}

/// The local Raft node. Reads see the state that it has applied.
#[async_trait]
pub trait RaftNode: ReadState + Send + Sync {
    fn id(&self) -> u64;

    /// Returns the applied log index. Later reads of the state include it.
    fn applied(&self) -> u64;

    fn cluster_time_ms(&self) -> u64;

    /// Returns the Raft voter sets from the applied state. They are no older than any earlier state read.
    fn voters(&self) -> Result<Vec<Vec<u64>>, StateError>;

    /// Returns the earlier of this machine's and the leader's wall clock, so one fast clock expires no saves.
    fn wall_ms(&self) -> u64;

    /// Waits until this node has applied every entry that was committed before the call.
    async fn catch_up(&self) -> Result<(), String>;

    async fn propose(&self, command: Command) -> Result<Outcome, String>;

    async fn connect(&self, member: u64) -> Result<Box<dyn Channel>, String>;

    /// Runs blocking disk work on another thread, to completion.
    fn spawn_disk_work(&self, is_bulk: bool, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(move || holdfast_files::yielding(is_bulk, work));
    }
}

impl dyn RaftNode {
    pub(crate) fn view(&self) -> View<&Self> {
        View(self)
    }

    /// Returns the epoch in which this cluster owns the store, or `None` if it does not own it.
    pub(crate) fn epoch(&self) -> Result<Option<u64>, StateError> {
        Ok(self.view().owned_files_store(CLUSTER_STORE)?.map(|store| store.epoch))
    }

    /// Returns the saves never to delete: a key's checkpoints, and the save that a failed start reverts to.
    pub(crate) fn protected_saves(&self, key: &KeyConfig) -> Result<Vec<SaveId>, StateError> {
        let mut saves = self.view().files(key)?.map(|record| record.checkpoints.ids()).unwrap_or_default();
        saves.extend(self.view().undo_point(key)?);
        Ok(saves)
    }

    pub(crate) fn members(&self) -> Result<Vec<u64>, StateError> {
        Ok(self.view().member_ids()?.members().to_vec())
    }
}

pub fn folder_of(key: &KeyConfig) -> Folder {
    Folder::Key { namespace: key.namespace.clone(), name: key.name.clone() }
}

pub(crate) fn key_of(folder: &Folder) -> Option<KeyConfig> {
    let Folder::Key { namespace, name } = folder.clone() else { return None };
    Some(KeyConfig { namespace, name, tag: String::new() })
}

pub(crate) fn key_text(key: &KeyConfig) -> String {
    match key.namespace.as_str() {
        "" => key.name.clone(),
        CODE_NAMESPACE => format!("the code of template {}", key.name),
        namespace => format!("{namespace}/{}", key.name),
    }
}
