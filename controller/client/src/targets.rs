//! The controllers that a client knows, and the order in which it asks them. No IO in here.

use crate::error::ClientError;
use holdfast_api::address::advertised_url;
use holdfast_api::credentials::Credentials;
use holdfast_api::{AccessToken, ControllerUrl, FieldError};
use std::collections::HashMap;

/// Most controllers that a client can be given.
pub const URLS_MAX: usize = 64;
/// Shortest time between two requests for the list of members, in milliseconds.
const MEMBERS_AGAIN_MS: u64 = 500;
/// How long a controller that could not be reached is asked last, in milliseconds. Otherwise, if the leader advertises a URL
/// that only controllers can reach, every request would begin with a failed attempt.
const AVOID_MS: u64 = 5_000;
/// How long a response that names a leader shows that its controller is healthy, in milliseconds.
pub(crate) const HEALTHY_MS: u64 = 500;

/// The controllers that a client knows.
#[derive(Debug)]
pub(crate) struct Targets {
    /// Those that the client was given; never empty.
    configured: Vec<String>,
    /// The `https` URLs of controllers that have refused a request without TLS.
    upgraded: Vec<String>,
    /// The leader that a controller has named last, or the controller that has replaced it.
    leader: Option<String>,
    /// The members that a controller has listed. Through them the client still finds the cluster when all of `configured` are
    /// gone.
    members: Vec<String>,
    /// Version of the membership that `members` shows.
    members_version: u64,
    /// When the list of members may be requested again.
    members_not_before_ms: u64,
    /// Controllers that could not be reached, and until when they are asked last.
    avoided: HashMap<String, u64>,
    /// Controllers that need no probe, and until when.
    healthy: HashMap<String, u64>,
    /// Index into `configured` of the one to ask if no leader is known.
    cursor: usize,
    /// Which of the URLs that controllers name are used, and with which access token.
    credentials: Credentials,
}

/// Checks a controller's URL and brings it into the form in which URLs are compared.
pub(crate) fn normal_url(url: &str) -> Result<String, FieldError> {
    advertised_url("controller URL", url)
}

impl Targets {
    pub(crate) fn new(urls: &[ControllerUrl]) -> Result<Self, ClientError> {
        let mut configured: Vec<String> = Vec::new();
        for url in urls {
            if !configured.iter().any(|known| known == url.as_str()) {
                configured.push(url.as_str().to_owned());
            }
        }
        if configured.is_empty() || configured.len() > URLS_MAX {
            let problem = format!("must be given 1 to {URLS_MAX} times, got {}", configured.len());
            return Err(FieldError::new("controller URL", problem).into());
        }
        Ok(Self {
            configured,
            upgraded: Vec::new(),
            leader: None,
            members: Vec::new(),
            members_version: 0,
            members_not_before_ms: 0,
            avoided: HashMap::new(),
            healthy: HashMap::new(),
            cursor: 0,
            credentials: Credentials::new(urls),
        })
    }

    /// The access token for a controller.
    pub(crate) fn token(&self, url: &str) -> Option<&AccessToken> {
        self.credentials.token(url)
    }

    /// Returns those of `named` that can be used, in their one form. The controller at `from` has named them.
    pub(crate) fn follow(&mut self, from: &str, named: &[String]) -> Vec<String> {
        let urls = named.iter().filter_map(|url| normal_url(url).ok());
        urls.filter(|url| self.credentials.follow(from, url)).collect()
    }

    /// Records that the controller at `url` accepts only TLS.
    pub(crate) fn upgrade(&mut self, url: &str) {
        if self.upgraded.len() < URLS_MAX
            && let Some(secure) = self.credentials.upgrade(url)
            && !self.upgraded.contains(&secure)
        {
            self.upgraded.push(secure);
        }
    }

    /// All controllers, in the order in which to ask them: the leader, those that have turned on TLS, those of the
    /// configuration from the cursor on, and the other members. Those that could not be reached lately come last.
    pub(crate) fn order(&self, now_ms: u64) -> Vec<String> {
        let (before, from) = self.configured.split_at(self.cursor);
        let mut order: Vec<String> = Vec::with_capacity(self.configured.len() + self.members.len() + 1);
        for url in self.leader.iter().chain(&self.upgraded).chain(from).chain(before).chain(&self.members) {
            if !order.contains(url) {
                order.push(url.clone());
            }
        }
        // A stable sort: otherwise the order stays.
        order.sort_by_key(|url| self.avoided.get(url).is_some_and(|until_ms| now_ms < *until_ms));
        order
    }

    /// The first controller of [`Self::order`] that is not among those `asked` in this round, to which it is added. When all have
    /// been asked, the next round begins.
    pub(crate) fn next_in_turn(&self, asked: &mut Vec<String>, now_ms: u64) -> String {
        let order = self.order(now_ms);
        if order.iter().all(|url| asked.contains(url)) {
            asked.clear();
        }
        let url = order.into_iter().find(|url| !asked.contains(url)).unwrap_or_default();
        asked.push(url.clone());
        url
    }

    /// Whether to request the list of members now, after an answer that names this version of it. The caller must do so if it
    /// is true: others are told no for [`MEMBERS_AGAIN_MS`].
    pub(crate) fn wants_members(&mut self, version: u64, now_ms: u64) -> bool {
        let wanted = version > self.members_version && now_ms >= self.members_not_before_ms;
        if wanted {
            self.members_not_before_ms = now_ms.saturating_add(MEMBERS_AGAIN_MS);
        }
        wanted
    }

    /// Records the members of a version, as the controller at `from` has listed them. `complete` says that all of them have a
    /// URL.
    pub(crate) fn set_members(&mut self, from: &str, version: u64, urls: &[String], complete: bool) {
        if version < self.members_version || urls.is_empty() {
            return;
        }
        self.members = self.follow(from, urls);
        self.members.truncate(URLS_MAX);
        if complete {
            self.members_version = version;
        }
    }

    /// Records an answer from `url`, with its leader header if it had one.
    pub(crate) fn answered(&mut self, url: &str, leader: Option<&str>) {
        if let Some(index) = self.configured.iter().position(|u| u == url) {
            self.cursor = index;
        }
        self.avoided.remove(url);
        // An unusable URL in the header does not make the answer useless.
        if let Some(leader) = leader.and_then(|leader| self.follow(url, &[leader.to_owned()]).pop()) {
            self.leader = Some(leader);
        }
    }

    /// Records that `url` could not be reached, or that the connection broke during a request.
    pub(crate) fn failed(&mut self, url: &str, now_ms: u64) {
        self.avoided.retain(|_, until_ms| now_ms < *until_ms);
        self.avoided.insert(url.to_owned(), now_ms.saturating_add(AVOID_MS));
        self.leaderless(url);
    }

    pub(crate) fn found_healthy(&mut self, url: &str, now_ms: u64) {
        self.healthy.retain(|_, until_ms| now_ms < *until_ms);
        self.healthy.insert(url.to_owned(), now_ms.saturating_add(HEALTHY_MS));
    }

    pub(crate) fn is_healthy(&self, url: &str, now_ms: u64) -> bool {
        self.healthy.get(url).is_some_and(|until_ms| now_ms < *until_ms)
    }

    /// Records that `url` has failed a probe, and that `better` has passed one and is to be asked first.
    pub(crate) fn replace(&mut self, url: &str, better: &str, now_ms: u64) {
        self.failed(url, now_ms);
        self.avoided.remove(better);
        self.leader = Some(better.to_owned());
    }

    /// Records that `url` knows no leader.
    pub(crate) fn leaderless(&mut self, url: &str) {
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

    fn given(urls: &[&str]) -> Result<Targets, ClientError> {
        let urls = urls.iter().map(|url| ControllerUrl::parse("controller URL", url));
        Targets::new(&urls.collect::<Result<Vec<_>, _>>()?)
    }

    fn three() -> Targets {
        given(&["http://a:1/", "b:2", "http://c:3"]).unwrap()
    }

    #[test]
    fn the_leader_comes_first_once_known() {
        let mut targets = three();
        assert_eq!(targets.order(0), ["http://a:1", "http://b:2", "http://c:3"]);
        targets.answered("http://a:1", Some("http://c:3/"));
        assert_eq!(targets.order(0), ["http://c:3", "http://a:1", "http://b:2"]);
    }

    #[test]
    fn a_controller_that_accepts_only_tls_is_asked_with_it_first() {
        let mut targets = given(&["http://one@a:1", "http://two@b:2"]).unwrap();
        targets.upgrade("http://b:2");
        targets.upgrade("http://b:2");
        assert_eq!(targets.order(0), ["https://b:2", "http://a:1", "http://b:2"]);
        assert_eq!(targets.token("https://b:2").map(AccessToken::secret), Some("two"));
        targets.answered("https://b:2", Some("http://c:3"));
        assert_eq!(targets.order(0).len(), 3, "https never leads to http");
    }

    #[test]
    fn each_controller_has_one_turn_in_a_round() {
        let (mut targets, mut asked) = (three(), Vec::new());
        assert_eq!(targets.next_in_turn(&mut asked, 0), "http://a:1");
        targets.answered("http://a:1", Some("http://c:3"));
        let turns = [(); 3].map(|()| targets.next_in_turn(&mut asked, 0));
        assert_eq!(turns, ["http://c:3", "http://b:2", "http://c:3"]);
    }

    #[test]
    fn a_failed_leader_is_forgotten_and_not_preferred_for_a_while() {
        let mut targets = three();
        targets.answered("http://a:1", Some("http://c:3"));
        targets.failed("http://c:3", 1_000);
        assert_eq!(targets.order(1_000)[0], "http://a:1");
        // A follower that has not noticed yet names it again.
        targets.answered("http://a:1", Some("http://c:3"));
        assert_eq!(targets.order(1_000 + AVOID_MS - 1)[0], "http://a:1");
        assert_eq!(targets.order(1_000 + AVOID_MS)[0], "http://c:3");
    }

    #[test]
    fn a_controller_without_a_leader_is_not_asked_first_again() {
        let mut targets = three();
        targets.answered("http://a:1", Some("http://a:1"));
        targets.leaderless("http://a:1");
        assert_eq!(targets.order(0), ["http://b:2", "http://c:3", "http://a:1"]);
    }

    #[test]
    fn a_leader_outside_the_configuration_is_asked_first() {
        let mut targets = three();
        for leader in ["http://new:1", "http://new:2", "not a url"] {
            targets.answered("http://a:1", Some(leader));
        }
        assert_eq!(targets.order(0), ["http://new:2", "http://a:1", "http://b:2", "http://c:3"]);
    }

    #[test]
    fn members_are_asked_when_all_configured_controllers_are_gone() {
        let mut targets = three();
        assert!(targets.wants_members(7, 0));
        assert!(!targets.wants_members(7, MEMBERS_AGAIN_MS - 1), "another request was just sent");
        targets.set_members(
            "http://a:1",
            7,
            &["http://d:4/".into(), "http://c:3".into(), "no url".into()],
            true,
        );
        assert!(!targets.wants_members(7, 10_000) && targets.wants_members(8, 10_000));
        for gone in ["http://a:1", "http://b:2", "http://c:3"] {
            targets.failed(gone, 1_000);
        }
        assert_eq!(targets.order(1_000)[0], "http://d:4");
        assert_eq!(targets.order(1_000).len(), 4);
        // An older or an empty list changes nothing.
        targets.set_members("http://a:1", 6, &["http://e:5".into()], true);
        targets.set_members("http://a:1", 9, &[], true);
        assert_eq!(targets.order(1_000)[0], "http://d:4");
        // An incomplete list is used, and requested again.
        targets.set_members("http://a:1", 9, &["http://f:6".into()], false);
        assert!(targets.order(1_000).contains(&"http://f:6".to_owned()));
        assert!(targets.wants_members(9, 20_000));
    }

    #[test]
    fn a_leader_that_must_not_get_the_token_is_not_asked() {
        let mut targets = given(&["https://secret@a:1"]).unwrap();
        targets.answered("https://a:1", Some("http://b:2"));
        assert_eq!(targets.order(0), ["https://a:1"]);
        targets.answered("https://a:1", Some("https://c:3"));
        assert_eq!(targets.order(0)[0], "https://c:3");
        assert_eq!(targets.token("https://c:3").map(AccessToken::secret), Some("secret"));
        assert!(!format!("{targets:?}").contains("secret"), "{targets:?}");
    }

    #[test]
    fn none_or_too_many_urls_are_refused() {
        let many: Vec<String> = (1..=URLS_MAX + 1).map(|n| format!("h:{n}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        for urls in [&[][..], &many] {
            assert!(matches!(given(urls), Err(ClientError::BadUrl(_))));
        }
    }
}
