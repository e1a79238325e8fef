//! Templates, kept keys, and access tokens that are restricted to templates. All need format level 2.

use crate::client::Client;
use crate::error::ClientError;
use crate::transport::{Call, random_idempotency_key};
use futures::Stream;
use holdfast_api::access_tokens::{CreateAccessToken, CreatedAccessToken};
use holdfast_api::http::{DrainResult, KeyName};
use holdfast_api::names::check_name;
use holdfast_api::templates::{Extended, KeepKey, KeptKeyInfo, Restriction, RevokeKeyTokens, TemplateInfo};
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

impl Client {
    /// Stores a template, or its next version. `spawn_config` may also have a `key_domain`.
    pub async fn put_template(
        &self,
        name: &str,
        spawn_config: &impl Serialize,
    ) -> Result<TemplateInfo, ClientError> {
        self.change_once(Call { method: Method::PUT, ..self.post(path(name)?, spawn_config)? }).await
    }

    /// Gets the newest version of a template.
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

    /// Deletes a template that no kept key names, which ends its key URLs. Its backends keep running.
    pub async fn delete_template(&self, name: &str) -> Result<(), ClientError> {
        let call = Call { method: Method::DELETE, ..self.post_without_body(path(name)?) };
        self.change_once::<DrainResult>(call).await.map(drop)
    }

    /// Has the leader start a key whenever it is free. Returns whether anything changed.
    pub async fn keep_key(&self, request: &KeepKey) -> Result<bool, ClientError> {
        self.change_key("keep", request).await
    }

    /// Undoes [`Self::keep_key`], and leaves the key's backend running. Returns whether the key was kept.
    pub async fn unkeep_key(&self, name: &str, namespace: &str) -> Result<bool, ClientError> {
        self.change_key("unkeep", &KeyName { name: name.to_owned(), namespace: namespace.to_owned() }).await
    }

    /// Streams the keys that are kept or suspended, or only those that are kept with `template`.
    pub fn kept_keys(
        &self,
        template: Option<String>,
        page_rows: Option<usize>,
    ) -> impl Stream<Item = Result<KeptKeyInfo, ClientError>> + Send + use<> {
        self.listing(&["ctrl", "keys", "kept"], "keys", vec![("template", template)], page_rows)
    }

    /// Revokes the key URLs and connection tokens that were issued for a key until now.
    pub async fn revoke_key_tokens(&self, request: &RevokeKeyTokens) -> Result<(), ClientError> {
        self.change_key("revoke", request).await.map(drop)
    }

    /// As [`Self::create_access_token`], for a token that may be restricted to templates. If the controller ignores the
    /// restriction, the token is revoked, its secret is dropped, and the result is a [`ClientError::BadResponse`].
    pub async fn create_access_token_with(
        &self,
        request: &CreateAccessToken,
        restriction: &Restriction,
    ) -> Result<Extended<CreatedAccessToken, Restriction>, ClientError> {
        let body = Extended { base: request, more: restriction };
        let reply = self.run(&self.post(["ctrl", "tokens"], &body)?).await?;
        let created: Extended<CreatedAccessToken, Restriction> = reply.json()?;
        if created.more == *restriction {
            return Ok(created);
        }
        let fate = match self.revoke_access_token(&request.name).await {
            Ok(()) => "which is now revoked".to_owned(),
            Err(error) => format!("which you must revoke, since that failed here ({error})"),
        };
        let detail = format!(
            "its version does not support templates, and has created the unrestricted token {:?}, {fate}. Upgrade the controllers",
            request.name
        );
        Err(ClientError::BadResponse { url: reply.url, detail })
    }

    async fn change_key(&self, verb: &str, body: &impl Serialize) -> Result<bool, ClientError> {
        let done: DrainResult = self.change_once(self.post(["ctrl", "key", verb], body)?).await?;
        Ok(done.updated)
    }

    /// Without an `Idempotency-Key`, a retry would store a second version, or report that there was nothing to change.
    async fn change_once<T: DeserializeOwned>(&self, mut call: Call) -> Result<T, ClientError> {
        call.idempotency_key.get_or_insert_with(random_idempotency_key);
        self.run(&call).await?.json()
    }
}

/// The name is checked here because an empty one, or `..`, would select another route.
fn path(name: &str) -> Result<[&str; 3], ClientError> {
    check_name("template", name)?;
    Ok(["ctrl", "templates", name])
}
