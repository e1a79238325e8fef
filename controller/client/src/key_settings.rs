//! A key's variables and host names, sleeping keys, and the deletion of a key.

use crate::client::{Client, key_query};
use crate::error::ClientError;
use crate::listing::KeyFilter;
use crate::transport::Call;
use futures::Stream;
use holdfast_api::http::{DrainResult, KeyName};
use holdfast_api::key_settings::{ChangeKeyEnv, KeyEnv, KeyHost, KnownKey, is_host_name};
use holdfast_api::{ApiErrorKind, FieldError};

/// Timeout of one attempt to delete a key. The controller waits up to 12 s for the backend to end, 15 s for a
/// final save of the key's files, and 15 s for their deletion.
const DELETE_ATTEMPT_MS: u64 = 50_000;
/// Maximum attempts to delete a key. Together they last over ten minutes, so a dead drone's lease can expire.
const DELETE_ATTEMPTS_MAX: usize = 52;

impl Client {
    /// Sets and removes variables for the key's next start. Returns whether anything changed.
    pub async fn change_key_env(&self, request: &ChangeKeyEnv) -> Result<bool, ClientError> {
        self.change_key("env", request).await
    }

    /// Gets a key's variables. Only an administrator gets their values.
    pub async fn key_env(&self, name: &str, namespace: &str) -> Result<KeyEnv, ClientError> {
        self.fetch(["ctrl", "key", "env"], key_query(name, namespace)).await
    }

    /// Gives a key a host name, or changes one that it has. Returns whether anything changed.
    pub async fn add_host(&self, host: &KeyHost) -> Result<bool, ClientError> {
        Ok(self.change_once::<DrainResult>(self.post(["ctrl", "hosts"], host)?).await?.updated)
    }

    /// Removes a host name. Returns whether it existed.
    pub async fn remove_host(&self, host: &str) -> Result<bool, ClientError> {
        // Reject an empty name or `..`, which would select another route.
        if !is_host_name(&host.trim_end_matches('.').to_ascii_lowercase()) {
            return Err(FieldError::new("host", "must be a DNS name such as acme.example.net").into());
        }
        Ok(self.change_once::<DrainResult>(self.delete(["ctrl", "hosts", host])).await?.updated)
    }

    /// Streams the host names of all keys that the caller may see, or those of one namespace.
    pub fn list_hosts(
        &self,
        namespace: Option<String>,
        page_rows: Option<usize>,
    ) -> impl Stream<Item = Result<KeyHost, ClientError>> + Send + use<> {
        self.listing(&["ctrl", "hosts"], "hosts", vec![("namespace", namespace)], page_rows)
    }

    /// Streams all known keys, both held and sleeping.
    pub fn list_all_keys(
        &self,
        filter: KeyFilter,
    ) -> impl Stream<Item = Result<KnownKey, ClientError>> + Send + use<> {
        self.listing(&["ctrl", "keys", "all"], "keys", filter.fields(), filter.page_rows)
    }

    /// Kills the key's backend, revokes its URLs, and deletes its files, alarm, variables and host names.
    /// Returns whether the key had any data. If its drone is dead, this waits until the key has expired.
    pub async fn delete_key(&self, name: &str, namespace: &str) -> Result<bool, ClientError> {
        let key = KeyName { name: name.to_owned(), namespace: namespace.to_owned() };
        let call = self.post(["ctrl", "key", "delete"], &key)?;
        let call = Call { attempt_ms: DELETE_ATTEMPT_MS, is_repeatable: true, ..call };
        let mut reply = self.run(&call).await;
        for _ in 1..DELETE_ATTEMPTS_MAX {
            if !reply.as_ref().is_err_and(|error| error.kind() == Some(ApiErrorKind::ChangeInProgress)) {
                break;
            }
            reply = self.run(&call).await;
        }
        Ok(reply?.json::<DrainResult>()?.updated)
    }
}
