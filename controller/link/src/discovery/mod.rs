//! Controller selection and connection setup for drones and proxies.
//!
//! Any controller that reaches the leader can serve a session; choosing the leader only saves a hop. Only
//! controllers that respond are candidates. One that failed recently is tried last, even if it leads.

mod complaints;
mod reach;
mod socket;
mod trial;

pub use holdfast_members::Members;
pub use socket::{
    Message, Purpose, Socket, SocketError, frame, percent_encoded, receive, receive_frame, send,
};
pub use trial::{Acceptance, try_as_drone};

use complaints::LoggedProblems;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_api::credentials::TLS_ONLY_HEADER;
use holdfast_api::http::LEADER_HEADER;
use holdfast_tls::ClientTls;
use parking_lot::Mutex;
use reqwest::RequestBuilder;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;
use tokio::time::Instant;
use tracing::{debug, info, warn};

/// Maximum number of controllers that a drone or a proxy can be configured with.
pub const CONTROLLERS_MAX: usize = 32;
/// Timeout for a controller's response. TCP, TLS and the request take three round trips of up to 500 ms.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Total timeout for connecting to a host name by TCP. It allows 600 ms for each of five IP addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of [`Discovery::is_ready`], for which the controller also has to contact a majority.
const READY_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the search for a controller still waits for the leader once a usable follower has responded.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(150);

/// Tracks the known controllers and their failures, and chooses which to connect to.
#[derive(Debug)]
pub struct Discovery {
    http: reqwest::Client,
    tls: ClientTls,
    members: Members,
    complaints: Mutex<LoggedProblems>,
    /// How long to wait for a better controller after a recently failed one has responded.
    fallback_timeout: Mutex<Duration>,
}

/// A controller's response when asked for the leader.
#[derive(Debug)]
enum Reply {
    /// The leader's URL, if the controller knows a leader.
    Leader(Option<String>),
    /// The controller has been restarted with TLS, and must be asked at this URL.
    UseTls(String),
}

#[derive(Debug)]
struct Answer {
    url: String,
    leader: Option<String>,
}

impl Answer {
    /// Returns whether the controller names itself as leader. A follower's view of the leader may be stale.
    fn leads(&self) -> bool {
        self.leader.as_ref() == Some(&self.url)
    }
}

/// Returns a builder for an HTTP client that uses no HTTP proxy and follows no redirect.
fn http_client(tls: &ClientTls, connect: Duration, total: Duration) -> reqwest::ClientBuilder {
    let builder = holdfast_resolver::http::client(tls, connect);
    builder.timeout(total).redirect(reqwest::redirect::Policy::none()).no_proxy()
}

impl Discovery {
    pub fn new(members: Members, tls: ClientTls) -> Result<Self, reqwest::Error> {
        let http = http_client(&tls, CONNECT_TIMEOUT, ANSWER_TIMEOUT).build()?;
        Ok(Self {
            http,
            tls,
            members,
            complaints: Mutex::default(),
            fallback_timeout: Mutex::new(2 * ANSWER_TIMEOUT),
        })
    }

    fn get(&self, controller: &str, path: &str) -> RequestBuilder {
        self.members.prepare(self.http.get(format!("{controller}{path}")), controller)
    }

    /// Records a controller's failure. Others are preferred for a while, and for longer if it fails again.
    pub fn avoid(&self, url: &str) {
        self.members.list().failed(url, self.members.now_ms());
    }

    /// Logs why a session could not be opened, at debug level if the same refusal was already logged.
    pub fn log_failure(&self, url: &str, failure: &impl Display) {
        if self.complaints.lock().covers(url, &failure.to_string()) {
            debug!(controller = url, "{failure}");
        } else {
            info!(controller = url, "{failure}");
        }
    }

    /// Sets how long to wait for a healthy controller once a recently failed one has responded. A drone with
    /// short leases lowers this, so that they do not expire during the wait.
    pub fn set_fallback_timeout(&self, timeout: Duration) {
        *self.fallback_timeout.lock() = timeout;
    }

    fn is_avoided(&self, url: &str) -> bool {
        self.members.list().avoided_since(url, self.members.now_ms()).is_some()
    }

    /// Returns the URLs of the controllers that respond, best first.
    pub async fn candidates(&self) -> Vec<String> {
        let answers = self.survey(None, |_| true).await;
        answers.into_iter().map(|answer| answer.url).collect()
    }

    /// Returns the best controller other than `url` that responds and knows a leader.
    pub async fn alternative_to(&self, url: &str) -> Option<String> {
        let answers = self.survey(Some(url), |answer| answer.leader.is_some()).await;
        answers.into_iter().next().map(|answer| answer.url)
    }

    /// Queries all known controllers but `except`, and the leaders that they name. Returns the `wanted`
    /// answers: first the leader, then followers, leaderless controllers, and failed ones by time of failure.
    async fn survey(&self, except: Option<&str>, wanted: fn(&Answer) -> bool) -> Vec<Answer> {
        let mut asked: BTreeSet<String> = except.map(str::to_owned).into_iter().collect();
        let mut ask_once = |url: String| {
            let is_new = asked.insert(url.clone());
            is_new.then_some(async move { self.reply_of(&url).await.map(|reply| (url, reply)) })
        };
        let known = self.members.order().into_iter();
        let mut pending: FuturesUnordered<_> = known.filter_map(&mut ask_once).collect();
        let mut answers = Vec::new();
        // Allow time for two requests in a row, since a response may name a leader that must be asked too.
        let mut end = Instant::now() + 2 * ANSWER_TIMEOUT;
        while let Ok(Some(reply)) = tokio::time::timeout_at(end, pending.next()).await {
            let answer = match reply {
                Some((url, Reply::Leader(leader))) => Some(Answer { url, leader }),
                Some((_, Reply::UseTls(secure))) => {
                    pending.extend(ask_once(secure));
                    None
                }
                None => None,
            };
            let Some(answer) = answer.filter(wanted) else { continue };
            pending.extend(answer.leader.clone().and_then(&mut ask_once));
            // A response from a recently failed controller does not end the wait for a slower, healthy one.
            let is_usable = !self.is_avoided(&answer.url);
            let leads = answer.leads();
            answers.push(answer);
            if is_usable && leads {
                break;
            }
            end = end.min(
                Instant::now() + if is_usable { STRAGGLER_TIMEOUT } else { *self.fallback_timeout.lock() },
            );
        }
        let now_ms = self.members.now_ms();
        let list = self.members.list();
        answers.sort_by_key(|answer| {
            (list.avoided_since(&answer.url, now_ms), !answer.leads(), answer.leader.is_none())
        });
        answers
    }

    /// Asks `url` for the leader. Returns `None` if it does not respond, or knows no leader.
    async fn leader_named_by(&self, url: &str) -> Option<String> {
        match self.reply_of(url).await? {
            Reply::Leader(leader) => leader,
            Reply::UseTls(_) => None,
        }
    }

    async fn reply_of(&self, url: &str) -> Option<Reply> {
        match self.get(url, "/pub/health").send().await {
            Ok(answer) if answer.headers().contains_key(TLS_ONLY_HEADER) => {
                if self.complaints.lock().is_due(url, TLS_ONLY_HEADER, Instant::now()) {
                    warn!(controller = url, "the controller accepts only TLS: change its URL to https://");
                }
                self.members.list().upgrade(url).map(Reply::UseTls)
            }
            Ok(answer) => {
                self.members.observe(&self.http, url, &answer);
                let named = answer.headers().get(LEADER_HEADER).and_then(|value| value.to_str().ok());
                Some(Reply::Leader(self.members.list().follow_leader(url, named)))
            }
            Err(e) => {
                match holdfast_tls::explain(&e) {
                    // Warn about TLS errors, which last until a certificate or flag is changed.
                    Some(why) if self.complaints.lock().is_due(url, &why, Instant::now()) => {
                        warn!(controller = url, "no TLS connection to the controller: {why}");
                    }
                    why => {
                        debug!(controller = url, "does not answer: {}", why.unwrap_or_else(|| e.to_string()))
                    }
                }
                None
            }
        }
    }

    /// Returns the leader's URL if it differs from `url`, responds, and confirms that it leads.
    pub async fn better_than(&self, url: &str) -> Option<String> {
        let named = self.leader_named_by(url).await?;
        if named == url || self.is_avoided(&named) {
            return None;
        }
        // Confirm with the named leader, since a follower's view may be stale.
        (self.leader_named_by(&named).await? == named).then_some(named)
    }

    /// Returns whether the controller can serve requests, which requires it to reach a majority.
    pub async fn is_ready(&self, url: &str) -> bool {
        let answer = self.get(url, "/ctrl/ready").timeout(READY_TIMEOUT).send().await;
        let Ok(answer) = answer else { return false };
        self.members.observe(&self.http, url, &answer);
        answer.status().is_success()
    }
}
