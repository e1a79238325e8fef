//! Which controller to connect to, and the socket to it, for programs that keep one: drones and proxies.
//!
//! Any controller that reaches the leader can serve a session; the leader only saves a hop. So a controller is a candidate
//! only if it answers this program itself, and one that has failed comes last, even if the others name it as their leader.

mod avoided;
mod complaints;
mod socket;
mod trial;

pub use socket::{
    Message, Purpose, Socket, SocketError, frame, percent_encoded, receive, receive_frame, send,
};
pub use trial::{Acceptance, try_as_drone};

use avoided::Avoided;
use complaints::Complaints;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_api::ControllerUrl;
use holdfast_api::address::advertised_url;
use holdfast_api::credentials::{Credentials, TLS_ONLY_HEADER};
use holdfast_api::http::{ClusterInfo, LEADER_HEADER, MEMBERS_HEADER};
use holdfast_resolver::http::look_ahead;
use holdfast_tls::ClientTls;
use parking_lot::Mutex;
use reqwest::{RequestBuilder, StatusCode};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::{debug, info, warn};

/// Most controllers that are remembered.
pub const CONTROLLERS_MAX: usize = 32;
/// Longest wait for a controller's response. A new TLS connection and a request take three round trips of up to 500 ms.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Time for TCP connects to all addresses of a name together: 600 ms for each of five.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest wait for the response to [`Discovery::is_ready`], for which the controller also has to ask a majority.
const READY_TIMEOUT: Duration = Duration::from_secs(4);
/// Longest wait for the leader once another usable controller has answered.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(150);

/// What is known of the controllers.
#[derive(Debug)]
pub struct Discovery {
    http: reqwest::Client,
    tls: ClientTls,
    /// As given at start.
    configured: Vec<String>,
    /// The latest that was named as leader.
    leader: Option<String>,
    avoided: Mutex<Avoided>,
    complaints: Mutex<Complaints>,
    /// Longest wait for a better controller once an avoided one has answered.
    patience: Mutex<Duration>,
    learned: Arc<Mutex<Learned>>,
}

/// What controllers have told.
#[derive(Debug)]
struct Learned {
    /// The members: when those of the configuration are gone, this is how others are found.
    members: Vec<String>,
    /// The number of that membership.
    version: u64,
    /// Which of the URLs that controllers name are used, and with which access token.
    credentials: Credentials,
}

/// A controller's response to the question who leads.
#[derive(Debug)]
enum Reply {
    /// The leader's URL, if it knows one.
    Leader(Option<String>),
    /// It has been restarted with TLS, and must be asked at this URL.
    UseTls(String),
}

/// A controller that has answered.
#[derive(Debug)]
struct Answer {
    url: String,
    /// The leader that it names.
    leader: Option<String>,
}

impl Answer {
    /// Only a controller's own claim counts: a follower may not have noticed that its leader is gone.
    fn leads(&self) -> bool {
        self.leader.as_ref() == Some(&self.url)
    }
}

/// A client that talks to controllers directly: it uses no HTTP proxy and follows no redirect.
fn http_client(tls: &ClientTls, connect: Duration, total: Duration) -> reqwest::Result<reqwest::Client> {
    let builder = holdfast_resolver::http::client(connect).use_preconfigured_tls(tls.config());
    builder.timeout(total).redirect(reqwest::redirect::Policy::none()).no_proxy().build()
}

impl Discovery {
    /// Knows these controllers.
    pub fn new(mut given: Vec<ControllerUrl>, tls: ClientTls) -> Result<Self, reqwest::Error> {
        given.truncate(CONTROLLERS_MAX);
        let http = http_client(&tls, CONNECT_TIMEOUT, ANSWER_TIMEOUT)?;
        let learned = Learned { members: Vec::new(), version: 0, credentials: Credentials::new(&given) };
        Ok(Self {
            http,
            tls,
            configured: given.iter().map(|url| url.as_str().to_owned()).collect(),
            leader: None,
            avoided: Mutex::default(),
            complaints: Mutex::default(),
            patience: Mutex::new(2 * ANSWER_TIMEOUT),
            learned: Arc::new(Mutex::new(learned)),
        })
    }

    /// A function that gives the controllers that are known when it is called, with their tokens.
    pub fn known_controllers(&self) -> impl Fn() -> Vec<ControllerUrl> + Send + Sync + use<> {
        let configured = self.configured.clone();
        let learned = Arc::clone(&self.learned);
        move || {
            let learned = learned.lock();
            let others = learned.members.iter().filter(|url| !configured.contains(url));
            let with_token = |url: &String| {
                Some(ControllerUrl::parse("controller", url).ok()?.or_token(learned.credentials.token(url)))
            };
            configured.iter().chain(others).filter_map(with_token).collect()
        }
    }

    fn get(&self, controller: &str, path: &str) -> RequestBuilder {
        // Drones and proxies ask their controller every few seconds, which keeps the addresses of the others fresh.
        self.leader.iter().chain(&self.everyone()).for_each(|url| look_ahead(url));
        let request = self.http.get(format!("{controller}{path}"));
        match self.learned.lock().credentials.token(controller) {
            // The header counts as sensitive: it is left out where requests are printed.
            Some(token) => request.bearer_auth(token.secret()),
            None => request,
        }
    }

    /// Records that a controller has failed. Others are preferred for a while, and for longer if it fails again.
    pub fn avoid(&self, url: &str) {
        self.avoided.lock().failed(url, Instant::now());
    }

    /// Logs why no session with a controller began. A refusal that has its own error line is not repeated.
    pub fn log_failure(&self, url: &str, failure: &impl Display) {
        if self.complaints.lock().covers(url, &failure.to_string()) {
            debug!(controller = url, "{failure}");
        } else {
            info!(controller = url, "{failure}");
        }
    }

    /// Limits the wait for a better controller once an avoided one has answered: a short lease would end meanwhile.
    pub fn set_patience(&self, patience: Duration) {
        *self.patience.lock() = patience;
    }

    fn is_avoided(&self, url: &str) -> bool {
        self.avoided.lock().since(url, Instant::now()).is_some()
    }

    /// The controllers that answer, best first. Empty if none answers.
    pub async fn candidates(&mut self) -> Vec<String> {
        let answers = self.survey(None, |_| true).await;
        if let Some(leader) = answers.iter().find_map(|answer| answer.leader.clone()) {
            self.leader = Some(leader);
        }
        answers.into_iter().map(|answer| answer.url).collect()
    }

    /// The best controller other than this one that answers and knows a leader.
    pub async fn alternative_to(&self, url: &str) -> Option<String> {
        let answers = self.survey(Some(url), |answer| answer.leader.is_some()).await;
        answers.into_iter().next().map(|answer| answer.url)
    }

    /// Asks all known controllers but `except`, and the leaders that they name. Returns the `wanted` answers: the leader
    /// first, then its followers, then controllers without a leader, then those that are avoided, by the time of their failure.
    async fn survey(&self, except: Option<&str>, wanted: fn(&Answer) -> bool) -> Vec<Answer> {
        let mut asked: BTreeSet<String> = except.map(str::to_owned).into_iter().collect();
        let mut ask_once = |url: String| {
            let is_new = asked.insert(url.clone());
            is_new.then_some(async move { self.reply_of(&url).await.map(|reply| (url, reply)) })
        };
        let known = self.leader.iter().cloned().chain(self.everyone());
        let mut pending: FuturesUnordered<_> = known.filter_map(&mut ask_once).collect();
        let mut answers = Vec::new();
        // A response may be followed by a request for the members.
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
            // An avoided controller must not end the wait at once: a broken one nearby would hide a working one far away.
            let is_usable = !self.is_avoided(&answer.url);
            let leads = answer.leads();
            answers.push(answer);
            if is_usable && leads {
                break;
            }
            end = end.min(Instant::now() + if is_usable { STRAGGLER_TIMEOUT } else { *self.patience.lock() });
        }
        let now = Instant::now();
        answers.sort_by_key(|answer| {
            (self.avoided.lock().since(&answer.url, now), !answer.leads(), answer.leader.is_none())
        });
        answers
    }

    /// Asks a controller who leads; none if it does not answer, `Some(None)` if it does not know.
    pub async fn ask(&self, url: &str) -> Option<Option<String>> {
        match self.reply_of(url).await? {
            Reply::Leader(leader) => Some(leader),
            Reply::UseTls(_) => None,
        }
    }

    async fn reply_of(&self, url: &str) -> Option<Reply> {
        match self.get(url, "/pub/health").send().await {
            Ok(answer) if answer.headers().contains_key(TLS_ONLY_HEADER) => {
                if self.complaints.lock().is_due(url, TLS_ONLY_HEADER, Instant::now()) {
                    warn!(controller = url, "the controller accepts only TLS: change its URL to https://");
                }
                self.learned.lock().credentials.upgrade(url).map(Reply::UseTls)
            }
            Ok(answer) => {
                let text = |name| answer.headers().get(name).and_then(|value| value.to_str().ok());
                if let Some(version) = text(MEMBERS_HEADER).and_then(|text| text.parse().ok()) {
                    self.learn_members(url, version).await;
                }
                let named = text(LEADER_HEADER);
                let named = named.and_then(|named| advertised_url("leader", named).ok());
                Some(Reply::Leader(named.filter(|named| self.learned.lock().credentials.follow(url, named))))
            }
            Err(e) => {
                match holdfast_tls::explain(&e) {
                    // Unlike an outage, this does not pass until someone changes a certificate or a flag.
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

    /// All controllers that are known.
    fn everyone(&self) -> Vec<String> {
        let learned = self.learned.lock();
        let others = learned.members.iter().filter(|url| !self.configured.contains(url));
        self.configured.iter().chain(others).cloned().collect()
    }

    /// Asks for the members if that number is news.
    async fn learn_members(&self, url: &str, version: u64) {
        if version <= self.learned.lock().version {
            return;
        }
        let Ok(answer) = self.get(url, "/ctrl/cluster?consistency=local").send().await else { return };
        if matches!(answer.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            // The access token of a drone or a proxy may not allow this question, which is not asked again then.
            self.learned.lock().version = version;
            return;
        }
        let Ok(info) = answer.json::<ClusterInfo>().await else { return };
        let named =
            info.members.iter().filter_map(|member| advertised_url("member", member.url.as_deref()?).ok());
        let mut learned = self.learned.lock();
        let known = named.clone().count();
        let urls: Vec<String> =
            named.filter(|named| learned.credentials.follow(url, named)).take(CONTROLLERS_MAX).collect();
        if urls.is_empty() {
            return;
        }
        // One whose URL is not known yet is asked for again.
        let version = if known == info.members.len() { version } else { 0 };
        if version == 0 || version > learned.version {
            learned.version = learned.version.max(version);
            learned.members = urls;
        }
    }

    /// The leader's URL, if it is another than this one, names itself, and answers.
    pub async fn better_than(&self, url: &str) -> Option<String> {
        let named = self.ask(url).await??;
        if named == url || self.is_avoided(&named) {
            return None;
        }
        // Its own word: a follower's may be old.
        (self.ask(&named).await?? == named).then_some(named)
    }

    /// Whether the controller can serve requests now. One that is cut off from the others cannot.
    pub async fn is_ready(&self, url: &str) -> bool {
        let answer = self.get(url, "/ctrl/ready").timeout(READY_TIMEOUT).send().await;
        answer.is_ok_and(|answer| answer.status().is_success())
    }
}
