use super::*;
use crate::secrets::connection_token;
use holdfast_api::BackendStatus;
use holdfast_api::Deadlines;
use holdfast_api::drone::{AcquiredKey, Action, ActionMessage, MessageToDrone};
use holdfast_api::limits::{
    KEY_NAME_BYTES_MAX, KEY_NAMESPACE_BYTES_MAX, KEY_TAG_BYTES_MAX, NAME_BYTES_MAX, WAIT_MS_DEFAULT,
    WAIT_MS_MAX,
};
use holdfast_state::entry::Outcome;
use holdfast_types::FencingToken;
use serde_json::json;

fn holder(tag: &str, state: BackendState) -> Holder {
    Holder {
        is_waited_for: state.status() >= BackendStatus::Terminating,
        key: KeyConfig { name: "k".into(), namespace: String::new(), tag: tag.into() },
        backend_id: "ba-1".into(),
        cluster: "c.example".into(),
        drone: "dr-a".into(),
        token: FencingToken(17),
        state,
        termination_asked: None,
        static_token: None,
        secret_token: "secret".into(),
        subdomain: None,
    }
}

fn planned(request: Value, default_cluster: Option<&str>) -> Result<Plan, Failure> {
    Plan::new(serde_json::from_value(request).unwrap(), default_cluster, None)
}

#[test]
fn a_held_key_is_found_waited_for_or_refused() {
    let at = AsOf { now_ms: 5, index: 9 };
    let ready = holder("t", BackendState::Ready { address: "127.0.0.1:1".parse().unwrap() });
    let done = |spawned| ConnectState::Done {
        holder: Box::new(ready.clone()),
        spawned,
        own_ttl_ms: None,
        as_of: at,
        replayed: false,
    };
    let step = |outcome: Outcome, at, replayed| Ok::<_, Failure>(step(outcome.reply()?, at, replayed));
    assert_eq!(step(Outcome::Found(ready.clone()), at, false), Ok(done(false)));
    assert_eq!(step(Outcome::Acquired(ready.clone()), at, false), Ok(done(true)));
    assert_eq!(step(Outcome::Leaving(ready.clone()), at, false), Ok(ConnectState::Leaving(Box::new(ready))));
    let refused = step(Outcome::Refused(Refusal::Held { holder: "cron".into() }), at, false).unwrap_err();
    assert!(refused.kind == ApiErrorKind::KeyHeld && refused.message.contains("cron"));
}

#[test]
fn a_missing_key_is_generated_and_a_missing_cluster_is_the_default() {
    let spawn = json!({"spawn_config": {"executable": {"command": ["x"]}}});
    let plan = planned(spawn.clone(), Some("c:1")).unwrap();
    assert!(plan.key.name.starts_with("lk-") && plan.key_is_generated);
    assert_eq!(plan.spawn.as_ref().unwrap().cluster, "c:1");
    let failure = planned(spawn, None).unwrap_err();
    assert_eq!(failure.kind, ApiErrorKind::NoClusterProvided);
    assert!(planned(json!({"key": {"name": "k"}}), None).unwrap().spawn.is_none());
}

fn spawning(executable: Value) -> Value {
    json!({"spawn_config": {"executable": executable}})
}

/// An executable of `levels` levels and one more.
fn nested(levels: usize) -> Value {
    let deep = (0..levels).fold(json!(1), |inner, _| json!([inner]));
    json!({"command": ["x"], "more": deep})
}

#[test]
fn the_largest_spawn_reaches_the_drone() {
    let fill = EXECUTABLE_BYTES_MAX - r#"{"command":["","",""]}"#.len();
    // Linux allows no longer argument than half of it.
    let argument = "x".repeat(fill / 3);
    let largest = json!({"command": [argument, argument, "x".repeat(fill - 2 * (fill / 3))]});
    for executable in [largest, nested(EXECUTABLE_DEPTH_MAX - 1)] {
        let mut value = spawning(executable);
        let quotes = |count| "\"".repeat(count);
        value["key"] = json!({"name": quotes(KEY_NAME_BYTES_MAX), "namespace": quotes(KEY_NAMESPACE_BYTES_MAX),
                              "tag": quotes(KEY_TAG_BYTES_MAX)});
        let plan = planned(value, Some("c:1")).unwrap();
        let spawn = plan.spawn.unwrap();
        let deadlines =
            Deadlines { renew_at: i64::MIN, soft_terminate_at: i64::MIN, hard_terminate_at: i64::MIN };
        let message = MessageToDrone::Action(ActionMessage {
            action_id: format!("ak-{}-{}", u64::MAX, u32::MAX),
            backend_id: "b".repeat(NAME_BYTES_MAX),
            drone_id: i32::MIN,
            action: Action::Spawn {
                executable: spawn.launch().executable_with(spawn.launch().options()).unwrap(),
                key: AcquiredKey { key: plan.key, deadlines, token: u64::MAX },
                static_token: Some(ids::secret()),
                incarnation: Some("i".repeat(128)),
            },
            idle_as_of: None,
            scheduled_token: None,
        });
        let text = serde_json::to_string(&message).unwrap();
        assert!(text.len() <= EXECUTABLE_BYTES_MAX + SPAWN_EXTRA_BYTES_MAX, "{}", text.len());
        assert_eq!(serde_json::from_str::<MessageToDrone>(&text).unwrap(), message);
    }
}

#[test]
fn a_longer_wait_is_capped() {
    let wait = |value| planned(value, None).unwrap().wait;
    assert_eq!(wait(json!({"wait_ms": u64::MAX})), Duration::from_millis(WAIT_MS_MAX));
    assert_eq!(wait(json!({"wait_ms": 7})), Duration::from_millis(7));
    assert_eq!(wait(json!({})), Duration::from_millis(WAIT_MS_DEFAULT));
}

#[test]
fn by_default_a_connect_outwaits_a_backend_that_ignores_sigterm() {
    let grace = Duration::from_millis(RunOptions::default().grace_ms().unsigned_abs());
    assert!(planned(json!({}), None).unwrap().wait >= grace + Duration::from_secs(5));
}

#[test]
fn bad_fields_are_named() {
    let numbers = format!(r#"{{"command":["x"],"more":[1{}]}}"#, ",1e15".repeat(20_000));
    assert!(numbers.len() < EXECUTABLE_BYTES_MAX / 2);
    for (value, named) in [
        (json!({"key": {"name": ""}}), "key.name"),
        (json!({"key": {"name": "a\nb"}}), "key.name"),
        (json!({"key": {"name": "k", "tag": "x".repeat(257)}}), "key.tag"),
        (json!({"auth": {"a": "x".repeat(5000)}}), "auth"),
        (spawning(json!({"command": ["x".repeat(EXECUTABLE_BYTES_MAX)]})), "spawn_config.executable"),
        // Short as it came, long as it is kept.
        (spawning(serde_json::from_str(&numbers).unwrap()), "spawn_config.executable"),
        (spawning(nested(EXECUTABLE_DEPTH_MAX)), "spawn_config.executable"),
        (json!({"spawn_config": {"executable": {}}}), "spawn_config.executable"),
    ] {
        let failure = planned(value, Some("c:1")).unwrap_err();
        assert_eq!(failure.kind, ApiErrorKind::InvalidRequest);
        assert!(failure.message.starts_with(named), "{}", failure.message);
    }
}

#[test]
fn urls_are_https_unless_the_cluster_has_another_port() {
    assert_eq!(url("c.example", None, "t"), "https://c.example/t/");
    assert_eq!(url("c.example:443", Some("s"), "t"), "https://s.c.example:443/t/");
    assert_eq!(url("127.0.0.1:9090", None, "t"), "http://127.0.0.1:9090/t/");
    assert_eq!(url("[::1]", None, "t"), "https://[::1]/t/");
}

#[test]
fn only_a_ready_backend_has_an_address_in_the_answer() {
    let address = "127.0.0.1:80".parse().unwrap();
    let issued = || Issued { token: "t".into(), secret: None, expires_at_ms: None };
    let answer = |state| respond("http://c1", holder("", state), false, issued(), 60_000);
    let waiting = answer(BackendState::Waiting { address });
    assert_eq!((waiting.address, waiting.status), (None, BackendStatus::Waiting));
    let ready = answer(BackendState::Ready { address });
    assert_eq!((ready.address, ready.fencing_token), (Some(address), 17));
    assert_eq!(ready.status_url, "http://c1/pub/b/ba-1/status");
    assert_eq!(ready.url, "https://c.example/t/");
}

#[test]
fn each_connect_gets_a_token_and_a_secret_of_its_own_unless_it_is_static() {
    let plan = planned(json!({"key": {"name": "k"}, "user": "ann"}), None).unwrap();
    let found = holder("", BackendState::Loading);
    let issue = |plan: &Plan, holder: &Holder| {
        let issued =
            plan.visitor.issue_token(&[1; 32], holder, false, AsOf { now_ms: 5, index: 19 }).unwrap();
        (issued.token, issued.secret)
    };
    let (one, secret) = issue(&plan, &found);
    let (other, other_secret) = issue(&plan, &found);
    assert!(one != other && secret != other_secret);
    let Some(connection_token::Token::Issued(payload)) = connection_token::read(&[1; 32], &one) else {
        panic!("{one}")
    };
    assert_eq!((payload.backend_id.as_str(), payload.user.as_deref()), ("ba-1", Some("ann")));
    assert_eq!((Some(payload.secret), payload.issued_index), (secret, 19));
    let newer = Holder { token: FencingToken(20), ..found.clone() };
    let read = connection_token::read(&[1; 32], &issue(&plan, &newer).0);
    assert!(matches!(read, Some(connection_token::Token::Issued(payload)) if payload.issued_index == 20));
    assert_eq!(payload.expires_at_ms, 5 + 60 * 60 * 1000);
    let fixed = Holder { static_token: Some("s.fixed".into()), ..found };
    assert_eq!(issue(&planned(json!({}), None).unwrap(), &fixed), ("s.fixed".to_owned(), None));
}
