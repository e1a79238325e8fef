//! Client methods for templates and their versions, automatic restarts of keys, key URLs and alarms.

use crate::client::Client;
use crate::error::ClientError;
use crate::transport::{Call, random_idempotency_key};
use futures::Stream;
use holdfast_api::alarms::{AlarmInfo, WakeKey};
use holdfast_api::http::{DrainResult, KeyName};
use holdfast_api::names::check_name;
use holdfast_api::template_versions::{
    CheckedTemplate, RollbackRequest, StoredTemplate, TemplateHistory, TrialInfo, TrialRequest, UnpinRequest,
};
use holdfast_api::templates::{
    KeepKey, KeptKeyInfo, KeyUrlInfo, KeyUrlRequest, RevokeKeyTokens, TemplateInfo,
};
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

impl Client {
    /// Like [`Self::store_template`], but discards the warnings.
    pub async fn put_template(
        &self,
        name: &str,
        spawn_config: &impl Serialize,
    ) -> Result<TemplateInfo, ClientError> {
        Ok(self.store_template(name, spawn_config).await?.template)
    }

    /// Stores a template, or its next version. `spawn_config` may also have `key_domain`, `allowed_origins` and `namespaces`.
    pub async fn store_template(
        &self,
        name: &str,
        spawn_config: &impl Serialize,
    ) -> Result<StoredTemplate, ClientError> {
        self.change_once(Call { method: Method::PUT, ..self.post(path(name)?, spawn_config)? }).await
    }

    /// Checks a template without storing it.
    pub async fn check_template(
        &self,
        name: &str,
        spawn_config: &impl Serialize,
    ) -> Result<CheckedTemplate, ClientError> {
        self.run(&Call { changes_state: false, ..self.post(below(name, "check")?, spawn_config)? })
            .await?
            .json()
    }

    /// Gets the last ten versions of a template, and the trial of a new version if one is in progress.
    pub async fn template_versions(&self, name: &str) -> Result<TemplateHistory, ClientError> {
        self.run(&self.get(below(name, "versions")?)).await?.json()
    }

    /// Tries a new template version on one backend at a time, until it becomes the current version or fails.
    pub async fn start_trial(&self, name: &str, request: &TrialRequest) -> Result<TrialInfo, ClientError> {
        self.change_once(self.post(below(name, "trial")?, request)?).await
    }

    /// Stops testing a new template version; a backend that runs it stays. Returns false if none was on test.
    pub async fn withdraw_trial(&self, name: &str) -> Result<bool, ClientError> {
        let call = self.delete(below(name, "trial")?);
        Ok(self.change_once::<DrainResult>(call).await?.updated)
    }

    /// Stores an earlier version again, as a new one. Running backends keep their version.
    pub async fn roll_back_template(
        &self,
        name: &str,
        request: &RollbackRequest,
    ) -> Result<TemplateInfo, ClientError> {
        self.change_once(self.post(below(name, "rollback")?, request)?).await
    }

    /// Lets a key that stays on (is pinned to) another version of the template try the current version at its
    /// next start. Returns whether the key was pinned.
    pub async fn unpin_key(&self, name: &str, request: &UnpinRequest) -> Result<bool, ClientError> {
        Ok(self.change_once::<DrainResult>(self.post(below(name, "unpin")?, request)?).await?.updated)
    }

    /// Gets the current version of a template.
    pub async fn template(&self, name: &str) -> Result<TemplateInfo, ClientError> {
        self.run(&self.get(path(name)?)).await?.json()
    }

    /// Streams all templates, in the order of their names.
    pub fn templates(
        &self,
        page_rows: Option<usize>,
    ) -> impl Stream<Item = Result<TemplateInfo, ClientError>> + Send + use<> {
        self.listing(&["ctrl", "templates"], "templates", Vec::new(), page_rows)
    }

    /// Deletes a template, its key URLs and alarms, unless [`Self::keep_key`] uses it. Backends keep running.
    pub async fn delete_template(&self, name: &str) -> Result<(), ClientError> {
        let call = self.delete(path(name)?);
        self.change_once::<DrainResult>(call).await.map(drop)
    }

    /// Makes the leader start a key whenever it is free. Returns whether anything changed.
    pub async fn keep_key(&self, request: &KeepKey) -> Result<bool, ClientError> {
        self.change_key("keep", request).await
    }

    /// Undoes [`Self::keep_key`]; a running backend stays. Returns whether automatic restarts were on.
    pub async fn unkeep_key(&self, name: &str, namespace: &str) -> Result<bool, ClientError> {
        self.change_key("unkeep", &KeyName { name: name.to_owned(), namespace: namespace.to_owned() }).await
    }

    /// Sets or moves a key's alarm. Once the alarm is due, the leader starts the key whenever it is free,
    /// until its backend moves or deletes the alarm, or exits with 0.
    pub async fn wake_key(&self, request: &WakeKey) -> Result<AlarmInfo, ClientError> {
        self.change_once(self.post(["ctrl", "key", "wake"], request)?).await
    }

    /// Deletes a key's alarm, and leaves the key's backend running. Returns whether it had one.
    pub async fn cancel_alarm(&self, name: &str, namespace: &str) -> Result<bool, ClientError> {
        let key = KeyName { name: name.to_owned(), namespace: namespace.to_owned() };
        self.change_key("cancel-alarm", &key).await
    }

    /// Streams the keys that the leader starts whenever they are free, and those whose starts an operator has
    /// suspended with `prevent-renewal`. `template` limits the listing to one template.
    pub fn list_kept_keys(
        &self,
        template: Option<String>,
        page_rows: Option<usize>,
    ) -> impl Stream<Item = Result<KeptKeyInfo, ClientError>> + Send + use<> {
        self.listing(&["ctrl", "keys", "kept"], "keys", vec![("template", template)], page_rows)
    }

    /// Gets a key URL without starting the key.
    pub async fn key_url(&self, request: &KeyUrlRequest) -> Result<KeyUrlInfo, ClientError> {
        self.run(&Call { changes_state: false, ..self.post(["ctrl", "key", "url"], request)? }).await?.json()
    }

    /// Revokes the key URLs and connection tokens that were issued for a key until now, and closes their connections. With
    /// the role `connect`, it revokes only those that this access token has issued.
    pub async fn revoke_tokens_of_key(&self, request: &RevokeKeyTokens) -> Result<(), ClientError> {
        self.change_key("revoke", request).await.map(drop)
    }

    pub(crate) async fn change_key(&self, verb: &str, body: &impl Serialize) -> Result<bool, ClientError> {
        let done: DrainResult = self.change_once(self.post(["ctrl", "key", verb], body)?).await?;
        Ok(done.updated)
    }

    /// Sends `call` with an `Idempotency-Key`, so that a retry returns the first attempt's result.
    pub(crate) async fn change_once<T: DeserializeOwned>(&self, mut call: Call) -> Result<T, ClientError> {
        call.idempotency_key.get_or_insert_with(random_idempotency_key);
        self.run(&call).await?.json()
    }
}

/// Returns a template's path. Validates `name`, since an empty name or `..` would select another route.
fn path(name: &str) -> Result<[&str; 3], ClientError> {
    check_name("template", name)?;
    Ok(["ctrl", "templates", name])
}

fn below<'a>(name: &'a str, part: &'a str) -> Result<[&'a str; 4], ClientError> {
    let [ctrl, templates, name] = path(name)?;
    Ok([ctrl, templates, name, part])
}
