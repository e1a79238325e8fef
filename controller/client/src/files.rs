//! Keys' files and stores.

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
use holdfast_api::files_copies::{FilesStatus, KeyHead, MoveFiles, MovedFiles, TakeOverPlan};
use serde::de::DeserializeOwned;

/// Shortest timeout of an attempt for which the controller waits for a drone and its store, in milliseconds.
const STORE_ATTEMPT_MS_MIN: u64 = 60_000;
/// The same for a restore that waits for a backend's end, and for a fork. The controller allows 5 minutes.
const LONG_ATTEMPT_MS_MIN: u64 = 360_000;

impl Client {
    /// Gets how far a key's files are saved. Refused as `NotFound` if the key has never had files.
    pub async fn files(&self, name: &str, namespace: &str) -> Result<FilesInfo, ClientError> {
        self.fetch(["ctrl", "key", "files"], key_query(name, namespace)).await
    }

    /// Streams the keys that have files, page by page.
    pub fn list_files(
        &self,
        filter: KeyFilter,
    ) -> impl Stream<Item = Result<FilesInfo, ClientError>> + Send + use<> {
        let fields = vec![("namespace", filter.namespace), ("prefix", filter.prefix)];
        self.listing(&["ctrl", "files"], "files", fields, filter.page_rows)
    }

    /// Gets the saves that can be restored, newest first. It needs a connected drone of the key's store.
    pub async fn files_history(&self, name: &str, namespace: &str) -> Result<Vec<Save>, ClientError> {
        let call =
            Call { query: key_query(name, namespace), ..self.get(["ctrl", "key", "files", "history"]) };
        Ok(self.ask_store::<FilesHistory>(call).await?.saves)
    }

    /// Has the drone with a key's unsaved files save them now, also while a backend runs. If the state in the
    /// response is `Saving`, the save is not done yet. With a `checkpoint`, the save gets that name and is
    /// kept until [`Self::forget_files_save`]; one that is not done yet is then
    /// [`ClientError::OutcomeUnknown`], and the request can be repeated.
    pub async fn save_files(&self, request: &FilesRequest) -> Result<FilesInfo, ClientError> {
        self.ask_store(self.post(["ctrl", "key", "files", "save"], request)?).await
    }

    /// Makes a save, by default the last one, the content of a free key's files. Unsaved changes are set
    /// aside on their drone. With `restart` the key need not be free: its backend is terminated, and its
    /// changes are saved first.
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

    /// Copies a key's files to a free key that has none, and returns the state of that one. It is not retried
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

    /// Makes the save that was written under that lock the key's files, and releases the lock.
    pub async fn commit_files_import(&self, commit: &FilesCommit) -> Result<FilesInfo, ClientError> {
        self.ask_store(self.post(["ctrl", "key", "files", "import", "commit"], commit)?).await
    }

    /// Gets the stores that drones offer, or in which keys have files.
    pub async fn files_stores(&self) -> Result<Vec<FilesStoreInfo>, ClientError> {
        Ok(self.run(&self.get(["ctrl", "files", "stores"])).await?.json::<FilesStores>()?.stores)
    }

    /// Makes this cluster the owner of a store, whose URL is not needed if there is only one. The previous owner must not use the
    /// store again.
    pub async fn take_over_files(&self, store: Option<&str>) -> Result<FilesStoreInfo, ClientError> {
        self.take_over_files_with(store, false).await
    }

    /// As [`Self::take_over_files`]. With `accept_loss` the built-in store is taken over although the
    /// controllers' directories may lack some saves. While they are being merged, the request is refused as
    /// `ChangeInProgress`, and has to be repeated.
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

    /// Has every controller begin to read and repair its whole replica. [`Self::files_status`] shows when
    /// each is done.
    pub async fn verify_files(&self) -> Result<FilesStatus, ClientError> {
        self.ask_store(self.post_without_body(["ctrl", "files", "verify"])).await
    }

    /// Gathers each key's newest save in the built-in store, and gets what a take-over would lose. Repeat the
    /// request while it is refused as `ChangeInProgress`.
    pub async fn prepare_files_take_over(&self) -> Result<TakeOverPlan, ClientError> {
        self.ask_store(self.post(["ctrl", "files", "take-over", "prepare"], &serde_json::json!({}))?).await
    }

    /// Streams the keys of which the built-in store has a committed save, page by page. After a take-over
    /// that includes keys which [`Self::list_files`] lacks.
    pub fn list_files_heads(
        &self,
        page_rows: Option<usize>,
    ) -> impl Stream<Item = Result<KeyHead, ClientError>> + Send + use<> {
        self.listing(&["ctrl", "files", "heads"], "heads", Vec::new(), page_rows)
    }

    /// Points free keys at another store, which this program has claimed and to which it has copied their
    /// saves. A repeated request changes nothing. Of a template's code, it must have copied all `checkpoints`
    /// too.
    pub async fn move_files(&self, request: &MoveFiles) -> Result<MovedFiles, ClientError> {
        let mut call = self.post(["ctrl", "files", "move"], request)?;
        if request.keys.iter().any(|key| is_code_key(&key.namespace, &key.name)) {
            call.query.push(("code", "true".to_owned()));
        }
        self.ask_store(call).await
    }

    pub(crate) async fn ask_store<T: DeserializeOwned>(&self, call: Call) -> Result<T, ClientError> {
        self.run(&Call { attempt_ms: call.attempt_ms.max(STORE_ATTEMPT_MS_MIN), ..call }).await?.json()
    }

    /// These requests span the log and the store, so no `Idempotency-Key` makes a retry safe.
    async fn ask_store_once<T: DeserializeOwned>(&self, call: Call) -> Result<T, ClientError> {
        self.ask_store(Call { is_repeatable: false, ..call }).await
    }
}

fn with_long_timeout(call: Call) -> Call {
    Call { attempt_ms: call.attempt_ms.max(LONG_ATTEMPT_MS_MIN), ..call }
}
