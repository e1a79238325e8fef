//! Client methods for the saved files of keys, the stores that hold them, and their backups.

use crate::client::{Client, key_query, loss_query};
use crate::error::ClientError;
use crate::listing::KeyFilter;
use crate::transport::Call;
use futures::Stream;
use holdfast_api::code::is_code_key;
use holdfast_api::files::{
    CopyFiles, FilesCommit, FilesHistory, FilesImport, FilesInfo, FilesRequest, FilesStoreInfo, FilesStores,
    Save, TakeOver,
};
use holdfast_api::files_backups::{BackupList, BackupReport, BackupStatus};
use holdfast_api::files_copies::{FilesStatus, KeyHead, MoveFiles, MovedFiles, TakeOverPlan};
use serde::de::DeserializeOwned;

/// Minimum timeout of an attempt in which the controller waits for a drone and its store.
const STORE_ATTEMPT_MS_MIN: u64 = 60_000;
/// Minimum timeout of a file copy, or of a restore that stops a backend. A controller spends up to 5 minutes.
const LONG_ATTEMPT_MS_MIN: u64 = 360_000;

impl Client {
    /// Gets the state of a key's files. Refused as `NotFound` if the key has never had files.
    pub async fn files(&self, name: &str, namespace: &str) -> Result<FilesInfo, ClientError> {
        self.fetch(["ctrl", "key", "files"], key_query(name, namespace)).await
    }

    /// Streams the keys that have files, page by page.
    pub fn list_files(
        &self,
        filter: KeyFilter,
    ) -> impl Stream<Item = Result<FilesInfo, ClientError>> + Send + use<> {
        self.listing(&["ctrl", "files"], "files", filter.fields(), filter.page_rows)
    }

    /// Gets the saves that can be restored, newest first. A drone with the key's store must be connected.
    pub async fn files_history(&self, name: &str, namespace: &str) -> Result<Vec<Save>, ClientError> {
        let call =
            Call { query: key_query(name, namespace), ..self.get(["ctrl", "key", "files", "history"]) };
        Ok(self.ask_store::<FilesHistory>(call).await?.saves)
    }

    /// Saves a key's unsaved files now, even while a backend runs. If the returned state is `Saving`, the
    /// save is still in progress. A `checkpoint` names the save and keeps it until
    /// [`Self::forget_files_save`]; an unfinished save is then [`ClientError::OutcomeUnknown`], and can be
    /// retried.
    pub async fn save_files(&self, request: &FilesRequest) -> Result<FilesInfo, ClientError> {
        self.ask_store(self.post(["ctrl", "key", "files", "save"], request)?).await
    }

    /// Restores a free key's files to a save, by default the last one. Unsaved changes are set aside on their
    /// drone. `restart` also accepts a held key: it first terminates the backend and saves its changes.
    ///
    /// After an attempt that may have taken effect, the result is [`ClientError::OutcomeUnknown`]: a retry could discard what a
    /// backend has written since. [`Self::files`] shows what happened.
    pub async fn restore_files(&self, request: &FilesRequest) -> Result<FilesInfo, ClientError> {
        let call = self.post(["ctrl", "key", "files", "restore"], request)?;
        self.ask_store_once(if request.restart { with_long_timeout(call) } else { call }).await
    }

    /// Removes the name `checkpoint` from a save, which then stays only as long as the history keeps it.
    pub async fn forget_files_save(&self, request: &FilesRequest) -> Result<FilesInfo, ClientError> {
        self.ask_store_once(self.post(["ctrl", "key", "files", "forget"], request)?).await
    }

    /// Copies a key's files to a free key that has none, and returns the target's state. It is not retried
    /// after an attempt that may have taken effect.
    pub async fn copy_files(&self, request: &CopyFiles) -> Result<FilesInfo, ClientError> {
        self.ask_store_once(with_long_timeout(self.post(["ctrl", "key", "files", "copy"], request)?)).await
    }

    /// Empties a free key's files. Like [`Self::restore_files`], it is not retried after an attempt that may have taken effect.
    pub async fn delete_files(&self, request: &FilesRequest) -> Result<FilesInfo, ClientError> {
        self.ask_store_once(self.post(["ctrl", "key", "files", "delete"], request)?).await
    }

    /// Locks a free key, so that this program can write a save to its store. [`Lease::adopt`](crate::Lease::adopt) renews the lock.
    /// If the outcome is unknown, the key may stay locked until its lease expires.
    ///
    /// `restart` first terminates the key's backend and waits for its final save.
    pub async fn begin_files_import(&self, request: &FilesRequest) -> Result<FilesImport, ClientError> {
        let call = self.post(["ctrl", "key", "files", "import"], request)?;
        self.ask_store_once(if request.restart { with_long_timeout(call) } else { call }).await
    }

    /// Commits the save written after [`Self::begin_files_import`] as the key's files, and releases the lock.
    pub async fn commit_files_import(&self, commit: &FilesCommit) -> Result<FilesInfo, ClientError> {
        self.ask_store(self.post(["ctrl", "key", "files", "import", "commit"], commit)?).await
    }

    /// Gets the stores that drones offer, or in which keys have files.
    pub async fn files_stores(&self) -> Result<Vec<FilesStoreInfo>, ClientError> {
        Ok(self.run(&self.get(["ctrl", "files", "stores"])).await?.json::<FilesStores>()?.stores)
    }

    /// Makes this cluster the owner of the file store at the URL `store`, which may be `None` if there is
    /// only one store. The cluster that owned the store before must not use it again.
    pub async fn take_over_files(&self, store: Option<&str>) -> Result<FilesStoreInfo, ClientError> {
        self.take_over_files_with(store, false).await
    }

    /// Makes this cluster the owner of a file store, like [`Self::take_over_files`]. For the built-in store,
    /// `accept_loss` proceeds even if the controllers' directories may lack some saves. Retry while the
    /// request is refused as `ChangeInProgress`, which means that those directories are being merged.
    pub async fn take_over_files_with(
        &self,
        store: Option<&str>,
        accept_loss: bool,
    ) -> Result<FilesStoreInfo, ClientError> {
        let request = TakeOver { store: store.map(str::to_owned) };
        let call = self.post(["ctrl", "files", "take-over"], &request)?;
        self.ask_store_once(Call { query: loss_query(accept_loss), ..call }).await
    }

    /// Gets the state of each controller's replica of the built-in store.
    pub async fn files_status(&self) -> Result<FilesStatus, ClientError> {
        self.ask_store(self.get(["ctrl", "files", "status"])).await
    }

    /// Starts verifying and repairing every controller's replica. [`Self::files_status`] shows the progress.
    pub async fn verify_files(&self) -> Result<FilesStatus, ClientError> {
        self.ask_store(self.post_without_body(["ctrl", "files", "verify"])).await
    }

    /// Prepares this cluster to own the built-in store ([`Self::take_over_files`]): gathers each key's newest
    /// save, and returns the saves that would be lost. Retry while it is refused as `ChangeInProgress`.
    pub async fn prepare_files_take_over(&self) -> Result<TakeOverPlan, ClientError> {
        self.ask_store(self.post(["ctrl", "files", "take-over", "prepare"], &serde_json::json!({}))?).await
    }

    /// Streams the keys that have a committed save in the built-in store. After [`Self::take_over_files`],
    /// this may include keys that only the store's previous owner knew, which [`Self::list_files`] lacks.
    pub fn list_files_heads(
        &self,
        page_rows: Option<usize>,
    ) -> impl Stream<Item = Result<KeyHead, ClientError>> + Send + use<> {
        self.listing(&["ctrl", "files", "heads"], "heads", Vec::new(), page_rows)
    }

    /// Switches free keys to the file store `to`. The caller must first claim ownership of that store and
    /// copy the keys' saves there, with all `checkpoints` for a template's code. The request is idempotent.
    pub async fn move_files(&self, request: &MoveFiles) -> Result<MovedFiles, ClientError> {
        let mut call = self.post(["ctrl", "files", "move"], request)?;
        if request.keys.iter().any(|key| is_code_key(&key.namespace, &key.name)) {
            call.query.push(("code", "true".to_owned()));
        }
        self.ask_store(call).await
    }

    /// Gets the age and the result of the backups to each target.
    pub async fn backups(&self) -> Result<Vec<BackupStatus>, ClientError> {
        Ok(self.run(&self.get(["ctrl", "files", "backups"])).await?.json::<BackupList>()?.backups)
    }

    /// Reports a backup's start, result or removal to the cluster. Returns whether anything changed.
    pub async fn report_backup(&self, report: &BackupReport) -> Result<bool, ClientError> {
        self.update(self.post(["ctrl", "files", "backups"], report)?).await
    }

    pub(crate) async fn ask_store<T: DeserializeOwned>(&self, call: Call) -> Result<T, ClientError> {
        self.run(&Call { attempt_ms: call.attempt_ms.max(STORE_ATTEMPT_MS_MIN), ..call }).await?.json()
    }

    /// Like `ask_store`, but never retries: the request changes the Raft log and the store in separate steps.
    async fn ask_store_once<T: DeserializeOwned>(&self, call: Call) -> Result<T, ClientError> {
        self.ask_store(Call { is_repeatable: false, ..call }).await
    }
}

fn with_long_timeout(call: Call) -> Call {
    Call { attempt_ms: call.attempt_ms.max(LONG_ATTEMPT_MS_MIN), ..call }
}
