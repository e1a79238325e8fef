//! The controllers that a program knows. [`MemberList`] holds the logic, and [`Members`] does the IO.

mod cluster;
mod list;

pub use cluster::ClusterRef;
pub use list::{HEALTHY_MS, MemberList, URLS_MAX};

use holdfast_api::ControllerUrl;
use holdfast_api::credentials::TLS_ONLY_HEADER;
use holdfast_api::http::{CLUSTER_HEADER, LEADER_HEADER, MEMBERS_HEADER};
use holdfast_resolver::http::prefetch_dns;
use parking_lot::{Mutex, MutexGuard};
use reqwest::{Client, RequestBuilder, Response, StatusCode};
use serde::Deserialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Where a controller lists the members, with or without a leader.
pub const LISTING_PATH: &str = "/ctrl/cluster?consistency=local";
const LISTING_BYTES_MAX: usize = 1 << 20;
/// Request timeout. A new TLS connection and a request take three round trips of up to 500 ms.
const TIMEOUT: Duration = Duration::from_millis(2_500);

/// A shared handle to the [`MemberList`] that all of a program's controller connections use.
#[derive(Debug, Clone)]
pub struct Members {
    list: Arc<Mutex<MemberList>>,
    epoch: Instant,
    /// When to next refresh the controllers' DNS names, in seconds since `epoch`.
    look_ahead_due_s: Arc<AtomicU64>,
}

/// The fields that this crate needs from the response at [`LISTING_PATH`].
#[derive(Debug, Deserialize)]
pub struct MemberListing {
    pub answered_by: Option<u64>,
    members: Vec<ListedMember>,
}

#[derive(Debug, Deserialize)]
struct ListedMember {
    url: Option<String>,
}

impl MemberListing {
    /// Parses the response. Returns `None` if the body is incomplete, too long, or not a listing.
    pub async fn read(mut response: Response) -> Option<Self> {
        let mut body = Vec::new();
        while body.len() <= LISTING_BYTES_MAX {
            let Some(chunk) = response.chunk().await.ok()? else { return serde_json::from_slice(&body).ok() };
            body.extend_from_slice(&chunk);
        }
        None
    }
}

impl Members {
    pub fn new(given: &[ControllerUrl]) -> Self {
        let list = Arc::new(Mutex::new(MemberList::new(given)));
        Self { list, epoch: Instant::now(), look_ahead_due_s: Arc::default() }
    }

    pub fn list(&self) -> MutexGuard<'_, MemberList> {
        self.list.lock()
    }

    /// Returns the current time on the clock that [`MemberList`]'s methods expect.
    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub fn order(&self) -> Vec<String> {
        self.list().order(self.now_ms())
    }

    /// Adds the access token for `url` to `request`. Also refreshes the DNS cache for all controllers.
    pub fn prepare(&self, request: RequestBuilder, url: &str) -> RequestBuilder {
        let now_s = self.epoch.elapsed().as_secs();
        if self.look_ahead_due_s.fetch_max(now_s + 1, Ordering::Relaxed) <= now_s {
            self.order().iter().for_each(|url| prefetch_dns(url));
        }
        match self.list().token(url) {
            // `bearer_auth` marks the header as sensitive, so debug output omits it.
            Some(token) => request.bearer_auth(token.secret()),
            None => request,
        }
    }

    /// Returns whether `response` comes from another cluster, in which case it must be ignored.
    pub fn is_foreign(&self, response: &Response) -> bool {
        let named = response.headers().get(CLUSTER_HEADER);
        named.zip(self.list().cluster().id()).is_some_and(|(named, own)| named != own)
    }

    /// Updates the list from the headers of a response from `url`, and fetches the members in the background
    /// if they changed. Returns the URL to use instead if the controller accepts only TLS.
    pub fn observe(&self, http: &Client, url: &str, response: &Response) -> Option<String> {
        if self.is_foreign(response) {
            return None;
        }
        let mut list = self.list();
        if response.headers().contains_key(LEADER_HEADER) {
            list.found_healthy(url, self.now_ms());
        }
        if version_in(response).is_some_and(|version| list.wants_members(version, self.now_ms())) {
            tokio::spawn(self.clone().fetch(http.clone(), url.to_owned()));
        }
        if response.headers().contains_key(TLS_ONLY_HEADER) { list.upgrade(url) } else { None }
    }

    /// Polls `url` in the background for membership changes, unless a recent response would have shown them.
    pub fn keep_fresh(&self, http: &Client, url: &str) {
        if self.list().is_poll_due(self.now_ms()) {
            tokio::spawn(self.clone().poll(http.clone(), url.to_owned()));
        }
    }

    async fn poll(self, http: Client, url: String) -> Option<()> {
        let request = self.prepare(http.get(format!("{url}/pub/health")), &url);
        let mut response = request.timeout(TIMEOUT).send().await.ok()?;
        self.observe(&http, &url, &response);
        // Drain the body, so that the connection returns to the pool.
        while response.chunk().await.ok()?.is_some() {}
        Some(())
    }

    /// Fetches the member list from `url`. If that fails, a later response triggers a retry.
    pub async fn fetch(self, http: Client, url: String) -> Option<()> {
        let request = self.prepare(http.get(format!("{url}{LISTING_PATH}")), &url);
        let response = request.timeout(TIMEOUT).send().await.ok().filter(|it| !self.is_foreign(it))?;
        if matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            self.list().members_refused(self.now_ms());
        }
        // Label the list with this response's own membership version, since the responder may be lagging.
        let version = version_in(&response).unwrap_or(0);
        let listed = MemberListing::read(response).await?.members;
        let urls: Vec<String> = listed.iter().filter_map(|member| member.url.clone()).collect();
        self.list().set_members(&url, version, &urls, urls.len() == listed.len());
        self.order().iter().for_each(|url| prefetch_dns(url));
        Some(())
    }
}

fn version_in(response: &Response) -> Option<u64> {
    response.headers().get(MEMBERS_HEADER)?.to_str().ok()?.parse().ok()
}
