//! Probes every known controller at an administrator's request.

use super::{CONNECT_TIMEOUT, Discovery, http_client};
use futures::future::join_all;
use holdfast_api::files_socket::Numbered;
use holdfast_api::reach::UrlProbe;
use holdfast_members::{LISTING_PATH, MemberListing};
use holdfast_tls::failure_reason;
use reqwest::{Client, StatusCode};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Timeout for all requests to one URL together.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum requests to a non-member URL, which may be a load balancer with several members behind it.
const BALANCER_REQUESTS: usize = 12;

impl Discovery {
    /// Probes all controllers whenever a request id arrives on `requests`, and passes the results to `reply`.
    pub async fn serve_probes(
        &self,
        controller: &str,
        mut requests: watch::Receiver<u64>,
        reply: impl Fn(Numbered<Vec<UrlProbe>>),
    ) -> ! {
        while requests.changed().await.is_ok() {
            let id = *requests.borrow_and_update();
            let may_list =
                self.members.clone().fetch(self.http.clone(), controller.to_owned()).await.is_some();
            // Disable connection pooling: a firewall often blocks new connections but keeps established ones.
            let http = http_client(&self.tls, CONNECT_TIMEOUT, PROBE_TIMEOUT).pool_max_idle_per_host(0);
            if let Ok(http) = http.build() {
                let probes = self.members.order().into_iter().map(|url| self.probe(&http, url, may_list));
                reply(Numbered { id, body: join_all(probes).await });
            }
        }
        std::future::pending().await
    }

    async fn probe(&self, http: &Client, url: String, may_list: bool) -> UrlProbe {
        let end = Instant::now() + PROBE_TIMEOUT;
        let advertised = self.members.list().advertised().to_vec();
        let expected = if advertised.contains(&url) { 1 } else { advertised.len() };
        let mut members = Vec::new();
        for _ in 0..BALANCER_REQUESTS {
            let responder = timeout_at(end, self.responder(http, &url, may_list)).await;
            match responder.unwrap_or_else(|_| Err(format!("no response within {PROBE_TIMEOUT:?}"))) {
                Ok(member) => members.extend(member.filter(|member| !members.contains(member))),
                Err(problem) if members.is_empty() => return UrlProbe::new(url, Err(problem)),
                Err(_) => break,
            }
            if members.len() >= expected {
                break;
            }
        }
        UrlProbe::new(url, Ok(members))
    }

    /// Returns the id of the member that responds at `url`, if it identifies itself.
    async fn responder(&self, http: &Client, url: &str, may_list: bool) -> Result<Option<u64>, String> {
        let request = self.members.prepare(http.get(format!("{url}{LISTING_PATH}")), url);
        let response = request.send().await.map_err(|error| failure_reason(&error))?;
        match response.status() {
            StatusCode::OK => {
                Ok(MemberListing::read(response).await.ok_or("it is no controller")?.answered_by)
            }
            // A 401 or 403 still counts as reachable: a `--forward-auth` service may allow only WebSockets.
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if !may_list => Ok(None),
            status => Err(format!("HTTP {status}")),
        }
    }
}
