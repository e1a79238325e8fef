//! The methods of [`Client`] that take or return a frozen type. Each wraps the current method.

use super::cluster::{ClusterInfo, ClusterView, InitCluster, InitOptions};
use super::connect::{ConnectOptions, ConnectRequest, ConnectResponse, Connected};
use super::drones::{DroneInfo, DronePage};
use super::listings::{BackendFilter, BackendInfo, BackendPage, Extended, KeptKeyInfo, KeyInfo, KeyPage};
use super::tokens::{AccessTokenInfo, CreateAccessToken, CreatedAccessToken, Restriction, RevokeKeyTokens};
use super::{connect_0_4, convert};
use crate::client::{Client, not_json};
use crate::error::ClientError;
use crate::listing::{DroneFilter, KeyFilter};
use futures::{Stream, StreamExt};
use holdfast_api::http::InitResult;
use holdfast_api::templates::StartedFrom;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A response in its frozen type.
fn frozen<Today: Serialize, Frozen: DeserializeOwned>(
    response: Result<Today, ClientError>,
) -> Result<Frozen, ClientError> {
    convert(&response?).map_err(|error| ClientError::BadResponse {
        url: "the controller".to_owned(),
        detail: error.to_string(),
    })
}

/// The method of version 0.4 whose types are frozen.
impl Client {
    /// The earlier form of [`Self::connect_key`].
    pub async fn connect_to(
        &self,
        request: &connect_0_4::ConnectRequest,
    ) -> Result<connect_0_4::ConnectResponse, ClientError> {
        frozen(self.connect_key(&convert(request).map_err(not_json)?).await)
    }
}

/// The methods of version 0.3, with the types of [`crate::api`]. They keep working, but gain no fields.
impl Client {
    /// The earlier form of [`Self::list_drones_page`].
    pub async fn drones_page(
        &self,
        filter: &DroneFilter,
        cursor: Option<String>,
    ) -> Result<DronePage, ClientError> {
        frozen(self.list_drones_page(filter, cursor).await)
    }

    /// The earlier form of [`Self::list_drones`].
    pub fn drones(
        &self,
        filter: DroneFilter,
    ) -> impl Stream<Item = Result<DroneInfo, ClientError>> + Send + use<> {
        self.list_drones(filter).map(frozen)
    }

    /// The earlier form of [`Self::connect_key`].
    pub async fn connect(&self, request: &ConnectRequest) -> Result<ConnectResponse, ClientError> {
        frozen(self.connect_key(&convert(request).map_err(not_json)?).await)
    }

    /// The earlier form of [`Self::connect_key`].
    pub async fn connect_with(
        &self,
        request: &ConnectRequest,
        options: &ConnectOptions,
    ) -> Result<Connected, ClientError> {
        frozen(self.connect_key(&options.added_to(request).map_err(not_json)?).await)
    }

    /// The earlier form of [`Self::get_key`].
    pub async fn key(&self, name: &str, namespace: &str) -> Result<KeyInfo, ClientError> {
        frozen(self.get_key(name, namespace).await)
    }

    /// The earlier form of [`Self::get_key`].
    pub async fn key_with_template(
        &self,
        name: &str,
        namespace: &str,
    ) -> Result<Extended<KeyInfo, StartedFrom>, ClientError> {
        frozen(self.get_key(name, namespace).await)
    }

    /// The earlier form of [`Self::list_keys`].
    pub fn keys(&self, filter: KeyFilter) -> impl Stream<Item = Result<KeyInfo, ClientError>> + Send + use<> {
        self.list_keys(filter).map(frozen)
    }

    /// The earlier form of [`Self::list_keys`].
    pub fn keys_with_templates(
        &self,
        filter: KeyFilter,
    ) -> impl Stream<Item = Result<Extended<KeyInfo, StartedFrom>, ClientError>> + Send + use<> {
        self.list_keys(filter).map(frozen)
    }

    /// The earlier form of [`Self::list_keys_page`].
    pub async fn keys_page(
        &self,
        filter: &KeyFilter,
        cursor: Option<String>,
    ) -> Result<KeyPage, ClientError> {
        frozen(self.list_keys_page(filter, cursor).await)
    }

    /// The earlier form of [`Self::list_kept_keys`].
    pub fn kept_keys(
        &self,
        template: Option<String>,
        page_rows: Option<usize>,
    ) -> impl Stream<Item = Result<KeptKeyInfo, ClientError>> + Send + use<> {
        self.list_kept_keys(template, page_rows).map(frozen)
    }

    /// The earlier form of [`Self::get_backend`].
    pub async fn backend(&self, id: &str) -> Result<Option<BackendInfo>, ClientError> {
        frozen(self.get_backend(id).await)
    }

    /// The earlier form of [`Self::get_backend`].
    pub async fn backend_with_template(
        &self,
        id: &str,
    ) -> Result<Option<Extended<BackendInfo, StartedFrom>>, ClientError> {
        frozen(self.get_backend(id).await)
    }

    /// The earlier form of [`Self::list_backends`].
    pub fn backends(
        &self,
        filter: BackendFilter,
    ) -> impl Stream<Item = Result<BackendInfo, ClientError>> + Send + use<> {
        self.list_backends(filter).map(frozen)
    }

    /// The earlier form of [`Self::list_backends`].
    pub fn backends_with_templates(
        &self,
        filter: BackendFilter,
    ) -> impl Stream<Item = Result<Extended<BackendInfo, StartedFrom>, ClientError>> + Send + use<> {
        self.list_backends(filter).map(frozen)
    }

    /// The earlier form of [`Self::list_backends_page`].
    pub async fn backends_page(
        &self,
        filter: &BackendFilter,
        cursor: Option<String>,
    ) -> Result<BackendPage, ClientError> {
        frozen(self.list_backends_page(&filter.clone().into(), cursor).await)
    }

    /// The earlier form of [`Self::get_cluster`].
    pub async fn cluster_info(&self) -> Result<ClusterInfo, ClientError> {
        frozen(self.get_cluster().await)
    }

    /// The earlier form of [`Self::get_cluster_at`].
    pub async fn cluster_info_at(&self, url: &str) -> Result<ClusterInfo, ClientError> {
        frozen(self.get_cluster_at(url).await)
    }

    /// The earlier form of [`Self::get_cluster`].
    pub async fn cluster_view(&self) -> Result<ClusterView, ClientError> {
        frozen(self.get_cluster().await)
    }

    /// The earlier form of [`Self::get_cluster_at`].
    pub async fn cluster_view_at(&self, url: &str) -> Result<ClusterView, ClientError> {
        frozen(self.get_cluster_at(url).await)
    }

    /// The earlier form of [`Self::init_cluster_at`].
    pub async fn init_at(&self, url: &str, init: &InitCluster) -> Result<InitResult, ClientError> {
        self.init_cluster_at(url, &convert(init).map_err(not_json)?).await
    }

    /// The earlier form of [`Self::init_cluster_at`].
    pub async fn init_with_at(&self, url: &str, init: &InitOptions) -> Result<InitResult, ClientError> {
        self.init_cluster_at(url, &convert(init).map_err(not_json)?).await
    }

    /// The earlier form of [`Self::issue_access_token`].
    pub async fn create_access_token(
        &self,
        request: &CreateAccessToken,
    ) -> Result<CreatedAccessToken, ClientError> {
        frozen(self.issue_access_token(&convert(request).map_err(not_json)?).await)
    }

    /// The earlier form of [`Self::issue_access_token`].
    pub async fn create_access_token_with(
        &self,
        request: &CreateAccessToken,
        restriction: &Restriction,
    ) -> Result<Extended<CreatedAccessToken, Restriction>, ClientError> {
        let whole = Extended { base: request, more: restriction };
        frozen(self.issue_access_token(&convert(&whole).map_err(not_json)?).await)
    }

    /// The earlier form of [`Self::list_access_tokens`].
    pub fn access_tokens(
        &self,
        page_rows: Option<usize>,
    ) -> impl Stream<Item = Result<AccessTokenInfo, ClientError>> + Send + use<> {
        self.list_access_tokens(page_rows).map(frozen)
    }

    /// The earlier form of [`Self::list_access_tokens`].
    pub fn access_tokens_with_templates(
        &self,
        page_rows: Option<usize>,
    ) -> impl Stream<Item = Result<Extended<AccessTokenInfo, Restriction>, ClientError>> + Send + use<> {
        self.list_access_tokens(page_rows).map(frozen)
    }

    /// The earlier form of [`Self::revoke_tokens_of_key`].
    pub async fn revoke_key_tokens(&self, request: &RevokeKeyTokens) -> Result<(), ClientError> {
        self.revoke_tokens_of_key(&convert(request).map_err(not_json)?).await
    }

    /// Whether the controller at `url` is alive. One attempt; an error if it can't be reached.
    #[deprecated = "use `ready_at`"]
    pub async fn health_at(&self, url: &str) -> Result<bool, ClientError> {
        self.succeeds_at(["pub", "health"], url).await
    }
}
