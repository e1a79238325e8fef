//! Sends requests and reads responses. [`crate::policy`] decides about retries.

use crate::batch_queue::BatchQueues;
use crate::connections::{Connections, Patience};
use crate::error::ClientError;
use crate::policy::{AttemptOutcome, Decision, Plan, RequestOptions};
use crate::token_file::TokenFile;
use bytes::{Bytes, BytesMut};
use futures::future::select_ok;
use holdfast_api::address::advertised_url;
use holdfast_api::boot_clock::boot_ms;
use holdfast_api::http::{
    CLAIM_HEADER, CLUSTER_HEADER, ClusterInfo, IDEMPOTENCY_HEADER, LEADER_HEADER, MANAGED_HEADER,
    REQUEST_ID_HEADER, RESTORED_FROM_HEADER, WAITED_HEADER,
};
use holdfast_api::limits::WAIT_MS_MAX;
use holdfast_api::{ApiError, ApiErrorKind, ControllerUrl, FieldError};
use holdfast_members::{ClusterRef, HEALTHY_MS, Members, URLS_MAX};
use holdfast_resolver::http::awaits_first_lookup;
use holdfast_tls::{ClientTls, failure_reason};
use parking_lot::Mutex;
use reqwest::header::{CONTENT_TYPE, RETRY_AFTER};
use reqwest::{Method, Response, Url};
use serde::de::{DeserializeOwned, IgnoredAny};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};

/// The HTTP status of a call that reached a different cluster than the one it was meant for.
pub(crate) const MISDIRECTED_STATUS: u16 = 421;
/// Maximum response size. A full page of the longest keys is about 5 MiB.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
const EXCERPT_BYTES_MAX: usize = 200;

/// Added to the timeout of a request that waits for a key, to cover the controller's 5 s read and 5 s commit.
const AFTER_WAIT_MS: u64 = 12_000;
/// How long retries continue after the wait for a key ends, to learn the outcome of an unanswered attempt.
const LAST_RETRY_MS: u64 = 2_000;
/// The silence on a request or stream that triggers a health probe, and the minimum timeout of that probe.
const PROBE: Duration = Duration::from_millis(HEALTHY_MS);
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// Pause between the requests of a health probe, while the controller names no leader.
const PROBE_POLL: Duration = Duration::from_millis(100);

/// A span of `CLOCK_BOOTTIME`, such as a request's wait over all its attempts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wait {
    pub(crate) began_ms: u64,
    pub(crate) whole_ms: u64,
}

impl Wait {
    pub(crate) fn from_now(whole_ms: u64) -> Self {
        Self { began_ms: boot_ms(), whole_ms }
    }

    fn waited_ms(self) -> u64 {
        boot_ms().saturating_sub(self.began_ms)
    }

    pub(crate) fn left_ms(self) -> u64 {
        self.whole_ms.saturating_sub(self.waited_ms())
    }
}

/// The send time and the uncertainty of a call's attempts, which a lock acquisition needs afterwards.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    /// When the last attempt was sent, on `CLOCK_BOOTTIME`.
    pub(crate) last_sent_ms: u64,
    /// Whether any attempt may have taken effect without being confirmed.
    pub(crate) any_unknown: bool,
}

/// The cluster that a call is for.
#[derive(Debug, Clone, Default)]
pub(crate) enum Destination {
    /// The client's cluster at the time of each attempt. The client may switch to one restored from a backup.
    #[default]
    Current,
    Pinned(ClusterRef),
    /// Any cluster that responds at the URL that the caller has chosen.
    Any,
}

/// One API request, independent of the controller that it is sent to.
#[derive(Debug, Clone, Default)]
pub(crate) struct Call {
    pub(crate) method: Method,
    /// Segments of the path, not escaped.
    pub(crate) path: Vec<String>,
    pub(crate) query: Vec<(&'static str, String)>,
    pub(crate) body: Option<Bytes>,
    /// The body's content type; JSON by default.
    pub(crate) content_type: Option<&'static str>,
    pub(crate) last_event_id: Option<String>,
    pub(crate) accept: Option<&'static str>,
    pub(crate) changes_state: bool,
    /// Whether the request may be retried after an attempt that may have taken effect.
    pub(crate) is_repeatable: bool,
    /// Whether to retry on `Overloaded`, which for this call means that a drone is briefly disconnected.
    pub(crate) retries_overloaded: bool,
    pub(crate) idempotency_key: Option<String>,
    pub(crate) claim: Option<String>,
    /// Whether to tell the controller that this program releases the lock by itself once its work has ended.
    pub(crate) is_managed: bool,
    /// The call's field name in a batch, if its first attempt may be batched.
    pub(crate) batch_verb: Option<&'static str>,
    pub(crate) destination: Destination,
    /// Whether connecting may use the attempt's whole timeout. On a busy runtime, a handshake takes seconds.
    pub(crate) connects_patiently: bool,
    pub(crate) wait: Option<Wait>,
    pub(crate) request_id: Option<String>,
    /// Timeout of one attempt, unless `wait` is set. It covers the whole response, or a stream's headers.
    pub(crate) attempt_ms: u64,
    pub(crate) stream: bool,
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) url: String,
    pub(crate) body: Body,
    pub(crate) cluster: ClusterRef,
}

#[derive(Debug)]
pub(crate) enum Body {
    Whole(Bytes),
    Stream(Response),
}

impl Reply {
    /// Parses the body as JSON, treating an empty body as `null`.
    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        self.decode(|body| serde_json::from_slice(body))
    }

    pub(crate) fn decode<T>(
        &self,
        decode: impl FnOnce(&[u8]) -> serde_json::Result<T>,
    ) -> Result<T, ClientError> {
        let Body::Whole(body) = &self.body else {
            return Err(ClientError::BadResponse { url: self.url.clone(), detail: "is a stream".to_owned() });
        };
        let body: &[u8] = if body.is_empty() { b"null" } else { body };
        decode(body).map_err(|error| ClientError::BadResponse {
            url: self.url.clone(),
            detail: format!("{} in {:?}", error_excerpt(&error), excerpt(body)),
        })
    }
}

/// An attempt that was made in a batch, and the URL of its controller.
pub(crate) type SharedAttempt = (String, Attempt);

#[derive(Debug)]
pub(crate) enum Attempt {
    Answered(Reply),
    Refused(ApiError, u16, Option<u64>),
    NotConnected(String),
    OtherCluster(String),
    Lost(String),
    Garbled(String),
    /// Something other than a controller, such as a load balancer without healthy targets, responded with
    /// this status at a URL that has served the cluster before.
    NotOurs(u16, String),
}

impl Attempt {
    pub(crate) fn timed_out(limit: Duration) -> Self {
        Self::Lost(format!("no response within {} ms", limit.as_millis()))
    }

    fn outcome(&self) -> AttemptOutcome {
        match self {
            Self::Answered(_) => AttemptOutcome::Answered,
            // Another cluster's refusal does not tell whether an earlier attempt took effect in ours.
            Self::Refused(_, MISDIRECTED_STATUS, _) => AttemptOutcome::Garbled,
            Self::Refused(error, _, retry_after_ms) => {
                AttemptOutcome::Refused { kind: error.kind, retry_after_ms: *retry_after_ms }
            }
            Self::NotConnected(_) | Self::OtherCluster(_) => AttemptOutcome::NotConnected,
            Self::Lost(_) | Self::NotOurs(..) => AttemptOutcome::Lost,
            Self::Garbled(_) => AttemptOutcome::Garbled,
        }
    }

    fn into_result(self, call: &Call, url: &str) -> Result<Reply, ClientError> {
        match self {
            Self::Answered(reply) => Ok(reply),
            Self::Refused(error, status, _) => Err(ClientError::Refused(error, status)),
            Self::Lost(detail) if call.changes_state => Err(ClientError::OutcomeUnknown { detail }),
            Self::NotConnected(detail) | Self::OtherCluster(detail) | Self::Lost(detail) => {
                Err(ClientError::Unreachable { detail })
            }
            // `BadResponse`, unlike `Unreachable`, lets lease renewal see that a gateway rejects its request.
            Self::Garbled(detail) | Self::NotOurs(_, detail) => {
                Err(ClientError::BadResponse { url: url.to_owned(), detail })
            }
        }
    }

    /// Returns the HTTP status if a controller or a gateway refused the request.
    pub(crate) fn status(&self) -> Option<u16> {
        match self {
            Self::Refused(_, status, _) | Self::NotOurs(status, _) => Some(*status),
            Self::Garbled(detail) => detail.strip_prefix("status ")?.get(..3)?.parse().ok(),
            _ => None,
        }
    }

    pub(crate) fn detail(&self) -> String {
        match self {
            Self::Answered(_) => "it was answered".to_owned(),
            Self::Refused(error, ..) => error.message.clone(),
            Self::NotConnected(detail)
            | Self::OtherCluster(detail)
            | Self::Lost(detail)
            | Self::NotOurs(_, detail)
            | Self::Garbled(detail) => detail.clone(),
        }
    }
}

pub(crate) fn random_idempotency_key() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// The connections and controller state that a client's clones share.
#[derive(Debug)]
pub(crate) struct Transport {
    connections: Connections,
    members: Members,
    token_file: Option<TokenFile>,
    /// A lock per controller URL, so that only one call probes it at a time and the others reuse the result.
    probing: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// Counts the responses to all health probes, whether or not the controller was healthy.
    probe_responses: AtomicU64,
    /// Tracks the background tasks that undo cancelled acquisitions. Each holds a receiver until it finishes.
    pub(crate) withdrawals: watch::Sender<()>,
    pub(crate) batches: BatchQueues<SharedAttempt>,
    /// The time until which batching is disabled, on `CLOCK_BOOTTIME`.
    pub(crate) alone_until_ms: AtomicU64,
}

impl Transport {
    pub(crate) fn new(
        urls: &[ControllerUrl],
        tls: &ClientTls,
        token_file: Option<TokenFile>,
    ) -> Result<Self, ClientError> {
        let members = Members::new(urls);
        let count = members.order().len();
        if !(1..=URLS_MAX).contains(&count) {
            let problem = format!("must be given 1 to {URLS_MAX} times, got {count}");
            return Err(FieldError::new("controller URL", problem).into());
        }
        Ok(Self {
            connections: Connections::new(tls)
                .map_err(|error| ClientError::Unreachable { detail: failure_reason(&error) })?,
            members,
            token_file,
            probing: Mutex::default(),
            probe_responses: AtomicU64::new(0),
            withdrawals: watch::Sender::new(()),
            batches: BatchQueues::new(),
            alone_until_ms: AtomicU64::new(0),
        })
    }

    pub(crate) fn cluster_of(&self, destination: &Destination) -> ClusterRef {
        match destination {
            Destination::Current => self.members.list().cluster().clone(),
            Destination::Pinned(cluster) => cluster.clone(),
            Destination::Any => ClusterRef::default(),
        }
    }

    pub(crate) fn first_url(&self) -> Option<String> {
        self.members.order().into_iter().next()
    }

    pub(crate) fn patience(&self) -> Patience {
        self.connections.patience()
    }

    /// Sends `call` until the outcome is definite or `options` allow no further attempt.
    pub(crate) async fn run(
        self: &Arc<Self>,
        call: &Call,
        options: &RequestOptions,
    ) -> Result<Reply, ClientError> {
        self.run_noting(call, None, options, options.deadline_ms, &mut Attempts::default()).await
    }

    /// Sends a call that may wait for a held key. Retries until the later of two times: `options.deadline_ms`
    /// after `wait` began, and `LAST_RETRY_MS` after it ends. Retries never exceed `deadline_ms` from now.
    pub(crate) async fn run_waiting(
        self: &Arc<Self>,
        call: &Call,
        wait: Wait,
        options: &RequestOptions,
        attempts: &mut Attempts,
    ) -> Result<Reply, ClientError> {
        let usual = Wait { whole_ms: options.deadline_ms, ..wait };
        let deadline_ms =
            usual.left_ms().max(wait.left_ms().saturating_add(LAST_RETRY_MS).min(usual.whole_ms));
        self.run_noting(call, Some(wait), options, deadline_ms, attempts).await
    }

    async fn run_noting(
        self: &Arc<Self>,
        call: &Call,
        wait: Option<Wait>,
        options: &RequestOptions,
        deadline_ms: u64,
        attempts: &mut Attempts,
    ) -> Result<Reply, ClientError> {
        let retries = Wait::from_now(deadline_ms);
        let started_ms = self.now_ms();
        let needed = self.patience();
        let (shared, _company) = if attempts.last_sent_ms == 0 {
            attempts.last_sent_ms = retries.began_ms;
            let limit = Duration::from_millis(wait.map_or(call.attempt_ms, |_| AFTER_WAIT_MS));
            let patience = needed.min(Patience::within(Duration::from_millis(deadline_ms)));
            self.share(call, limit.saturating_add(patience.extra_time())).await
        } else {
            (None, None)
        };
        if let Some((_, Attempt::Answered(reply))) = shared {
            return Ok(reply);
        }
        let plan =
            Plan::new(&RequestOptions { deadline_ms, ..options.clone() }, call.changes_state, started_ms);
        let call = Call { wait, ..call.clone() };
        // Box the retry loop, so that the future of a batched call stays small.
        Box::pin(self.retry(&call, plan, retries, shared.map(|shared| (shared, needed)), attempts)).await
    }

    /// Sends `call` unbatched, with retries. `shared` is its failed attempt in a batch, if it had one.
    async fn retry(
        &self,
        call: &Call,
        mut plan: Plan,
        retries: Wait,
        shared: Option<(SharedAttempt, Patience)>,
        attempts: &mut Attempts,
    ) -> Result<Reply, ClientError> {
        plan.is_repeatable = call.is_repeatable;
        plan.retries_overloaded = call.retries_overloaded;
        let (url, mut shared) = shared.map(|((url, attempt), needed)| (url, (attempt, needed))).unzip();
        let Some(mut url) = url.or_else(|| self.first_url()) else {
            return Err(ClientError::Unreachable { detail: "no controller is configured".to_owned() });
        };
        // Keep the last error of every controller, so that the final error shows all causes, not just one.
        let mut causes = BTreeMap::new();
        loop {
            let (attempt, needed) = match shared.take() {
                Some(shared) => shared,
                None => {
                    attempts.last_sent_ms = boot_ms();
                    let needed = self.patience();
                    let patience = needed.min(Patience::within(Duration::from_millis(retries.left_ms())));
                    let (attempt, leader) = self.attempt_while_healthy(call, &url, patience).await;
                    self.record(&url, &attempt, leader.as_deref());
                    (attempt, needed)
                }
            };
            let may_be_slow = || self.patience() > needed || awaits_first_lookup(&url);
            if matches!(attempt, Attempt::NotConnected(_)) && may_be_slow() {
                plan.may_be_slow(self.now_ms());
            }
            let decision =
                plan.decide(&url, attempt.outcome(), &self.members.list(), self.now_ms(), rand::random());
            attempts.any_unknown |= plan.maybe_applied;
            match decision {
                Decision::Retry { url: next, delay_ms } => {
                    tracing::debug!(
                        at = %url, %next, delay_ms, path = %call.path.join("/"), why = %attempt.detail(),
                        "sending the request again"
                    );
                    if delay_ms > 0 {
                        sleep(Duration::from_millis(delay_ms)).await;
                    }
                    causes.insert(url, attempt.detail());
                    url = next;
                }
                Decision::OutcomeUnknown => {
                    return Err(ClientError::OutcomeUnknown {
                        detail: format!("{url}: {}", attempt.detail()),
                    });
                }
                Decision::Unreachable => {
                    causes.insert(url, attempt.detail());
                    let causes: Vec<_> = causes.iter().map(|(url, why)| format!("{url}: {why}")).collect();
                    return Err(ClientError::Unreachable { detail: causes.join("; ") });
                }
                Decision::Done => return attempt.into_result(call, &url),
            }
        }
    }

    /// Makes one attempt, and abandons it if the controller is unhealthy while another is healthy.
    pub(crate) async fn attempt_while_healthy(
        &self,
        call: &Call,
        url: &str,
        patience: Patience,
    ) -> (Attempt, Option<String>) {
        tokio::select! {
            biased;
            ended = self.attempt(call, url, patience) => ended,
            () = self.until_other_is_better(url) => {
                (Attempt::Lost("it is not responding, or has no leader".to_owned()), None)
            }
        }
    }

    /// Sends `call` once, to a `url` that the user has given, whichever cluster responds there.
    pub(crate) async fn once(&self, call: &Call, url: &str) -> Result<Reply, ClientError> {
        let url = advertised_url("controller URL", url)?;
        let call = Call { destination: Destination::Any, ..call.clone() };
        self.attempt(&call, &url, self.connections.patience()).await.0.into_result(&call, &url)
    }

    /// Sends `call` once to `url`, and records the result for the choice of later controllers.
    pub(crate) async fn once_recorded(&self, call: &Call, url: &str) -> Result<Reply, ClientError> {
        let (attempt, leader) = self.attempt(call, url, self.connections.patience()).await;
        self.record(url, &attempt, leader.as_deref());
        attempt.into_result(call, url)
    }

    pub(crate) fn next_in_turn(&self, asked: &mut Vec<String>) -> String {
        self.members.list().next_in_turn(asked, self.now_ms())
    }

    /// Makes calls prefer other controllers to the one at `url`, for a while or until it responds.
    pub(crate) fn avoid(&self, url: &str) {
        self.members.list().failed(url, self.now_ms());
    }

    /// Like [`Self::until_other_is_better`], for streams. Also polls for membership changes, since a stream's
    /// chunks have no headers that would show them.
    pub(crate) async fn until_replaced(&self, url: &str) {
        self.members.keep_fresh(self.connections.current(), url);
        self.until_other_is_better(url).await;
    }

    /// Resolves when the controller at `url` is frozen or partitioned and another is healthy, which is then
    /// preferred. Never resolves if none is better: the whole cluster may be slow, or have no majority.
    async fn until_other_is_better(&self, url: &str) {
        sleep(PROBE).await;
        // A health check also reveals the cluster id, so if that is in doubt, check even a lone controller.
        let mut needs_cluster_id = self.members.list().is_unsure_of_cluster();
        let mut limit = PROBE * self.connections.patience().factor();
        loop {
            let mut others = self.members.order();
            others.retain(|other| other != url);
            let responses_before = self.probe_responses.load(Ordering::Relaxed);
            let has_failed =
                (needs_cluster_id || !others.is_empty()) && self.probe(url, limit).await.is_err();
            if has_failed
                && !others.is_empty()
                && let Ok((better, _)) =
                    select_ok(others.iter().map(|other| Box::pin(self.probe(other, limit)))).await
            {
                return self.members.list().replace(url, better, self.now_ms());
            }
            // If no controller answered its health check at all, the link may be slow: double the timeout.
            if has_failed && self.probe_responses.load(Ordering::Relaxed) == responses_before {
                limit = (limit * 2).min(Patience::MAX.connect_timeout());
            } else {
                needs_cluster_id = false;
            }
            sleep(PROBE_EVERY).await;
            self.members.keep_fresh(self.connections.current(), url);
        }
    }

    /// Polls the health endpoint at `url`, and returns `url` if the controller reports within `limit` that it
    /// knows a leader. The endpoint needs no quorum, so the controllers of a slow cluster still pass.
    async fn probe<'a>(&self, url: &'a str, limit: Duration) -> Result<&'a str, Elapsed> {
        let turn = self.probing.lock().entry(url.to_owned()).or_default().clone();
        let http = self.connections.at(Patience::covering(limit));
        let poll = async {
            let _turn = turn.lock().await;
            while !self.members.list().is_healthy(url, self.now_ms()) {
                let response = http.get(format!("{url}/pub/health")).send().await.ok();
                self.probe_responses.fetch_add(response.is_some().into(), Ordering::Relaxed);
                let cluster = self.cluster_of(&Destination::Current);
                let response =
                    response.filter(|it| header(it, CLUSTER_HEADER).is_none_or(|id| cluster.accepts(&id)));
                if response.as_ref().is_some_and(|it| it.headers().contains_key(CLUSTER_HEADER)) {
                    self.members.list().record_served(url);
                }
                match response {
                    Some(response) if response.headers().contains_key(LEADER_HEADER) => {
                        self.members.list().found_cluster();
                        self.members.observe(http, url, &response);
                        // Drain the body, so that the connection returns to the pool.
                        let _ = read_bounded(response).await;
                    }
                    _ => sleep(PROBE_POLL).await,
                }
            }
        };
        timeout(limit, poll).await.map(|()| url)
    }

    fn now_ms(&self) -> u64 {
        self.members.now_ms()
    }

    pub(crate) fn record(&self, url: &str, attempt: &Attempt, leader: Option<&str>) {
        let mut targets = self.members.list();
        match attempt {
            Attempt::NotConnected(_) | Attempt::Lost(_) | Attempt::NotOurs(..) => {
                targets.found_nothing(url, self.now_ms())
            }
            Attempt::OtherCluster(_) | Attempt::Refused(_, MISDIRECTED_STATUS, _) => {}
            Attempt::Refused(error, ..) if error.kind == ApiErrorKind::NoLeader => targets.leaderless(url),
            _ => targets.answered(url, leader),
        }
    }

    /// Sends one request, and repeats it once if the access token was refused and the token file has changed.
    async fn attempt(&self, call: &Call, url: &str, patience: Patience) -> (Attempt, Option<String>) {
        let mut sent = self.token_file.as_ref().and_then(|_| self.members.list().token(url).cloned());
        loop {
            let mut ended = self.exchange(call, url, patience).await;
            let is_denied = matches!(ended.0.status(), Some(401 | 403));
            let Some(refused) = sent.take().filter(|_| is_denied) else { return ended };
            if let (Err(problem), Attempt::Refused(error, ..)) = (self.reload_token().await, &mut ended.0) {
                error.message = format!("{}; no new token could be read: {problem}", error.message);
            }
            if self.members.list().token(url) == Some(&refused) {
                return ended;
            }
        }
    }

    /// Rereads the token file. If that fails, as while the file is being replaced, the old token stays.
    async fn reload_token(&self) -> Result<(), FieldError> {
        if let Some(file) = &self.token_file
            && let Ok(Some(read)) = timeout(PROBE_EVERY, file.read_again()).await
        {
            let new = read?;
            let mut last = file.token.lock();
            self.members.list().replace_token(&last, &new);
            *last = new;
        }
        Ok(())
    }

    /// Returns the failed attempt to report if `response` comes from a cluster other than `cluster`.
    fn check_cluster(
        &self,
        call: &Call,
        cluster: &ClusterRef,
        url: &str,
        response: &Response,
    ) -> Option<Attempt> {
        let id = response.headers().get(CLUSTER_HEADER)?.to_str().ok().filter(|id| !cluster.accepts(id))?;
        let own = cluster.id().unwrap_or_default();
        let mut list = self.members.list();
        let is_replaced = if list.cluster() == cluster {
            let restored_from = header(response, RESTORED_FROM_HEADER).unwrap_or_default();
            list.found_other(
                url,
                id,
                &Vec::from_iter(restored_from.split(',').map(str::trim)),
                self.now_ms(),
            );
            list.is_replaced_by(id, self.now_ms())
        } else {
            matches!(call.destination, Destination::Pinned(_))
        };
        if !is_replaced {
            return Some(Attempt::OtherCluster(format!("it belongs to another cluster ({id}, not {own})")));
        }
        let message = format!(
            "{url} belongs to another cluster ({id}), which has replaced the one that this request is for ({own}). \
             Start this program again once no holder of the old cluster's keys runs"
        );
        let error = ApiError { id: String::new(), kind: ApiErrorKind::InvalidRequest, message };
        Some(Attempt::Refused(error, MISDIRECTED_STATUS, None))
    }

    /// Returns whether `response` lacks a cluster id although earlier responses from `url` had one.
    fn is_not_ours(&self, call: &Call, url: &str, response: &Response) -> bool {
        if matches!(call.destination, Destination::Any) {
            return false;
        }
        let mut list = self.members.list();
        if response.headers().contains_key(CLUSTER_HEADER) {
            list.record_served(url);
            return false;
        }
        list.has_served(url)
    }

    async fn exchange(&self, call: &Call, url: &str, patience: Patience) -> (Attempt, Option<String>) {
        let cluster = self.cluster_of(&call.destination);
        let http =
            if call.connects_patiently { &self.connections.patient } else { self.connections.at(patience) };
        let request = match self.request(call, &cluster, url) {
            Ok(request) => request,
            Err(detail) => return (Attempt::Garbled(detail), None),
        };
        let limit_ms =
            call.wait.map_or(call.attempt_ms, |wait| wait.left_ms().min(WAIT_MS_MAX) + AFTER_WAIT_MS);
        let limit = Duration::from_millis(limit_ms).saturating_add(patience.extra_time());
        let mut leader = None;
        let exchange = async {
            let sent_at = Instant::now();
            let response = match http.execute(request).await {
                Ok(response) => response,
                Err(error) if error.is_connect() && awaits_first_lookup(url) => {
                    return Attempt::NotConnected("the name server has not responded yet".to_owned());
                }
                Err(error) if error.is_connect() => {
                    if error.is_timeout() {
                        self.connections.record_connect_timeout(patience);
                    }
                    return Attempt::NotConnected(failure_reason(&error));
                }
                Err(error) => return Attempt::Lost(failure_reason(&error)),
            };
            self.connections.record_response(sent_at.elapsed());
            if let Some(misdirected) = self.check_cluster(call, &cluster, url, &response) {
                return misdirected;
            }
            self.members.observe(self.connections.current(), url, &response);
            if !self.members.is_foreign(&response) {
                leader = header(&response, LEADER_HEADER);
            }
            let is_not_ours = self.is_not_ours(call, url, &response);
            let body = read(response, call.stream, is_not_ours).await;
            let mut list = self.members.list();
            if matches!(body, Ok(_) | Err(Attempt::Refused(..))) && *list.cluster() == cluster {
                list.found_cluster();
            }
            match body {
                Ok(body) => Attempt::Answered(Reply { url: url.to_owned(), body, cluster }),
                Err(attempt) => attempt,
            }
        };
        let ended = timeout(limit, exchange).await;
        (ended.unwrap_or_else(|_| Attempt::timed_out(limit)), leader)
    }

    /// Lets the client send its access token for the URL `from` to the members in `from`'s response `info`.
    pub(crate) fn follow_members(&self, from: &str, info: &ClusterInfo) {
        let urls: Vec<String> = info.members.iter().filter_map(|member| member.url.clone()).collect();
        self.members.list().follow(from, &urls);
    }

    fn request(&self, call: &Call, cluster: &ClusterRef, url: &str) -> Result<reqwest::Request, String> {
        let mut full = Url::parse(url).map_err(|error| error.to_string())?;
        full.path_segments_mut()
            .map_err(|()| "the URL cannot have a path")?
            .pop_if_empty()
            .extend(&call.path);
        if !call.query.is_empty() {
            full.query_pairs_mut().extend_pairs(&call.query);
        }
        let mut request =
            self.members.prepare(self.connections.current().request(call.method.clone(), full), url);
        if let Some(body) = &call.body {
            request = request
                .header(CONTENT_TYPE, call.content_type.unwrap_or("application/json"))
                .body(body.clone());
        }
        let waited_ms = call.wait.map(|wait| wait.waited_ms().to_string());
        for (name, value) in [
            (IDEMPOTENCY_HEADER, call.idempotency_key.as_deref()),
            (CLAIM_HEADER, call.claim.as_deref()),
            (CLUSTER_HEADER, cluster.id()),
            (MANAGED_HEADER, call.is_managed.then_some("true")),
            (WAITED_HEADER, waited_ms.as_deref()),
            (REQUEST_ID_HEADER, call.request_id.as_deref()),
            ("accept", call.accept),
            ("last-event-id", call.last_event_id.as_deref()),
        ] {
            if let Some(value) = value {
                request = request.header(name, value.as_bytes());
            }
        }
        request.build().map_err(|error| failure_reason(&error))
    }
}

async fn read(response: Response, stream: bool, is_not_ours: bool) -> Result<Body, Attempt> {
    let status = response.status();
    let is_success = status.is_success() && !is_not_ours;
    if is_success && stream {
        return Ok(Body::Stream(response));
    }
    // Accept `Retry-After` only in seconds. The date form would need synchronised clocks.
    let retry_after_s = header(&response, RETRY_AFTER.as_str()).and_then(|text| text.trim().parse().ok());
    let has_length = response.content_length().is_some();
    let body = read_bounded(response).await?;
    // Detect a truncated body by parsing it, if there is no `Content-Length`, as behind an HTTP/1.0 proxy.
    let is_cut =
        !has_length && serde_json::from_slice::<IgnoredAny>(&body).is_err_and(|error| error.is_eof());
    if is_success && !is_cut {
        return Ok(Body::Whole(body));
    }
    let refused = refusal(status.as_u16(), &body, retry_after_s, is_not_ours);
    Err(if is_cut { Attempt::Lost(refused.detail()) } else { refused })
}

/// Classifies any response other than a controller's success.
pub(crate) fn refusal(status: u16, body: &[u8], retry_after_s: Option<u64>, is_not_ours: bool) -> Attempt {
    let lost = matches!(status, 429 | 502..=504);
    let detail = || format!("status {status}: {:?}", excerpt(body));
    match serde_json::from_slice::<ApiError>(body) {
        // Accept an API error with a retryable status even if it lacks the cluster id, as during startup.
        Ok(error) if !is_not_ours || lost => {
            Attempt::Refused(error, status, retry_after_s.map(|seconds| seconds.saturating_mul(1_000)))
        }
        // A gateway in between has lost its connection to the controller.
        _ if lost => Attempt::Lost(detail()),
        _ if is_not_ours => Attempt::NotOurs(status, detail()),
        _ => Attempt::Garbled(detail()),
    }
}

async fn read_bounded(mut response: Response) -> Result<Bytes, Attempt> {
    let mut body = BytesMut::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| Attempt::Lost(failure_reason(&error)))? {
        if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err(Attempt::Garbled(format!("the answer is longer than {RESPONSE_BYTES_MAX} bytes")));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.freeze())
}

fn header(response: &Response, name: &str) -> Option<String> {
    response.headers().get(name)?.to_str().ok().map(str::to_owned)
}

/// Formats and truncates `error`, since serde quotes an unexpected string in full.
pub(crate) fn error_excerpt(error: &dyn std::error::Error) -> String {
    excerpt(error.to_string().as_bytes())
}

fn excerpt(body: &[u8]) -> String {
    String::from_utf8_lossy(body.get(..EXCERPT_BYTES_MAX).unwrap_or(body)).into_owned()
}

#[cfg(test)]
mod tests {
    use crate::{Client, ClientError, URLS_MAX};

    #[test]
    fn none_or_too_many_urls_are_refused() {
        for count in [0, URLS_MAX + 1] {
            let urls = (1..=count).map(|port| format!("h:{port}")).collect();
            assert!(matches!(Client::new(urls), Err(ClientError::BadUrl(_))));
        }
    }
}
