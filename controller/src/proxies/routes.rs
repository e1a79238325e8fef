//! Resolves a connection token to a route.
//!
//! A `null` route must be final, because Plane's proxy caches it forever. So a lookup waits as long as its
//! result can change. One linearizable read is enough, since this replica's later states are all newer.

use super::asking_proxy::AskingProxy;
use crate::app::App;
use crate::files::writes::{save_mode, save_token};
use crate::secrets::connection_token::{self, Token};
use crate::secrets::proxy_secret;
use crate::settings::config::Access;
use crate::wakeups::Topic;
use crate::websocket::End;
use holdfast_api::BackendState;
use holdfast_api::files_record::SaveMode;
use holdfast_api::key_url::label;
use holdfast_api::proxy::{NoRoute, RouteInfo, TokenHolder};
use holdfast_keys::KeyReads;
use holdfast_state::access::RevocationReads;
use holdfast_state::backends::{BackendReads, BackendRecord, Presence};
use holdfast_tables::{ReadState, StateError, View};
use serde_json::Value;
use std::net::SocketAddr;

#[derive(Debug, PartialEq)]
enum Route {
    To(Box<RouteInfo>),
    Pending,
    /// The token will never have a route.
    Nowhere(NoRoute),
}

/// Returns the key that encrypts tokens, waiting for a leader if necessary.
pub async fn token_secret(app: &App) -> Result<&[u8; 32], End> {
    if app.cluster().await.is_err() {
        // Wait for a leader, since this replica has just started or the cluster has none.
        app.read_when_possible().await?;
    }
    Ok(&app.cluster().await.map_err(End::try_other_controller)?.token_secret)
}

/// Resolves the token `text` to a route, waiting until its backend is ready or terminating.
pub async fn find(app: App, proxy: &AskingProxy, text: &str) -> Result<Result<Box<RouteInfo>, NoRoute>, End> {
    let secret = token_secret(&app).await?;
    let Some(token) = connection_token::read(secret, text) else { return Ok(Err(NoRoute::Unknown)) };
    // Subscribe before the first read, so that no change is missed.
    let mut subscription = app.wakeups.subscribe(Topic::Backend(token.backend_id().to_owned()));
    let mut point = app.read_when_possible().await?;
    loop {
        match look(&point.view, point.now_ms, proxy, text, &token)? {
            Route::To(mut route) => {
                // `exact_host` refuses the route on the cluster's subdomains, to protect tenants. Clear it if
                // access tokens are not in use, since namespaces are then not separate tenants.
                route.exact_host &= matches!(app.settings.access, Access::Tokens { .. });
                return Ok(Ok(route));
            }
            Route::Nowhere(reason) => return Ok(Err(reason)),
            Route::Pending => subscription.changed().await,
        }
        point = app.store.local();
    }
}

fn look<R: ReadState>(
    view: &View<R>,
    now_ms: u64,
    proxy: &AskingProxy,
    text: &str,
    token: &Token,
) -> Result<Route, StateError> {
    let id = token.backend_id();
    let backend = view.backend(id)?.filter(|backend| match token {
        Token::Static { .. } => {
            backend.access.static_token.as_deref().is_some_and(|own| connection_token::is_same(own, text))
        }
        // Backend ids can be reused, so reject a token issued before this backend acquired its key.
        Token::Issued(payload) => payload.issued_index >= backend.token.index(),
    });
    let Some(backend) = backend else {
        // Say "ended" only for an issued token. Anyone can forge a static token that names a backend, so the
        // response to one must not reveal whether that backend existed.
        let is_genuine = matches!(token, Token::Issued(_));
        return Ok(Route::Nowhere(if is_genuine { NoRoute::Ended } else { NoRoute::Unknown }));
    };
    // A backend never changes its cluster, so this refusal is final.
    if !proxy.serves(&backend.cluster) {
        return Ok(Route::Nowhere(NoRoute::WrongHost));
    }
    // A backend without its key has ended, even if that is not reported yet. Its address may be reused.
    let key = view.key(backend.key.as_name())?;
    let holds_key = key.is_some_and(|key| key.token == backend.token && key.expires_at_ms > now_ms);
    // An idle termination can still be cancelled, so the lookup waits for its outcome instead of failing.
    let is_ending =
        backend.drone.presence == Presence::Leaving || (backend.is_ending() && !backend.ends_as_idle);
    if !holds_key || is_ending {
        return Ok(Route::Nowhere(NoRoute::Ended));
    }
    if let Token::Issued(payload) = token {
        let (user, issuer) = (payload.user.as_deref(), payload.issuer.as_deref());
        if user.is_some_and(|user| backend.access.is_revoked(user, payload.issued_index))
            || view.is_revoked(&backend.key, user, issuer, payload.issued_index)?
        {
            return Ok(Route::Nowhere(NoRoute::Revoked));
        }
        if now_ms >= payload.expires_at_ms {
            return Ok(Route::Nowhere(NoRoute::Expired));
        }
    }
    Ok(match *backend.state() {
        BackendState::Ready { address } if !backend.ends_as_idle => {
            let proxy_secret = proxy_secret::of(view, backend.token)?;
            Route::To(Box::new(RouteInfo { proxy_secret, ..route(id, backend, address, token) }))
        }
        _ => Route::Pending,
    })
}

fn route(id: &str, backend: BackendRecord, address: SocketAddr, token: &Token) -> RouteInfo {
    let payload = match token {
        Token::Static { .. } => None,
        Token::Issued(payload) => Some(payload),
    };
    RouteInfo {
        save_token: save_token(&backend),
        saves_always: save_mode(&backend) == Some(SaveMode::Always),
        backend_id: id.to_owned(),
        address,
        secret_token: payload.map(|payload| payload.secret.clone()).unwrap_or_default(),
        cluster: backend.cluster,
        user: payload.and_then(|payload| payload.user.clone()),
        user_data: payload.map(|payload| Value::Object(payload.auth.clone())),
        subdomain: backend.access.subdomain,
        ttl_ms: backend.ttl_ms,
        exact_host: !backend.key.namespace.is_empty(),
        proxy_secret: None,
        allowed_origins: Vec::new(),
        key_id: Some(label(&backend.key)),
        holder: payload.map(|payload| TokenHolder {
            backend: id.to_owned(),
            user: payload.user.clone(),
            issuer: payload.issuer.clone(),
            issued_index: payload.issued_index,
            is_key_url: false,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secrets::connection_token::Payload;
    use crate::test_records;
    use holdfast_api::{BackendStatus, TerminationKind, TerminationReason};
    use holdfast_keys::{KeyHolder, KeyRecord};
    use holdfast_state::backends::Revocation;
    use holdfast_tables::codec::encode;
    use holdfast_tables::{MemState, Table, Writes, row_keys};
    use holdfast_types::{DroneId, FencingToken};

    const NOW_MS: u64 = 5_000;
    const ENDED: Route = Route::Nowhere(NoRoute::Ended);

    /// For a proxy of the cluster of [`ready`].
    fn look(view: &View<MemState>, now_ms: u64, text: &str, token: &Token) -> Result<Route, StateError> {
        let proxy = AskingProxy { cluster: "c:1".into(), holds_responses: true };
        super::look(view, now_ms, &proxy, text, token)
    }

    fn ready() -> BackendRecord {
        let address = "10.0.0.1:80".parse().unwrap();
        BackendRecord {
            cluster: "c:1".into(),
            history: vec![(1, BackendState::Ready { address })],
            ..test_records::backend()
        }
    }

    /// The backend `ba-1` and its key, which expires then.
    fn state(backend: &BackendRecord, key_expires_at_ms: u64) -> View<MemState> {
        let key = KeyRecord {
            tag: String::new(),
            holder: KeyHolder::Backend { id: "ba-1".into(), drone_id: DroneId(1) },
            token: FencingToken(9),
            allow_renew: true,
            acquired_at_ms: 0,
            expires_at_ms: key_expires_at_ms,
            indexed_at_ms: key_expires_at_ms,
            claim: None,
            client: None,
            is_managed: false,
            is_stopped: false,
        };
        let mut writes = Writes::new();
        writes.insert((Table::Backends, b"ba-1".to_vec()), Some(encode(backend)));
        writes.insert((Table::Keys, row_keys::pair("", "k")), Some(encode(&key)));
        let mut state = MemState::default();
        state.commit(writes);
        View(state)
    }

    fn issued() -> Token {
        Token::Issued(Payload {
            backend_id: "ba-1".into(),
            user: Some("ann".into()),
            auth: serde_json::Map::new(),
            secret: "own".into(),
            issuer: None,
            expires_at_ms: NOW_MS + 1,
            issued_index: 20,
        })
    }

    fn look_at(backend: &BackendRecord) -> Route {
        look(&state(backend, NOW_MS + 1), NOW_MS, "", &issued()).unwrap()
    }

    #[test]
    fn a_ready_backend_is_found_with_what_the_token_says() {
        let Route::To(route) = look_at(&ready()) else { panic!("{:?}", look_at(&ready())) };
        let expected = serde_json::json!({"backend_id": "ba-1", "address": "10.0.0.1:80", "secret_token": "own",
            "cluster": "c:1", "user": "ann", "user_data": {}, "subdomain": null, "key_id": label(&ready().key),
            "holder": {"backend": "ba-1", "user": "ann", "issued_index": 20}});
        assert_eq!(serde_json::to_value(route).unwrap(), expected);
    }

    #[test]
    fn a_static_token_is_that_of_its_backend_and_has_no_user() {
        let text = connection_token::new_static("ba-1");
        let mut backend = ready();
        backend.access.static_token = Some(text.clone());
        let find = |backend: &BackendRecord, text: &str| {
            let token = connection_token::read(&[0; 32], text).unwrap();
            look(&state(backend, NOW_MS + 1), NOW_MS, text, &token).unwrap()
        };
        let Route::To(route) = find(&backend, &text) else { panic!("no route") };
        assert_eq!((route.secret_token.as_str(), route.user, route.user_data), ("", None, None));
        for (backend, text) in [(&backend, connection_token::new_static("ba-1")), (&ready(), text)] {
            assert_eq!(find(backend, &text), Route::Nowhere(NoRoute::Unknown));
        }
    }

    #[test]
    fn an_expired_or_revoked_token_leads_nowhere() {
        let view = state(&ready(), u64::MAX);
        assert_eq!(look(&view, NOW_MS + 1, "", &issued()).unwrap(), Route::Nowhere(NoRoute::Expired));
        let revoked = |user: &str, index| {
            let mut backend = ready();
            backend.access.revocations.push(Revocation { user: user.into(), index, at_ms: 0 });
            look_at(&backend)
        };
        assert_eq!(revoked("ann", 21), Route::Nowhere(NoRoute::Revoked));
        assert!(matches!(revoked("ann", 20), Route::To(_)), "issued after it");
        assert!(matches!(revoked("bob", 21), Route::To(_)));
    }

    #[test]
    fn a_token_without_a_user_is_never_revoked() {
        let Token::Issued(payload) = issued() else { panic!("a static token") };
        let token = Token::Issued(Payload { user: None, ..payload });
        let mut backend = ready();
        backend.access.revocations.push(Revocation { user: String::new(), index: 21, at_ms: 0 });
        assert!(matches!(look(&state(&backend, NOW_MS + 1), NOW_MS, "", &token).unwrap(), Route::To(_)));
    }

    #[test]
    fn a_backend_that_is_ending_or_lost_its_key_leads_nowhere() {
        let asked = Some((TerminationKind::Soft, TerminationReason::External));
        let ended = BackendState::HardTerminating {
            last_status: BackendStatus::Ready,
            reason: TerminationReason::External,
        };
        let mut leaving = ready();
        leaving.drone.presence = Presence::Leaving;
        for backend in [
            BackendRecord { termination_asked: asked, ..ready() },
            BackendRecord { history: vec![(1, ended)], ..ready() },
            leaving,
            BackendRecord { token: FencingToken(8), ..ready() },
        ] {
            assert_eq!(look_at(&backend), ENDED, "{backend:?}");
        }
        assert_eq!(look(&state(&ready(), NOW_MS), NOW_MS, "", &issued()).unwrap(), ENDED, "expired");
        assert_eq!(look(&View(MemState::default()), 0, "", &issued()).unwrap(), ENDED, "unknown");
    }

    #[test]
    fn a_token_does_not_reach_a_later_backend_with_the_same_id() {
        let Token::Issued(payload) = issued() else { panic!("a static token") };
        let issued_at = |issued_index| {
            let token = Token::Issued(Payload { issued_index, ..payload.clone() });
            look(&state(&ready(), NOW_MS + 1), NOW_MS, "", &token).unwrap()
        };
        assert_eq!(issued_at(ready().token.index() - 1), ENDED);
        assert!(matches!(issued_at(ready().token.index()), Route::To(_)));
    }

    #[test]
    fn only_a_backend_in_a_namespace_is_kept_from_other_subdomains() {
        for (namespace, exact_host) in [("", false), ("shop", true)] {
            let mut backend = ready();
            backend.key.namespace = namespace.into();
            assert_eq!(
                route("ba-1", backend, "10.0.0.1:80".parse().unwrap(), &issued()).exact_host,
                exact_host
            );
        }
    }

    #[test]
    fn a_request_waits_for_what_can_still_become_ready() {
        let asked = Some((TerminationKind::Soft, TerminationReason::Swept));
        let waiting = BackendState::Waiting { address: "10.0.0.1:80".parse().unwrap() };
        for backend in [
            BackendRecord { history: vec![(1, BackendState::Loading)], ..ready() },
            BackendRecord { history: vec![(1, waiting)], ..ready() },
            BackendRecord { termination_asked: asked, ends_as_idle: true, ..ready() },
        ] {
            assert_eq!(look_at(&backend), Route::Pending, "{backend:?}");
        }
    }
}
