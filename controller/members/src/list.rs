//! The controllers that a program knows, and the order in which it tries them. Does no IO.

use crate::cluster::{Absence, ClusterRef};
use holdfast_api::address::advertised_url;
use holdfast_api::credentials::Credentials;
use holdfast_api::{AccessToken, ControllerUrl};
use std::collections::{HashMap, HashSet};
use std::mem::take;
use std::ops::Range;

/// Maximum number of controllers that a client can be configured with.
pub const URLS_MAX: usize = 64;
/// Minimum time between two requests for the member list.
const MEMBERS_AGAIN_MS: u64 = 500;
/// Cooldown after the member list was refused. A `--forward-auth` service may refuse it permanently.
const REFUSED_AGAIN_MS: u64 = 60_000;
/// How often a program with an open stream polls for membership changes.
const NEWS_EVERY_MS: u64 = 2_000;
/// How long a controller is tried last after its first failure. Without this cooldown, a leader whose
/// advertised URL is unreachable would make the first attempt of every request fail.
const AVOID_MS: u64 = 5_000;
/// The factor by which the cooldown grows with each repeated failure.
const AVOID_GROWTH: u64 = 4;
const AVOID_MS_MAX: u64 = 600_000;
/// How long a controller's failure is remembered after its cooldown ends. That is long enough for a drone's
/// new session with the controller to show whether renewals work.
const PROBATION_MS: u64 = 60_000;
/// How long a controller counts as healthy after a response in which it names a leader.
pub const HEALTHY_MS: u64 = 500;

#[derive(Debug, Default)]
pub struct MemberList {
    configured: Vec<String>,
    /// The `https` URLs of controllers that have refused a request without TLS.
    upgraded: Vec<String>,
    /// The controller to try first: the last reported leader, or a healthy one if that failed a health check.
    leader: Option<String>,
    /// The members' advertised URLs, which still reach the cluster if all of `configured` are gone.
    members: Vec<String>,
    members_version: u64,
    members_not_before_ms: u64,
    /// When the membership version was last seen in a response, or last polled for.
    news_at_ms: Option<u64>,
    /// The latest cooldown of each controller that has failed, during which it is tried last.
    avoided: HashMap<String, Range<u64>>,
    /// For each recently healthy controller, the time until which it needs no new health check.
    healthy: HashMap<String, u64>,
    /// Index into `configured` of the controller to try if no leader is known.
    cursor: usize,
    /// Decides which learned URLs may be used, and with which access token.
    credentials: Credentials,
    /// The cluster that a client talks to. Drones and proxies learn theirs from a handshake instead.
    cluster: ClusterRef,
    absence: Absence,
    /// The URLs at which a response has named the client's cluster.
    served: HashSet<String>,
}

impl MemberList {
    pub fn new(urls: &[ControllerUrl]) -> Self {
        let mut configured: Vec<String> = Vec::new();
        for url in urls {
            if !configured.iter().any(|known| known == url.as_str()) {
                configured.push(url.as_str().to_owned());
            }
        }
        Self { configured, credentials: Credentials::new(urls), ..Self::default() }
    }

    pub fn configured(&self) -> &[String] {
        &self.configured
    }

    /// Returns the members' advertised URLs that may be used.
    pub fn advertised(&self) -> &[String] {
        &self.members
    }

    pub fn token(&self, url: &str) -> Option<&AccessToken> {
        self.credentials.token(url)
    }

    pub fn replace_token(&mut self, old: &AccessToken, new: &AccessToken) {
        self.credentials.replace(old, new);
    }

    pub fn cluster(&self) -> &ClusterRef {
        &self.cluster
    }

    /// Whether the client's cluster id is unknown, or the latest response came from another cluster.
    pub fn is_unsure_of_cluster(&self) -> bool {
        self.cluster.id().is_none() || self.absence.has_found_other()
    }

    pub fn found_cluster(&mut self) {
        self.absence = Absence::default();
    }

    /// Records that a response at `url` has named [`Self::cluster`].
    pub fn record_served(&mut self, url: &str) {
        if !self.served.contains(url) {
            self.served.insert(url.to_owned());
        }
    }

    pub fn has_served(&self, url: &str) -> bool {
        self.served.contains(url)
    }

    /// Like [`Self::failed`], but also records that no cluster responded at `url`.
    pub fn found_nothing(&mut self, url: &str, now_ms: u64) {
        self.failed(url, now_ms);
        self.absence.found_nothing(url);
    }

    /// Records that another cluster, `id`, responded at `url`. Switches to it only if it was restored from a
    /// backup of ours, since only then does it wait for our leases to expire and continue our fencing tokens.
    pub fn found_other(&mut self, url: &str, id: &str, restored_from: &[&str], now_ms: u64) {
        self.failed(url, now_ms);
        self.absence.found_other(url, id, now_ms);
        if self.cluster.id().is_some_and(|own| restored_from.contains(&own)) {
            *self = Self {
                configured: take(&mut self.configured),
                upgraded: take(&mut self.upgraded),
                credentials: take(&mut self.credentials),
                leader: Some(url.to_owned()),
                cluster: ClusterRef::named(id),
                served: take(&mut self.served),
                ..Self::default()
            };
        }
    }

    /// Returns whether cluster `id` responds at all configured URLs, while ours responds at no known URL.
    pub fn is_replaced_by(&self, id: &str, now_ms: u64) -> bool {
        self.absence.is_replaced_by(id, &self.configured, &self.order(now_ms), now_ms)
    }

    /// Normalises the URLs `named` by the controller at `from`, and returns the ones that may be used.
    pub fn follow(&mut self, from: &str, named: &[String]) -> Vec<String> {
        let urls = named.iter().filter_map(|url| advertised_url("controller URL", url).ok());
        urls.filter(|url| self.credentials.follow(from, url)).collect()
    }

    /// Records that the controller at `url` accepts only TLS, and returns its `https` URL.
    pub fn upgrade(&mut self, url: &str) -> Option<String> {
        let secure = self.credentials.upgrade(url)?;
        if self.upgraded.len() < URLS_MAX && !self.upgraded.contains(&secure) {
            self.upgraded.push(secure.clone());
        }
        Some(secure)
    }

    /// Returns all controllers in the order to try: the leader, upgraded `https` URLs, configured URLs from
    /// the cursor on, and the other members. Recently failed controllers come last.
    pub fn order(&self, now_ms: u64) -> Vec<String> {
        let (before, from) = self.configured.split_at(self.cursor);
        let mut order: Vec<String> = Vec::with_capacity(self.configured.len() + self.members.len() + 1);
        for url in self.leader.iter().chain(&self.upgraded).chain(from).chain(before).chain(&self.members) {
            if !order.contains(url) {
                order.push(url.clone());
            }
        }
        // The sort is stable, so it only moves the recently failed controllers to the end.
        order.sort_by_key(|url| self.avoided_since(url, now_ms).is_some());
        order
    }

    /// Returns the first controller of [`Self::order`] that is not yet in `asked`, and adds it there. Once
    /// all have been tried, the next round begins.
    pub fn next_in_turn(&self, asked: &mut Vec<String>, now_ms: u64) -> String {
        let order = self.order(now_ms);
        if order.iter().all(|url| asked.contains(url)) {
            asked.clear();
        }
        let url = order.into_iter().find(|url| !asked.contains(url)).unwrap_or_default();
        asked.push(url.clone());
        url
    }

    /// Returns whether to fetch the member list, given a response's membership `version`. A caller that gets
    /// `true` must fetch it, because other callers get `false` for a while.
    pub(crate) fn wants_members(&mut self, version: u64, now_ms: u64) -> bool {
        self.news_at_ms = Some(now_ms);
        let wanted = version > self.members_version && now_ms >= self.members_not_before_ms;
        if wanted {
            self.members_not_before_ms = now_ms.saturating_add(MEMBERS_AGAIN_MS);
        }
        wanted
    }

    /// Returns whether it is time to poll for the membership version. Only one caller per period gets `true`.
    pub(crate) fn is_poll_due(&mut self, now_ms: u64) -> bool {
        let wanted = self.news_at_ms.is_some_and(|at_ms| now_ms >= at_ms + NEWS_EVERY_MS);
        if wanted {
            self.news_at_ms = Some(now_ms);
        }
        wanted
    }

    pub(crate) fn members_refused(&mut self, now_ms: u64) {
        self.members_not_before_ms = now_ms + REFUSED_AGAIN_MS;
    }

    /// Records the members listed by the controller at `from`. `complete` means that every member had a URL.
    pub(crate) fn set_members(&mut self, from: &str, version: u64, urls: &[String], complete: bool) {
        let is_older = version < self.members_version || (version == self.members_version && !complete);
        if is_older || urls.is_empty() {
            return;
        }
        self.members = self.follow(from, urls);
        self.members.truncate(URLS_MAX);
        if complete {
            self.members_version = version;
        }
    }

    /// Records an answer from `url`, with its leader header if it had one.
    pub fn answered(&mut self, url: &str, leader: Option<&str>) {
        if let Some(index) = self.configured.iter().position(|u| u == url) {
            self.cursor = index;
        }
        self.avoided.remove(url);
        self.follow_leader(url, leader);
    }

    /// Records and returns the leader `named` by the controller at `from`, if that URL may be used.
    pub fn follow_leader(&mut self, from: &str, named: Option<&str>) -> Option<String> {
        self.leader = Some(self.follow(from, &[named?.to_owned()]).pop()?);
        self.leader.clone()
    }

    /// Returns when `url` last failed, if it is still in its cooldown.
    pub fn avoided_since(&self, url: &str, now_ms: u64) -> Option<u64> {
        self.avoided.get(url).filter(|period| now_ms < period.end).map(|period| period.start)
    }

    /// Records that `url` has failed. Others are preferred for a while, and for longer if it fails again.
    pub fn failed(&mut self, url: &str, now_ms: u64) {
        self.avoided.retain(|_, period| now_ms < period.end + PROBATION_MS);
        let period_ms = match self.avoided.get(url) {
            // Restart a running cooldown without lengthening it: `url` was tried only as a last resort.
            Some(last) if now_ms < last.end => last.end - last.start,
            Some(last) => ((last.end - last.start) * AVOID_GROWTH).min(AVOID_MS_MAX),
            None => AVOID_MS,
        };
        self.avoided.insert(url.to_owned(), now_ms..now_ms + period_ms);
        self.leaderless(url);
    }

    pub(crate) fn found_healthy(&mut self, url: &str, now_ms: u64) {
        self.healthy.retain(|_, until_ms| now_ms < *until_ms);
        self.healthy.insert(url.to_owned(), now_ms.saturating_add(HEALTHY_MS));
    }

    /// Whether the controller has named a leader within [`HEALTHY_MS`].
    pub fn is_healthy(&self, url: &str, now_ms: u64) -> bool {
        self.healthy.get(url).is_some_and(|until_ms| now_ms < *until_ms)
    }

    /// Records that `url` failed a health check, and that `better` passed one and should be tried first.
    pub fn replace(&mut self, url: &str, better: &str, now_ms: u64) {
        self.failed(url, now_ms);
        self.avoided.remove(better);
        self.leader = Some(better.to_owned());
    }

    pub fn leaderless(&mut self, url: &str) {
        if self.leader.as_deref() == Some(url) {
            self.leader = None;
        }
        if self.configured.get(self.cursor).is_some_and(|u| u == url) {
            self.cursor = (self.cursor + 1) % self.configured.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(urls: &[&str]) -> MemberList {
        MemberList::new(&urls.iter().map(|url| ControllerUrl::parse("url", url).unwrap()).collect::<Vec<_>>())
    }

    fn three() -> MemberList {
        given(&["http://a:1/", "b:2", "http://c:3"])
    }

    #[test]
    fn the_leader_comes_first_once_known() {
        let mut list = three();
        assert_eq!(list.order(0), ["http://a:1", "http://b:2", "http://c:3"]);
        list.answered("http://a:1", Some("http://c:3/"));
        assert_eq!(list.order(0), ["http://c:3", "http://a:1", "http://b:2"]);
    }

    #[test]
    fn a_controller_that_accepts_only_tls_is_asked_with_it_first() {
        let mut list = given(&["http://one@a:1", "http://two@b:2"]);
        list.upgrade("http://b:2");
        list.upgrade("http://b:2");
        assert_eq!(list.order(0), ["https://b:2", "http://a:1", "http://b:2"]);
        assert_eq!(list.token("https://b:2").map(AccessToken::secret), Some("two"));
        list.answered("https://b:2", Some("http://c:3"));
        assert_eq!(list.order(0).len(), 3, "https never leads to http");
    }

    #[test]
    fn each_controller_has_one_turn_in_a_round() {
        let (mut list, mut asked) = (three(), Vec::new());
        assert_eq!(list.next_in_turn(&mut asked, 0), "http://a:1");
        list.answered("http://a:1", Some("http://c:3"));
        let turns = [(); 3].map(|()| list.next_in_turn(&mut asked, 0));
        assert_eq!(turns, ["http://c:3", "http://b:2", "http://c:3"]);
    }

    #[test]
    fn a_failed_leader_is_forgotten_and_not_preferred_for_a_while() {
        let mut list = three();
        list.answered("http://a:1", Some("http://c:3"));
        list.failed("http://c:3", 1_000);
        assert_eq!(list.order(1_000)[0], "http://a:1");
        // A follower that has not noticed yet names it again.
        list.answered("http://a:1", Some("http://c:3"));
        assert_eq!(list.order(1_000 + AVOID_MS - 1)[0], "http://a:1");
        assert_eq!(list.order(1_000 + AVOID_MS)[0], "http://c:3");
    }

    #[test]
    fn a_controller_without_a_leader_is_not_asked_first_again() {
        let mut list = three();
        list.answered("http://a:1", Some("http://a:1"));
        list.leaderless("http://a:1");
        assert_eq!(list.order(0), ["http://b:2", "http://c:3", "http://a:1"]);
    }

    #[test]
    fn a_leader_outside_the_configuration_is_asked_first() {
        let mut list = three();
        for leader in ["http://new:1", "http://new:2", "not a url"] {
            list.answered("http://a:1", Some(leader));
        }
        assert_eq!(list.order(0), ["http://new:2", "http://a:1", "http://b:2", "http://c:3"]);
    }

    #[test]
    fn members_are_asked_when_all_configured_controllers_are_gone() {
        let mut list = three();
        assert!(list.wants_members(7, 0));
        assert!(!list.wants_members(7, MEMBERS_AGAIN_MS - 1), "another request was just sent");
        list.set_members(
            "http://a:1",
            7,
            &["http://d:4/".into(), "http://c:3".into(), "no url".into()],
            true,
        );
        assert!(!list.wants_members(7, 10_000) && list.wants_members(8, 10_000));
        for gone in ["http://a:1", "http://b:2", "http://c:3"] {
            list.failed(gone, 1_000);
        }
        assert_eq!(list.order(1_000)[0], "http://d:4");
        assert_eq!(list.order(1_000).len(), 4);
        // An older or an empty list changes nothing, nor does a part of the known one.
        list.set_members("http://a:1", 7, &["http://c:3".into()], false);
        list.set_members("http://a:1", 6, &["http://e:5".into()], true);
        list.set_members("http://a:1", 9, &[], true);
        assert_eq!(list.order(1_000)[0], "http://d:4");
        // An incomplete list is used, and requested again.
        list.set_members("http://a:1", 9, &["http://f:6".into()], false);
        assert!(list.order(1_000).contains(&"http://f:6".to_owned()));
        assert!(list.wants_members(9, 20_000));
    }

    #[test]
    fn a_leader_that_must_not_get_the_token_is_not_asked() {
        let mut list = given(&["https://secret@a:1"]);
        list.answered("https://a:1", Some("http://b:2"));
        assert_eq!(list.order(0), ["https://a:1"]);
        list.answered("https://a:1", Some("https://c:3"));
        assert_eq!(list.order(0)[0], "https://c:3");
        assert_eq!(list.token("https://c:3").map(AccessToken::secret), Some("secret"));
        assert!(!format!("{list:?}").contains("secret"), "{list:?}");
    }

    /// A client of the cluster `own`, which was given `a` and has learnt of `b` and `c`.
    fn of_one_url() -> MemberList {
        let mut list = given(&["http://a:1"]);
        assert!(list.cluster().accepts("own") && !list.cluster().accepts("other"));
        list.set_members("http://a:1", 7, &["http://b:2".into(), "http://c:3".into()], true);
        list
    }

    #[test]
    fn a_cluster_is_not_replaced_while_any_member_responds_or_was_not_tried() {
        let mut list = of_one_url();
        for now_ms in [0, 10_000, 20_000] {
            list.found_other("http://a:1", "other", &["unrelated"], now_ms);
            list.found_nothing("http://b:2", now_ms);
            assert!(!list.is_replaced_by("other", now_ms));
        }
        for now_ms in [30_000, 40_000, 50_000] {
            list.found_cluster();
            list.found_nothing("http://b:2", now_ms);
            list.found_nothing("http://c:3", now_ms);
            list.found_other("http://a:1", "other", &[], now_ms);
            assert!(!list.is_replaced_by("other", now_ms));
        }
    }

    #[test]
    fn a_cluster_that_has_all_configured_urls_replaces_the_clients_own_but_the_client_stays() {
        let mut list = three();
        let own = list.cluster().clone();
        assert!(own.accepts("own"));
        list.found_other("http://a:1", "other", &[], 0);
        list.found_other("http://b:2", "third", &[], 0);
        list.found_nothing("http://c:3", 0);
        list.found_other("http://b:2", "other", &[], 5_000);
        assert!(!list.is_replaced_by("other", 5_000));
        list.found_other("http://c:3", "other", &[], 5_000);
        assert!(list.is_replaced_by("other", 5_000));
        assert_eq!(*list.cluster(), own);
    }

    #[test]
    fn a_client_moves_to_a_restore_at_once_and_forgets_the_old_members() {
        let mut list = of_one_url();
        list.found_other("http://b:2", "restored", &["earlier", "own"], 0);
        assert_eq!(list.cluster().id(), Some("restored"));
        assert_eq!(list.order(0), ["http://b:2", "http://a:1"]);
        assert!(list.wants_members(1, 0));
    }

    /// Lets a controller fail, and moves `now_ms` to the end of its period. Returns the period in seconds.
    fn fail(list: &mut MemberList, now_ms: &mut u64) -> u64 {
        let failed_ms = *now_ms;
        list.failed("a", failed_ms);
        while list.avoided_since("a", *now_ms).is_some() {
            *now_ms += 1_000;
        }
        (*now_ms - failed_ms) / 1_000
    }

    #[test]
    fn a_controller_that_keeps_failing_is_tried_ever_more_rarely() {
        let mut list = three();
        let mut now_ms = 0;
        assert_eq!([(); 6].map(|()| fail(&mut list, &mut now_ms)), [5, 20, 80, 320, 600, 600]);
        now_ms += PROBATION_MS;
        assert_eq!(fail(&mut list, &mut now_ms), 5);
        list.answered("a", None);
        assert_eq!(fail(&mut list, &mut now_ms), 5);
    }

    #[test]
    fn failures_in_quick_succession_count_as_one() {
        let mut list = three();
        (0..100).for_each(|attempt| list.failed("a", attempt * 2_000));
        assert_eq!(fail(&mut list, &mut 200_000), 5);
    }

    #[test]
    fn news_is_requested_once_and_only_while_no_response_brings_it() {
        let mut list = three();
        assert!(!list.is_poll_due(10_000), "a gateway may drop the header");
        list.wants_members(0, 10_000);
        let due_ms = 10_000 + NEWS_EVERY_MS;
        assert_eq!([due_ms - 1, due_ms, due_ms].map(|now_ms| list.is_poll_due(now_ms)), [false, true, false]);
    }

    #[test]
    fn a_refused_list_is_requested_rarely() {
        let mut list = three();
        list.members_refused(0);
        assert!(!list.wants_members(1, REFUSED_AGAIN_MS - 1) && list.wants_members(1, REFUSED_AGAIN_MS));
    }
}
