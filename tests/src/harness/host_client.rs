//! Requests from any network namespace, among them those that form a cluster and check that it is ready.

use super::http::{Answer, Http};
use super::key_url::{KeySocket, KeyUrl};
use holdfast_api::http::{ClusterInfo, DronePage, InitCluster};
use reqwest::Method;
use serde_json::{Value, json};
use std::net::SocketAddr;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

/// Why a request has no answer.
#[derive(Debug, thiserror::Error)]
pub enum NoAnswer {
    /// There was no connection, so nothing was done.
    #[error("not sent: {0}")]
    NotSent(String),
    /// It was sent, or a part of it was, and may take effect at any later time.
    #[error("sent, without an answer: {0}")]
    Unknown(String),
}

/// An HTTP client whose connections begin in a host's namespace. Cloning it is cheap.
#[derive(Debug, Clone)]
pub struct HostClient {
    pub(crate) handle: Handle,
    pub(crate) http: Http,
}

impl HostClient {
    /// A client in the test's own namespace.
    pub fn local(http: Http) -> Self {
        Self { handle: Handle::current(), http }
    }

    /// Sends one request to a key URL through a proxy. Dropping the future closes the connection.
    pub async fn open(
        &self,
        url: &KeyUrl,
        proxy: SocketAddr,
        method: Method,
        path: &str,
    ) -> Result<Answer, String> {
        let request = url.request(&self.http, proxy, method, path);
        let sending = AbortOnDropHandle::new(self.handle.spawn(Answer::to(request)));
        sending.await.map_err(|error| error.to_string())?.map_err(|error| format!("{error:?}"))
    }

    /// As [`Self::open`], for a POST whose response is a stream of events. Returns the first.
    pub(crate) async fn open_events(
        &self,
        url: &KeyUrl,
        proxy: SocketAddr,
        path: &str,
    ) -> Result<Answer, String> {
        let request = url.request(&self.http, proxy, Method::POST, path);
        let sending = AbortOnDropHandle::new(self.handle.spawn(Answer::first_event(request)));
        sending.await.map_err(|error| error.to_string())?
    }

    /// Opens the WebSocket of a `test-backend` at a key URL through a proxy.
    pub async fn open_socket(&self, url: &KeyUrl, proxy: SocketAddr) -> Result<KeySocket, String> {
        let opening = AbortOnDropHandle::new(self.handle.spawn(url.clone().open_socket(proxy)));
        opening.await.map_err(|error| error.to_string())?
    }

    /// Sends a request; `Err` if no answer came.
    pub async fn send(&self, method: Method, url: &str, body: Option<Value>) -> Result<Answer, String> {
        self.try_send(method, url, body).await.map_err(|error| error.to_string())
    }

    /// GET at any URL.
    pub async fn get(&self, url: &str) -> Result<Answer, String> {
        self.send(Method::GET, url, None).await
    }

    /// POST of JSON to any URL.
    pub async fn post(&self, url: &str, body: Value) -> Result<Answer, String> {
        self.send(Method::POST, url, Some(body)).await
    }

    /// Asks a controller to form a cluster. It is no error if an earlier attempt has done so.
    pub async fn init(&self, controller: &str, init: &InitCluster) -> Result<(), String> {
        let answer = self.post(&format!("{controller}/ctrl/cluster/init"), json!(init)).await?;
        let is_formed = answer.status.is_success() || answer.text.contains("AlreadyInitialised");
        if is_formed { Ok(()) } else { Err(format!("{answer:?}")) }
    }

    /// Succeeds if a controller serves linearizable reads.
    pub async fn is_ready(&self, controller: &str) -> Result<(), String> {
        let answer = self.get(&format!("{controller}/ctrl/ready")).await?;
        if answer.status.is_success() { Ok(()) } else { Err(format!("{answer:?}")) }
    }

    /// Succeeds if a controller says that a drone can be scheduled to.
    pub async fn is_drone_ready(&self, controller: &str, name: &str) -> Result<(), String> {
        let page: DronePage = self.get(&format!("{controller}/ctrl/drones?limit=100")).await?.success()?;
        let is_ready = page.drones.iter().any(|drone| drone.name == name && drone.ready);
        if is_ready { Ok(()) } else { Err(format!("{page:?}")) }
    }

    /// What a controller knows of its cluster, confirmed by a majority or not.
    pub async fn local_view(&self, controller: &str) -> Result<ClusterInfo, String> {
        self.get(&format!("{controller}/ctrl/cluster?consistency=local")).await?.success()
    }

    /// As [`Self::send`], with an error that tells whether the request may have taken effect.
    pub async fn try_send(&self, method: Method, url: &str, body: Option<Value>) -> Result<Answer, NoAnswer> {
        let (http, url, body) =
            (self.http.clone(), url.to_owned(), body.map(|body| body.to_string().into_bytes()));
        let sending = self.handle.spawn(async move { http.send(method, &url, &[], body).await });
        match sending.await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) if error.is_connect() => Err(NoAnswer::NotSent(format!("{error:?}"))),
            Ok(Err(error)) => Err(NoAnswer::Unknown(format!("{error:?}"))),
            Err(error) => Err(NoAnswer::Unknown(error.to_string())),
        }
    }
}
