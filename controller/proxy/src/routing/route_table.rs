//! The route cache, and the lookups that are pending at the controller. It never waits or does IO.
//!
//! ```text
//!              lookup                                     answered: a route
//!   (nothing) ────────▶ awaited, requests are held ─────────────────────────▶ known ──┐ lookup: used at once;
//!       ▲                        │ answered: none                              │  ▲   │ asked again if it is not fresh
//!       └────────────────────────┴───── BackendRemoved, answered: none ────────┘  └───┘
//! ```
//!
//! A request to a key URL is looked up and cached under a [`Question`], formatted as `VERB/HOST/TOKEN`.
//!
//! Invariants:
//!
//! 1. Failed lookups are never cached: the next request asks again.
//! 2. While a controller is connected, a route is used for at most [`CONFIRMED_WITHIN_MS`] after its last
//!    confirmation, so that revocations take effect soon. It is never used beyond [`CachedRoute::trust_ms`].
//! 3. Each token has at most one lookup in flight, however many requests wait for it. The lookup is repeated
//!    every [`ASK_AGAIN_AFTER_MS`], since a controller may have dropped it.
//! 4. Each map is bounded, in entries and in bytes.
//! 5. No request waits while a usable route is cached.

use crate::backend::Backend;
use crate::closing::Holder;
use crate::http::response::ProxyError;
use crate::routing::route::Route;
use crate::routing::slots::is_scarce;
use holdfast_api::key_url::{Question, Verb};
use holdfast_api::proxy::{ROUTES_AWAITED_MAX, RouteInfo, TokenHolder};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use tokio::sync::watch;

const ROUTES_MAX: usize = 20_000;
/// Maximum total size of the cached routes' tokens and headers.
const ROUTES_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum total size of the tokens in pending lookups.
const AWAITED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// After this time, or half the key's ttl if that is less, using a route refreshes it in the background.
const REFRESH_AFTER_MS: u64 = 5_000;
/// Requests wait for a refresh of a route older than this, if a controller is connected.
const CONFIRMED_WITHIN_MS: u64 = 10_000;
/// The retry interval of a lookup, since an overloaded controller drops requests.
const ASK_AGAIN_AFTER_MS: u64 = 5_000;
/// How long a cached route may be used unconfirmed if the controller reports no ttl for its key.
const TRUST_MS_DEFAULT: u64 = 60_000;

/// The channel that notifies the requests waiting for a lookup.
pub(crate) type Answer = watch::Sender<Progress>;

#[derive(Debug, Clone)]
pub(crate) enum Progress {
    /// The lookup is pending. A request that times out waiting for it gets this error.
    Waits(ProxyError),
    /// The lookup is over, with its result or the error response for the waiting requests.
    Answered(Result<Found, ProxyError>),
}

/// A controller's answer about a valid token.
#[derive(Debug, Clone)]
pub(crate) enum Found {
    Route(Arc<Route>),
    Valid(Valid),
}

/// The result of a [`Question`] that only validates a token.
#[derive(Debug, Clone)]
pub(crate) struct Valid {
    pub(crate) user: Option<String>,
    pub(crate) expires_in_ms: u64,
    pub(crate) allowed_origins: Vec<String>,
}

pub(crate) enum Lookup {
    Known(Arc<Route>),
    /// The lookup is pending on this channel. The caller must call [`Routes::leave`] after dropping it.
    Awaited(Arc<Answer>),
    TooMany,
}

struct CachedRoute {
    route: Arc<Route>,
    confirmed_ms: u64,
    /// How long the route may be used unconfirmed: the ttl of the backend's key. After that long the backend
    /// may have terminated unnoticed, and its port may belong to another backend.
    trust_ms: u64,
    /// When the pending refresh was requested; `None` if there is none.
    asked_ms: Option<u64>,
    /// The sequence number of the last lookup that used the route, for LRU eviction.
    last_use: u64,
}

impl CachedRoute {
    /// Returns whether the route's last confirmation by a controller is recent enough to use the route:
    /// within `trust_ms`, and also within `CONFIRMED_WITHIN_MS` while a controller is connected.
    fn is_usable(&self, now_ms: u64, is_connected: bool) -> bool {
        let age_ms = now_ms.saturating_sub(self.confirmed_ms);
        self.is_trusted(now_ms) && (age_ms < CONFIRMED_WITHIN_MS || !is_connected)
    }

    fn is_trusted(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.confirmed_ms) < self.trust_ms
    }
}

struct Awaited {
    answer: Arc<Answer>,
    asked_ms: u64,
}

#[derive(Default)]
pub(crate) struct Routes {
    known: HashMap<Arc<str>, CachedRoute>,
    known_bytes: usize,
    awaited: HashMap<Arc<str>, Awaited>,
    awaited_bytes: usize,
    /// The backends that have a cached route or are still in use.
    backends: HashMap<String, Arc<Backend>>,
    /// The revocation signals of the tokens that have a cached route or open requests.
    holders: HashMap<TokenHolder, Arc<Holder>>,
    /// The tokens whose lookups must be sent to the controller.
    to_ask: HashSet<Arc<str>>,
    pub(crate) is_connected: bool,
    /// The cluster's default key ttl, if known. It limits the unconfirmed use of a route that has no ttl.
    lease_ms: Option<u64>,
    uses: u64,
}

impl Routes {
    /// Looks `token` up in the cache, and queues any needed query for [`Self::take_questions`].
    pub(crate) fn lookup(&mut self, token: &str, now_ms: u64) -> Lookup {
        // A key URL's `Find` lookup never starts a backend, but a `Start` lookup may. Let a `Find` use the
        // route cached by a `Start`. Do not refresh it, since resending the `Start` could start a backend.
        if let Some(find) = Question::parse(token).filter(|question| question.verb == Verb::Find) {
            let start = Question { verb: Verb::Start, ..find }.to_string();
            let known = self.known.get(start.as_str());
            if let Some(known) = known.filter(|known| known.is_usable(now_ms, self.is_connected)) {
                return Lookup::Known(known.route.clone());
            }
        }
        // Join a pending lookup. There is one only while the token has no cached route that is usable.
        if let Some(awaited) = self.awaited.get(token) {
            return Lookup::Awaited(awaited.answer.clone());
        }
        self.uses += 1;
        let mut asked_ms = None;
        if let Some(known) = self.known.get_mut(token) {
            let age_ms = now_ms.saturating_sub(known.confirmed_ms);
            let is_asked = known.asked_ms.is_some_and(|at_ms| now_ms < at_ms + ASK_AGAIN_AFTER_MS);
            if age_ms >= REFRESH_AFTER_MS.min(known.trust_ms / 2) && !is_asked {
                known.asked_ms = Some(now_ms);
                self.to_ask.insert(Arc::from(token));
            }
            if known.is_usable(now_ms, self.is_connected) {
                known.last_use = self.uses;
                return Lookup::Known(known.route.clone());
            }
            asked_ms = known.asked_ms;
        }
        if self.awaited.len() >= ROUTES_AWAITED_MAX || self.awaited_bytes + token.len() > AWAITED_BYTES_MAX {
            return Lookup::TooMany;
        }
        let token: Arc<str> = Arc::from(token);
        let answer = Arc::new(watch::Sender::new(Progress::Waits(ProxyError::Starting)));
        if asked_ms.is_none() {
            self.to_ask.insert(token.clone());
        }
        self.awaited_bytes += token.len();
        let awaited = Awaited { answer: answer.clone(), asked_ms: asked_ms.unwrap_or(now_ms) };
        self.awaited.insert(token, awaited);
        Lookup::Awaited(answer)
    }

    /// Returns whether the table of pending lookups is nearly full.
    pub(crate) fn are_scarce(&self) -> bool {
        is_scarce(self.awaited.len(), ROUTES_AWAITED_MAX) || is_scarce(self.awaited_bytes, AWAITED_BYTES_MAX)
    }

    /// Queues a retry of each lookup that has been pending for [`ASK_AGAIN_AFTER_MS`].
    pub(crate) fn ask_again(&mut self, now_ms: u64) {
        for (token, awaited) in &mut self.awaited {
            if now_ms >= awaited.asked_ms + ASK_AGAIN_AFTER_MS {
                awaited.asked_ms = now_ms;
                self.to_ask.insert(token.clone());
            }
        }
    }

    /// Cancels the lookup of `token` if no request waits for it. Call it after dropping an [`Answer`].
    pub(crate) fn leave(&mut self, token: &str) {
        if self.awaited.get(token).is_some_and(|awaited| Arc::strong_count(&awaited.answer) == 1) {
            self.take_awaited(token);
            if !self.known.contains_key(token) {
                self.to_ask.remove(token);
            }
        }
    }

    fn take_awaited(&mut self, token: &str) -> Option<Arc<Answer>> {
        let awaited = self.awaited.remove(token)?;
        self.awaited_bytes -= token.len();
        Some(awaited.answer)
    }

    /// Caches a controller's response and wakes its waiters. Ignores a response that nobody needs any more.
    pub(crate) fn answered(&mut self, token: &str, found: Result<RouteInfo, ProxyError>, now_ms: u64) {
        let awaited = self.take_awaited(token);
        if awaited.is_none() && !self.known.contains_key(token) {
            return;
        }
        self.forget(token);
        let ttl_ms = found.as_ref().ok().and_then(|found| found.ttl_ms);
        let trust_ms = ttl_ms.or(self.lease_ms).unwrap_or(TRUST_MS_DEFAULT);
        let route = found.map(|found| Arc::new(self.route(found)));
        if let Ok(route) = &route {
            if Question::parse(token).is_some() {
                route.backend.set_serving();
            }
            self.known_bytes += token.len() + route.bytes();
            let known = CachedRoute {
                route: route.clone(),
                confirmed_ms: now_ms,
                trust_ms,
                asked_ms: None,
                last_use: self.uses,
            };
            self.known.insert(Arc::from(token), known);
            self.evict();
        }
        if let Some(answer) = awaited {
            answer.send_replace(Progress::Answered(route.map(Found::Route)));
        }
    }

    /// Records why the lookup of a key URL is still pending.
    pub(crate) fn set_reason(&self, token: &str, reason: ProxyError) {
        if let Some(awaited) = self.awaited.get(token) {
            awaited.answer.send_replace(Progress::Waits(reason));
        }
    }

    /// Notifies the waiters that `token` is valid. The result is not cached.
    pub(crate) fn validated(&mut self, token: &str, valid: Valid) {
        if let Some(answer) = self.take_awaited(token) {
            answer.send_replace(Progress::Answered(Ok(Found::Valid(valid))));
        }
    }

    fn route(&mut self, mut info: RouteInfo) -> Route {
        let known = self.backends.get(&info.backend_id).filter(|backend| backend.address == info.address);
        let backend = known.cloned().unwrap_or_else(|| {
            let backend = Arc::new(Backend::new(info.backend_id.clone(), info.address));
            self.backends.insert(info.backend_id.clone(), backend.clone());
            backend
        });
        let holder = info.holder.take().map(|holder| self.holders.entry(holder).or_default().clone());
        Route { holder, ..Route::new(info, backend) }
    }

    /// Evicts the expired routes. Returns descriptions of the tokens that still have a cached route or open
    /// requests, so that a controller can check them for revocation, and forgets the other tokens.
    pub(crate) fn holders_in_use(&mut self, now_ms: u64) -> Vec<TokenHolder> {
        self.retain(|_, known| known.is_trusted(now_ms));
        self.holders.retain(|_, holder| Arc::strong_count(holder) > 1);
        self.holders.keys().cloned().collect()
    }

    /// Aborts the open requests of `holders`, and evicts their routes.
    pub(crate) fn close(&mut self, holders: &[TokenHolder]) {
        for holder in holders.iter().filter_map(|holder| self.holders.remove(holder)) {
            holder.closed.cancel();
        }
        self.retain(|_, known| {
            known.route.holder.as_ref().is_none_or(|holder| !holder.closed.is_cancelled())
        });
    }

    /// Evicts a route, so that the next request asks a controller.
    pub(crate) fn forget(&mut self, token: &str) {
        if let Some(known) = self.known.remove(token) {
            self.known_bytes -= token.len() + known.route.bytes();
        }
    }

    /// Removes the routes of an ended backend. Scanning a full table takes a tenth of a millisecond.
    pub(crate) fn remove_backend(&mut self, id: &str) {
        if let Some(backend) = self.backends.remove(id) {
            backend.set_ended();
            self.retain(|_, known| known.route.backend.id != id);
        }
    }

    /// Evicts the key URL routes of a backend that is about to end. Its connection tokens keep working.
    pub(crate) fn drain_backend(&mut self, id: &str) {
        if let Some(backend) = self.backends.get(id) {
            backend.set_ending();
            self.retain(|token, known| known.route.backend.id != id || Question::parse(token).is_none());
        }
    }

    fn retain(&mut self, keep: impl Fn(&str, &CachedRoute) -> bool) {
        let bytes = &mut self.known_bytes;
        self.known.retain(|token, known| {
            let keeps = keep(token, known);
            if !keeps {
                *bytes -= token.len() + known.route.bytes();
            }
            keeps
        });
    }

    /// While the cache is over its limits, evicts the least recently used quarter of the routes.
    fn evict(&mut self) {
        while self.known.len() > ROUTES_MAX || self.known_bytes > ROUTES_BYTES_MAX {
            let mut uses: Vec<u64> = self.known.values().map(|known| known.last_use).collect();
            let quarter = uses.len() / 4;
            let (_, &mut last, _) = uses.select_nth_unstable(quarter);
            self.retain(|_, known| known.last_use > last);
        }
    }

    /// Resends all pending lookups in a new controller session, and marks all routes as stale, since a
    /// backend's termination may have been missed.
    pub(crate) fn begin_session(&mut self, lease_ms: Option<u64>, now_ms: u64) {
        self.lease_ms = lease_ms.map(|ms| ms.max(CONFIRMED_WITHIN_MS));
        for known in self.known.values_mut() {
            known.asked_ms = None;
            known.confirmed_ms = known.confirmed_ms.min(now_ms.saturating_sub(CONFIRMED_WITHIN_MS));
        }
        self.awaited.values_mut().for_each(|awaited| awaited.asked_ms = now_ms);
        self.backends.values().for_each(|backend| backend.forget_keep_alive());
        self.to_ask = self.awaited.keys().cloned().collect();
        self.is_connected = true;
    }

    /// Marks the controller as disconnected, which allows stale routes, even for requests that are waiting.
    pub(crate) fn end_session(&mut self, now_ms: u64) {
        self.is_connected = false;
        let usable = |token: &Arc<str>| {
            let known = self.known.get(token)?;
            known.is_trusted(now_ms).then(|| (token.clone(), known.route.clone()))
        };
        let usable: Vec<_> = self.awaited.keys().filter_map(usable).collect();
        for (token, route) in usable {
            if let Some(answer) = self.take_awaited(&token) {
                answer.send_replace(Progress::Answered(Ok(Found::Route(route))));
            }
        }
    }

    pub(crate) fn take_questions(&mut self) -> Vec<Arc<str>> {
        let questions = std::mem::take(&mut self.to_ask).into_iter();
        let is_wanted = |token: &Arc<str>| {
            self.awaited.contains_key(token)
                || self.known.get(token).is_some_and(|known| known.asked_ms.is_some())
        };
        questions.filter(is_wanted).collect()
    }

    /// Returns the backends for which a keep-alive is due, and records it as sent.
    pub(crate) fn take_keep_alives(&mut self, now_ms: u64) -> Vec<String> {
        let due = self.backends.values().filter(|backend| backend.take_keep_alive(now_ms));
        due.map(|backend| backend.id.clone()).collect()
    }

    /// Returns all backends, after evicting any that have no route and are not in use.
    pub(crate) fn backends(&mut self) -> Vec<Arc<Backend>> {
        self.backends.retain(|_, backend| Arc::strong_count(backend) > 1);
        self.backends.values().cloned().collect()
    }

    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.known.len(), self.awaited.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Limits;
    use crate::routing::slots::{InUse, RequestSlots};
    use tokio_util::task::TaskTracker;

    fn info(backend: &str) -> Result<RouteInfo, ProxyError> {
        Ok(crate::routing::route::tests::info(backend))
    }

    /// The backend that the token leads to, if it is known.
    fn known(routes: &mut Routes, token: &str, now_ms: u64) -> Option<String> {
        match routes.lookup(token, now_ms) {
            Lookup::Known(route) => Some(route.backend.id.clone()),
            Lookup::Awaited(answer) => {
                drop(answer);
                routes.leave(token);
                None
            }
            Lookup::TooMany => panic!("too many"),
        }
    }

    fn awaited(routes: &mut Routes, token: &str) -> Arc<Answer> {
        awaited_at(routes, token, 0)
    }

    fn awaited_at(routes: &mut Routes, token: &str, now_ms: u64) -> Arc<Answer> {
        match routes.lookup(token, now_ms) {
            Lookup::Awaited(answer) => answer,
            _ => panic!("{token} is not awaited"),
        }
    }

    fn backend_of(answer: &Answer) -> String {
        let Progress::Answered(Ok(Found::Route(route))) = answer.borrow().clone() else { panic!("no route") };
        route.backend.id.clone()
    }

    fn is_answered(answer: &Answer) -> bool {
        matches!(*answer.borrow(), Progress::Answered(_))
    }

    fn questions(routes: &mut Routes) -> Vec<String> {
        routes.take_questions().iter().map(|token| token.to_string()).collect()
    }

    fn with_routes(tokens: &[(&str, &str)]) -> Routes {
        let mut routes = Routes::default();
        for (token, backend) in tokens {
            let _waiting = awaited(&mut routes, token);
            routes.answered(token, info(backend), 0);
        }
        routes.take_questions();
        routes
    }

    #[test]
    fn many_requests_for_one_token_are_one_question() {
        let mut routes = Routes::default();
        let waiting = [awaited(&mut routes, "t"), awaited(&mut routes, "t")];
        assert_eq!(questions(&mut routes), ["t"]);
        assert_eq!(questions(&mut routes), [""; 0]);
        routes.answered("t", info("ba-1"), 0);
        for answer in waiting {
            assert_eq!(backend_of(&answer), "ba-1");
        }
        assert_eq!(known(&mut routes, "t", 1), Some("ba-1".into()));
        assert_eq!(questions(&mut routes), [""; 0]);
    }

    #[test]
    fn that_a_token_leads_nowhere_is_not_remembered() {
        let mut routes = Routes::default();
        let answer = awaited(&mut routes, "t");
        questions(&mut routes);
        routes.answered("t", Err(ProxyError::Revoked), 0);
        assert!(matches!(*answer.borrow(), Progress::Answered(Err(ProxyError::Revoked))));
        let _again = awaited(&mut routes, "t");
        assert_eq!(questions(&mut routes), ["t"]);
    }

    #[test]
    fn a_token_that_no_request_awaits_is_forgotten() {
        let mut routes = Routes::default();
        let one = awaited(&mut routes, "t");
        let other = awaited(&mut routes, "t");
        drop(one);
        routes.leave("t");
        assert_eq!(routes.counts(), (0, 1));
        drop(other);
        routes.leave("t");
        assert_eq!(routes.counts(), (0, 0));
        assert_eq!(questions(&mut routes), [""; 0]);
        // An answer that comes now is of no use.
        routes.answered("t", info("ba-1"), 0);
        assert_eq!(routes.counts(), (0, 0));
    }

    #[test]
    fn a_used_route_is_asked_again_and_a_revoked_token_ends() {
        let mut routes = with_routes(&[("t", "ba-1")]);
        assert_eq!(known(&mut routes, "t", REFRESH_AFTER_MS - 1), Some("ba-1".into()));
        assert_eq!(questions(&mut routes), [""; 0]);
        for _ in 0..3 {
            assert_eq!(known(&mut routes, "t", REFRESH_AFTER_MS), Some("ba-1".into()));
        }
        assert_eq!(questions(&mut routes), ["t"]);
        routes.answered("t", Err(ProxyError::Revoked), REFRESH_AFTER_MS);
        assert_eq!(known(&mut routes, "t", REFRESH_AFTER_MS), None);
    }

    #[test]
    fn a_route_is_used_only_if_it_was_confirmed_lately() {
        let mut routes = with_routes(&[("t", "ba-1")]);
        routes.begin_session(None, 0);
        routes.answered("t", info("ba-1"), 0);
        assert_eq!(known(&mut routes, "t", CONFIRMED_WITHIN_MS - 1), Some("ba-1".into()));
        assert_eq!(questions(&mut routes), ["t"]);
        assert_eq!(known(&mut routes, "t", CONFIRMED_WITHIN_MS), None);
        assert_eq!(questions(&mut routes), [""; 0], "the question is in flight");
        assert_eq!(known(&mut routes, "t", CONFIRMED_WITHIN_MS - 1 + ASK_AGAIN_AFTER_MS), None);
        assert_eq!(questions(&mut routes), ["t"], "the question was dropped");
        routes.end_session(CONFIRMED_WITHIN_MS);
        assert_eq!(known(&mut routes, "t", CONFIRMED_WITHIN_MS), Some("ba-1".into()));
    }

    /// A controller that loses its leader answers no more questions.
    #[test]
    fn the_end_of_a_session_releases_requests_whose_route_is_known() {
        let mut routes = with_routes(&[("known", "ba-1"), ("old", "ba-1")]);
        routes.answered("known", info("ba-1"), 20_000);
        routes.begin_session(None, TRUST_MS_DEFAULT);
        let [known, old, unknown] =
            ["known", "old", "unknown"].map(|token| awaited_at(&mut routes, token, TRUST_MS_DEFAULT));
        routes.end_session(TRUST_MS_DEFAULT);
        assert_eq!(backend_of(&known), "ba-1");
        assert!(!is_answered(&old) && !is_answered(&unknown));
        assert_eq!(routes.counts(), (2, 2));
    }

    /// A controller drops questions when it has too many.
    #[test]
    fn a_question_without_an_answer_is_repeated() {
        let mut routes = with_routes(&[("stale", "ba-1")]);
        routes.begin_session(None, 20_000);
        let _waiting = ["new", "stale"].map(|token| awaited_at(&mut routes, token, 20_000));
        let mut asked_after = |ms| {
            routes.ask_again(20_000 + ms);
            questions(&mut routes).len()
        };
        let asked =
            [0, ASK_AGAIN_AFTER_MS - 1, ASK_AGAIN_AFTER_MS, ASK_AGAIN_AFTER_MS + 1].map(&mut asked_after);
        assert_eq!(asked, [2, 0, 2, 0]);
        assert_eq!(asked_after(2 * ASK_AGAIN_AFTER_MS), 2);
    }

    #[test]
    fn nothing_is_kept_of_requests_that_have_left() {
        let mut routes = Routes::default();
        for number in 0..100 {
            assert_eq!(known(&mut routes, &(number % 50).to_string(), 0), None);
        }
        assert!(routes.to_ask.is_empty() && routes.awaited.is_empty());
    }

    #[test]
    fn without_a_controller_a_route_lives_as_long_as_a_lease() {
        let mut routes = with_routes(&[("t", "ba-1")]);
        assert_eq!(known(&mut routes, "t", TRUST_MS_DEFAULT - 1), Some("ba-1".into()));
        assert_eq!(known(&mut routes, "t", TRUST_MS_DEFAULT), None);
        routes.begin_session(Some(3 * TRUST_MS_DEFAULT), 0);
        routes.answered("t", info("ba-1"), 0);
        routes.end_session(0);
        assert_eq!(known(&mut routes, "t", 2 * TRUST_MS_DEFAULT), Some("ba-1".into()));
    }

    /// With a session, and a route for the token `t` whose key has this ttl.
    fn with_ttl(ttl_ms: u64) -> Routes {
        let mut routes = with_routes(&[("t", "ba-1")]);
        routes.begin_session(Some(60_000), 0);
        routes.answered("t", info("ba-1").map(|route| RouteInfo { ttl_ms: Some(ttl_ms), ..route }), 0);
        routes
    }

    #[test]
    fn without_a_controller_a_route_lives_as_long_as_its_own_ttl() {
        for ttl_ms in [6_000, 600_000] {
            let mut routes = with_ttl(ttl_ms);
            routes.end_session(0);
            assert_eq!([ttl_ms - 1, ttl_ms].map(|ms| known(&mut routes, "t", ms).is_some()), [true, false]);
        }
    }

    #[test]
    fn a_short_ttl_is_confirmed_sooner_and_a_long_one_no_later() {
        for (ttl_ms, refresh_ms, end_ms) in
            [(6_000, 3_000, 6_000), (600_000, REFRESH_AFTER_MS, CONFIRMED_WITHIN_MS)]
        {
            let mut routes = with_ttl(ttl_ms);
            let mut used_at = |ms| (known(&mut routes, "t", ms).is_some(), questions(&mut routes).len());
            let used = [refresh_ms - 1, refresh_ms, end_ms - 1, end_ms].map(&mut used_at);
            let repeated = usize::from(end_ms - refresh_ms >= ASK_AGAIN_AFTER_MS);
            assert_eq!(used, [(true, 0), (true, 1), (true, 0), (false, repeated)], "ttl {ttl_ms}");
            let held = awaited_at(&mut routes, "t", end_ms);
            routes.end_session(end_ms);
            assert_eq!(is_answered(&held), ttl_ms > end_ms, "ttl {ttl_ms}");
        }
    }

    #[test]
    fn a_new_session_asks_for_what_is_awaited_and_what_is_used() {
        let mut routes = with_routes(&[("known", "ba-1"), ("unused", "ba-1")]);
        let _waiting = awaited(&mut routes, "awaited");
        questions(&mut routes);
        routes.begin_session(None, 20_000);
        assert_eq!(questions(&mut routes), ["awaited"]);
        assert_eq!(known(&mut routes, "known", 20_000), None, "its backend may have ended meanwhile");
        assert_eq!(questions(&mut routes), ["known"]);
    }

    #[test]
    fn the_end_of_a_backend_ends_all_its_routes() {
        let mut routes = with_routes(&[("a", "ba-1"), ("b", "ba-1"), ("c", "ba-2")]);
        routes.remove_backend("ba-1");
        routes.remove_backend("ba-unknown");
        assert_eq!(
            ["a", "b", "c"].map(|token| known(&mut routes, token, 0)),
            [None, None, Some("ba-2".into())]
        );
        for token in ["a", "b", "c"] {
            routes.forget(token);
        }
        assert_eq!(routes.known_bytes, 0);
    }

    #[test]
    fn the_routes_that_were_not_used_for_longest_make_room() {
        let mut routes = with_routes(&[("used", "ba-1"), ("unused", "ba-1")]);
        for number in 0..ROUTES_MAX - 1 {
            let token = number.to_string();
            let _waiting = awaited(&mut routes, &token);
            assert!(known(&mut routes, "used", 0).is_some());
            routes.answered(&token, info("ba-2"), 0);
        }
        assert!(routes.known.len() <= ROUTES_MAX);
        assert!(known(&mut routes, "used", 0).is_some() && known(&mut routes, "unused", 0).is_none());
    }

    #[test]
    fn long_tokens_have_a_bound_in_bytes() {
        let mut routes = Routes::default();
        for number in 0..3 {
            let token = number.to_string() + &"x".repeat(ROUTES_BYTES_MAX / 2 - 2 * 1024);
            let _waiting = awaited(&mut routes, &token);
            routes.answered(&token, info("ba-1"), 0);
        }
        assert_eq!(routes.known.len(), 2);
        assert!(routes.known_bytes <= ROUTES_BYTES_MAX);
    }

    #[test]
    fn more_awaited_tokens_than_allowed_are_refused() {
        let mut routes = Routes::default();
        let _waiting: Vec<_> =
            (0..ROUTES_AWAITED_MAX).map(|number| awaited(&mut routes, &number.to_string())).collect();
        assert!(routes.are_scarce());
        assert!(matches!(routes.lookup("one more", 0), Lookup::TooMany));
        assert!(matches!(routes.lookup("0", 0), Lookup::Awaited(_)));
    }

    #[test]
    fn awaited_tokens_have_a_bound_in_bytes() {
        let mut routes = Routes::default();
        let [first, second] = ["a", "b"].map(|letter| letter.repeat(AWAITED_BYTES_MAX / 2 + 1));
        let waiting = awaited(&mut routes, &first);
        assert!(matches!(routes.lookup(&second, 0), Lookup::TooMany));
        drop(waiting);
        routes.leave(&first);
        assert!(matches!(routes.lookup(&second, 0), Lookup::Awaited(_)));
    }

    #[test]
    fn a_holder_is_in_use_while_its_route_may_be_used_or_a_request_is_open() {
        let mut routes = with_routes(&[("a", "ba-1"), ("b", "ba-1")]);
        let holder = TokenHolder {
            backend: "ba-1".into(),
            user: None,
            issuer: None,
            issued_index: 1,
            is_key_url: false,
        };
        for token in ["a", "b"] {
            let route = info("ba-1").map(|route| RouteInfo { holder: Some(holder.clone()), ..route });
            routes.answered(token, route, 0);
        }
        assert_eq!(routes.holders_in_use(TRUST_MS_DEFAULT - 1), [holder]);
        let Lookup::Known(route) = routes.lookup("a", 0) else { panic!() };
        let open = InUse::new(&route, &Arc::new(RequestSlots::new(&Limits::new(1024), TaskTracker::new())));
        drop(route);
        assert_eq!((routes.holders_in_use(TRUST_MS_DEFAULT).len(), routes.counts()), (1, (0, 0)));
        drop(open);
        assert!(routes.holders_in_use(TRUST_MS_DEFAULT).is_empty());
    }

    #[test]
    fn a_find_uses_the_route_of_a_start_and_never_asks_for_a_start() {
        let mut routes = with_routes(&[("start/h/t", "ba-1"), ("find/h/u", "ba-1"), ("t", "ba-1")]);
        assert_eq!(known(&mut routes, "find/h/t", REFRESH_AFTER_MS), Some("ba-1".into()));
        assert_eq!(questions(&mut routes), [""; 0]);
        assert_eq!(known(&mut routes, "find/h/t", TRUST_MS_DEFAULT), None);
        routes.drain_backend("ba-1");
        let found = ["find/h/t", "find/h/u", "t"].map(|token| known(&mut routes, token, 0).is_some());
        assert_eq!(found, [false, false, true]);
    }

    #[test]
    fn a_keep_alive_is_due_every_seven_seconds_while_in_use() {
        let mut routes = with_routes(&[("t", "ba-1")]);
        let Lookup::Known(route) = routes.lookup("t", 0) else { panic!() };
        assert_eq!(routes.take_keep_alives(0), [""; 0]);
        let slots = Arc::new(RequestSlots::new(&Limits::new(1024), TaskTracker::new()));
        let open = InUse::new(&route, &slots);
        assert!(open.is_some());
        let due = [0, 1_000, 6_999, 7_000, 13_999, 14_000].map(|ms| routes.take_keep_alives(ms).len());
        assert_eq!(due, [1, 0, 0, 1, 0, 1]);
        drop(open);
        // It was in use since the last one.
        assert_eq!([21_000, 28_000].map(|ms| routes.take_keep_alives(ms).len()), [1, 0]);
        let _open = InUse::new(&route, &slots);
        assert_eq!(routes.take_keep_alives(29_000), ["ba-1"]);
        routes.begin_session(None, 30_000);
        assert_eq!(routes.take_keep_alives(30_000), ["ba-1"], "its end may have been missed");
        routes.remove_backend("ba-1");
        assert_eq!(routes.take_keep_alives(40_000), [""; 0]);
    }
}
