//! What a key promises, on real processes.

use futures::StreamExt;
use futures::future::join_all;
use holdfast_api::http::{ConnectRequest, ConnectResponse, DrainResult, KeyInfo};
use holdfast_api::{ApiErrorKind, BackendStatus, KeyConfig, TerminationKind, TerminationReason};
use holdfast_client::ClientError;
use holdfast_tests::harness::{Cluster, EventKind, LONG, SHORT, wait_slowly, wait_until};
use reqwest::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

fn key(namespace: &str, name: &str, tag: &str) -> KeyConfig {
    KeyConfig { name: name.to_owned(), namespace: namespace.to_owned(), tag: tag.to_owned() }
}

fn kind(error: &ClientError) -> ApiErrorKind {
    error.kind().unwrap_or_else(|| panic!("not a refusal: {error}"))
}

/// Each step has keys of its own. The first needs an empty cluster, and the last drains the drone.
#[tokio::test]
async fn a_connect_acquires_a_free_key_and_finds_a_held_one() {
    let cluster = Cluster::builder().no_elections().start().await;
    another_tag_is_refused_and_changes_nothing(&cluster).await;
    the_same_key_twice_is_the_same_backend(&cluster).await;
    another_namespace_is_another_backend(&cluster).await;
    a_backend_gets_the_environment_of_the_contract_whatever_the_user_sets(&cluster).await;
    a_backend_id_is_used_once(&cluster).await;
    without_a_key_the_answer_names_a_random_one(&cluster).await;
    an_idempotency_key_replays_the_answer_and_refuses_another_request(&cluster).await;
}

async fn the_same_key_twice_is_the_same_backend(cluster: &Cluster) {
    let first = cluster.connect_ready("twice").await;
    assert!(first.spawned);
    for index in 0..3 {
        let again: ConnectResponse =
            cluster.http.connect(&cluster.url(index), &cluster.backend().request("twice")).await.ok();
        assert!(!again.spawned);
        assert_eq!(again.backend_id, first.backend_id);
        assert_eq!(again.fencing_token, first.fencing_token);
        assert_eq!(again.status, BackendStatus::Ready);
        assert!(again.address.is_some() && again.drone.as_deref() == Some("dr-0"));
    }
    // To a held key no spawn_config is needed; to a free one it is.
    let held = ConnectRequest::default().with_key(key("", "twice", ""));
    assert_eq!(cluster.client().connect_key(&held).await.unwrap().backend_id, first.backend_id);
    let free = ConnectRequest::default().with_key(key("", "free", ""));
    let refused = cluster.http.connect(&cluster.url(1), &free).await;
    refused.refused(ApiErrorKind::KeyUnheldNoSpawnConfig);
    assert_eq!(cluster.journal.kinds("twice"), [EventKind::Start]);
}

async fn another_tag_is_refused_and_changes_nothing(cluster: &Cluster) {
    let request = cluster.backend().request_for(key("", "tagged", "blue"));
    let first = cluster.client().connect_key(&request).await.unwrap();
    cluster.wait_status(&first.backend_id, BackendStatus::Ready).await;
    let before = cluster.key("tagged").await.unwrap();
    let begin = Instant::now();
    for (index, tag) in ["green", "", "Blue"].into_iter().enumerate() {
        let other = cluster.backend().request_for(key("", "tagged", tag));
        cluster.http.connect(&cluster.url(index), &other).await.refused(ApiErrorKind::KeyHeld);
    }
    assert!(begin.elapsed() < SHORT, "a wrong tag is said at once, without waiting");
    let after = cluster.key("tagged").await.unwrap();
    assert_eq!((after.tag.as_str(), &after.backend, after.token), ("blue", &before.backend, before.token));
    assert_eq!(cluster.keys().await.len(), 1);
    assert_eq!(cluster.journal.events().len(), 1);
}

async fn another_namespace_is_another_backend(cluster: &Cluster) {
    let client = cluster.client();
    let mut backends = BTreeSet::new();
    // The last two differ only in where the namespace ends.
    for (namespace, name) in [("", "k"), ("a", "k"), ("b", "k"), ("x", "yz"), ("xy", "z")] {
        let answer =
            client.connect_key(&cluster.backend().request_for(key(namespace, name, ""))).await.unwrap();
        assert!(answer.spawned, "{namespace}/{name}");
        assert_eq!(answer.key, key(namespace, name, ""));
        cluster.wait_status(&answer.backend_id, BackendStatus::Ready).await;
        backends.insert(answer.backend_id);
    }
    assert_eq!(backends.len(), 5);
    let in_a = client.get_key("k", "a").await.unwrap();
    assert_eq!(in_a.namespace, "a");
    cluster.journal.assert_no_overlap();
}

async fn without_a_key_the_answer_names_a_random_one(cluster: &Cluster) {
    let mut names = BTreeSet::new();
    for index in 0..3 {
        let request = ConnectRequest::default()
            .with_spawn_config(cluster.backend().spawn_config(&format!("none-{index}")));
        let answer: ConnectResponse = cluster.http.connect(&cluster.url(index), &request).await.ok();
        assert!(answer.spawned && answer.key.name.starts_with("lk-"), "{answer:?}");
        let held = cluster.key(&answer.key.name).await.unwrap();
        assert_eq!(held.backend, answer.backend_id);
        // The name is good for a later connect.
        let again = ConnectRequest::default().with_key(answer.key.clone());
        assert_eq!(cluster.client().connect_key(&again).await.unwrap().backend_id, answer.backend_id);
        names.insert(answer.key.name);
    }
    assert_eq!(names.len(), 3);
}

#[tokio::test]
async fn a_token_stays_through_renewals_and_grows_with_the_next_acquisition() {
    let cluster =
        Cluster::builder().controllers(1).lease("renew=600ms,soft=4s,hard=4500ms,expiry=6s").start().await;
    let client = cluster.client();
    let first = cluster.connect_ready("k").await;
    let said = cluster.ask(&first.backend_id).await;
    assert_eq!(said["SESSION_BACKEND_FENCING_TOKEN"], first.fencing_token.to_string());
    let acquired = cluster.key("k").await.unwrap();
    assert_eq!(acquired.token, first.fencing_token);
    // Beyond the first expiry.
    let renewed: KeyInfo = wait_slowly("the key lives by renewal", LONG, async || {
        let now = cluster.key("k").await.expect("a renewed key does not expire");
        if now.expires_at > acquired.acquired_at + 2 * 6_000 { Ok(now) } else { Err(now) }
    })
    .await;
    assert_eq!(
        (renewed.token, renewed.acquired_at, &renewed.backend),
        (acquired.token, acquired.acquired_at, &acquired.backend)
    );
    assert_eq!(cluster.ask(&first.backend_id).await["instance"], said["instance"]);

    client.terminate(&first.backend_id, TerminationKind::Soft).await.unwrap();
    let second = cluster.connect_ready("k").await;
    assert!(second.spawned && second.backend_id != first.backend_id);
    assert!(second.fencing_token > first.fencing_token);
    let said = cluster.ask(&second.backend_id).await;
    assert_eq!(said["SESSION_BACKEND_FENCING_TOKEN"], second.fencing_token.to_string());
    assert_eq!(said["SESSION_BACKEND_ID"], second.backend_id);
    cluster.journal.assert_no_overlap();
}

async fn a_backend_gets_the_environment_of_the_contract_whatever_the_user_sets(cluster: &Cluster) {
    let backend = cluster
        .backend()
        .env("MINE", "yes")
        .env("PORT", "1")
        .env("SESSION_BACKEND_ID", "forged")
        .env("SESSION_BACKEND_KEY", "forged")
        .env("SESSION_BACKEND_FENCING_TOKEN", "999999999");
    let mut request = backend.request_for(key("space-of-keys", "the key ☃", "tag-of-key"));
    request.spawn_config.as_mut().unwrap().use_static_token = true;
    let answer = cluster.client().connect_key(&request).await.unwrap();
    let info = cluster.wait_status(&answer.backend_id, BackendStatus::Ready).await;
    let said = cluster.ask(&answer.backend_id).await;
    assert_eq!(said["MINE"], "yes");
    assert_eq!(said["PORT"], info.address.unwrap().port().to_string());
    assert_eq!(said["SESSION_BACKEND_ID"], answer.backend_id);
    assert_eq!(said["SESSION_BACKEND_KEY"], "the key ☃");
    assert_eq!(said["SESSION_BACKEND_FENCING_TOKEN"], answer.fencing_token.to_string());
    assert_eq!(said["SESSION_BACKEND_STATIC_TOKEN"], answer.token);
    for (name, value) in said.as_object().unwrap() {
        let value = value.to_string();
        assert!(!value.contains("space-of-keys") && !value.contains("tag-of-key"), "{name}={value}");
        // The drone's settings stay with the drone.
        let own = ["HOLDFAST_BACKEND_DIR", "HOLDFAST_KEY_ID", "HOLDFAST_PROXY_SECRET", "HOLDFAST_SOCKET"];
        assert!(!name.starts_with("HOLDFAST") || own.contains(&name.as_str()), "{name}");
    }
}

/// Each step has keys of its own. The last drains both drones.
#[tokio::test]
async fn a_key_is_held_until_its_backend_has_ended() {
    let cluster = Cluster::builder().no_elections().drones(2).start().await;
    every_state_is_reported_in_order_and_terminated_frees_the_key_at_once(&cluster).await;
    a_backend_that_ignores_a_soft_end_keeps_its_key_until_a_hard_one(&cluster).await;
    a_connect_waits_for_an_ending_backend_and_acquires_its_key(&cluster).await;
    a_draining_drone_takes_no_new_backends_and_keeps_those_it_has(&cluster).await;
}

async fn every_state_is_reported_in_order_and_terminated_frees_the_key_at_once(cluster: &Cluster) {
    use BackendStatus as S;
    let client = cluster.client();
    for (name, end, states) in [
        ("soft", Some(TerminationKind::Soft), &[S::Terminating, S::Terminated][..]),
        ("hard", Some(TerminationKind::Hard), &[S::HardTerminating, S::Terminated]),
        ("by-itself", None, &[S::Terminated]),
    ] {
        let backend = cluster.backend();
        let backend = if end.is_none() { backend.exit_after_ms(3_000) } else { backend };
        let answer = client.connect_key(&backend.request(name)).await.unwrap();
        let mut stream = std::pin::pin!(client.status_stream(&answer.backend_id));
        let mut seen = Vec::new();
        let mut last_time = 0;
        while let Some(message) = tokio::time::timeout(LONG, stream.next()).await.expect("a next status") {
            let message = message.unwrap();
            assert!(message.time >= last_time);
            last_time = message.time;
            seen.push(message.status);
            match (message.status, end) {
                (S::Ready, Some(end)) => client.terminate(&answer.backend_id, end).await.unwrap(),
                (S::Terminated, _) => {
                    let reason = end.map(|_| TerminationReason::External);
                    assert_eq!((message.termination_kind, message.termination_reason), (end, reason));
                    // Not soon: now.
                    assert_eq!(cluster.key(name).await, None);
                }
                _ => {}
            }
        }
        let alive = [S::Scheduled, S::Loading, S::Starting, S::Waiting, S::Ready];
        assert_eq!(seen, [&alive, states].concat(), "{name}");
    }
    assert_eq!(cluster.journal.kinds("soft"), [EventKind::Start, EventKind::Term, EventKind::Stop]);
    assert_eq!(cluster.journal.kinds("hard"), [EventKind::Start]);
    assert_eq!(cluster.journal.kinds("by-itself"), [EventKind::Start, EventKind::Stop]);
}

async fn a_backend_that_ignores_a_soft_end_keeps_its_key_until_a_hard_one(cluster: &Cluster) {
    let client = cluster.client();
    let answer = client.connect_key(&cluster.backend().ignoring_sigterm().request("stubborn")).await.unwrap();
    cluster.wait_status(&answer.backend_id, BackendStatus::Ready).await;
    client.terminate(&answer.backend_id, TerminationKind::Soft).await.unwrap();
    cluster.wait_status(&answer.backend_id, BackendStatus::Terminating).await;
    cluster.journal.wait_for(&answer.backend_id, EventKind::Term, SHORT).await;
    assert_eq!(cluster.key("stubborn").await.unwrap().backend, answer.backend_id);
    client.terminate(&answer.backend_id, TerminationKind::Hard).await.unwrap();
    let end = cluster.wait_status(&answer.backend_id, BackendStatus::Terminated).await;
    assert_eq!(end.termination_kind, Some(TerminationKind::Hard));
    assert_eq!(end.exit_code, Some(137));
    assert_eq!(cluster.key("stubborn").await, None);
    // Of a backend that has ended nothing more can be asked, and nothing is wrong with asking.
    client.terminate(&answer.backend_id, TerminationKind::Hard).await.unwrap();
    assert_eq!(cluster.journal.kinds("stubborn"), [EventKind::Start, EventKind::Term]);
}

async fn an_idempotency_key_replays_the_answer_and_refuses_another_request(cluster: &Cluster) {
    let keys_before = cluster.keys().await.len();
    let request = ConnectRequest::default().with_spawn_config(cluster.backend().spawn_config("none"));
    let body = serde_json::to_value(&request).unwrap();
    let connect = |index: usize| format!("{}/ctrl/connect", cluster.url(index));
    let headers = [("idempotency-key", "once")];
    let first = cluster.http.post_with(&connect(0), &body, &headers).await;
    assert!(!first.replayed());
    let first: ConnectResponse = first.ok();
    for index in 0..3 {
        let again = cluster.http.post_with(&connect(index), &body, &headers).await;
        assert!(again.replayed(), "{again:?}");
        let again: ConnectResponse = again.ok();
        assert_eq!(
            (&again.backend_id, &again.key, again.fencing_token, again.spawned),
            (&first.backend_id, &first.key, first.fencing_token, first.spawned)
        );
    }
    let mut other = body.clone();
    other["user"] = json!("ann");
    let refused = cluster.http.post_with(&connect(1), &other, &headers).await;
    assert!(refused.refused(ApiErrorKind::InvalidRequest).message.contains("Idempotency-Key"));
    assert_eq!(cluster.keys().await.len(), keys_before + 1);

    // Any request can carry one.
    cluster.wait_status(&first.backend_id, BackendStatus::Ready).await;
    let url = format!("{}/ctrl/c/{}/d/dr-0/drain", cluster.url(2), cluster.name);
    for replayed in [false, true] {
        let answer = cluster.http.post_with(&url, &json!(null), &[("idempotency-key", "drain")]).await;
        assert_eq!(answer.replayed(), replayed);
        assert!(answer.ok::<DrainResult>().updated, "the recorded answer, not a new one");
    }
    let again: DrainResult = cluster.http.post(&url, &json!(null)).await.ok();
    assert!(!again.updated);
}

async fn a_connect_waits_for_an_ending_backend_and_acquires_its_key(cluster: &Cluster) {
    let client = cluster.client();
    // It is ending until the test kills it.
    let backend = cluster.backend().ignoring_sigterm();
    let first = client.connect_key(&backend.request("k")).await.unwrap();
    cluster.wait_status(&first.backend_id, BackendStatus::Ready).await;
    client.terminate(&first.backend_id, TerminationKind::Soft).await.unwrap();
    cluster.journal.wait_for(&first.backend_id, EventKind::Term, SHORT).await;

    let no_wait = backend.request("k").with_wait_ms(0);
    let refused = cluster.http.connect(&cluster.url(0), &no_wait).await.refused(ApiErrorKind::KeyHeld);
    assert!(refused.message.contains(&first.backend_id), "{refused:?}");
    let other_tag = backend.request_for(key("", "k", "other"));
    cluster.http.connect(&cluster.url(1), &other_tag).await.refused(ApiErrorKind::KeyHeld);

    // All of them wait, at every controller; one of them spawns.
    let waiting = (0..9).map(|i| {
        let (http, url, request) = (cluster.http.clone(), cluster.url(i % 3), backend.request("k"));
        async move { http.connect(&url, &request).await.ok::<ConnectResponse>() }
    });
    let kill = async {
        // Long enough for them to be waiting; one that asks later gets the same answer.
        tokio::time::sleep(Duration::from_millis(300)).await;
        client.terminate(&first.backend_id, TerminationKind::Hard).await.unwrap();
    };
    let (answers, ()) = tokio::join!(join_all(waiting), kill);
    assert_eq!(answers.iter().filter(|answer| answer.spawned).count(), 1);
    for answer in &answers {
        assert_eq!(answer.backend_id, answers[0].backend_id);
        assert!(answer.fencing_token > first.fencing_token);
    }
    cluster.wait_status(&answers[0].backend_id, BackendStatus::Ready).await;
    cluster.journal.assert_no_overlap();
    assert_eq!(cluster.journal.kinds("k"), [EventKind::Start, EventKind::Term, EventKind::Start]);
}

async fn a_draining_drone_takes_no_new_backends_and_keeps_those_it_has(cluster: &Cluster) {
    let client = cluster.client();
    let mut on_first = None;
    for i in 0..8 {
        let answer = cluster.connect_ready(&format!("before-{i}")).await;
        if answer.drone.as_deref() == Some("dr-0") {
            on_first = Some(answer);
        }
    }
    let on_first = on_first.expect("the drone with fewer backends is chosen, so both got some");
    assert!(client.drain(&cluster.name, "dr-0").await.unwrap().updated);
    assert!(!client.drain(&cluster.name, "dr-0").await.unwrap().updated);
    for i in 0..8 {
        let answer = client.connect_key(&cluster.backend().request(&format!("after-{i}"))).await.unwrap();
        assert_eq!(answer.drone.as_deref(), Some("dr-1"));
    }
    assert_eq!(
        cluster.wait_status(&on_first.backend_id, BackendStatus::Ready).await.status,
        BackendStatus::Ready
    );
    assert!(client.drain(&cluster.name, "dr-1").await.unwrap().updated);
    let none = cluster.http.connect(&cluster.url(0), &cluster.backend().request("none")).await;
    none.refused(ApiErrorKind::NoDroneAvailable);
    assert_eq!(cluster.key("none").await, None);
    let state = client.cluster_state(&cluster.name).await.unwrap();
    assert!(state.drones.len() == 2 && state.drones.iter().all(|drone| drone.draining && drone.ready));
}

#[tokio::test]
async fn a_key_whose_renewal_is_prevented_ends_on_the_timeline() {
    let lease = "renew=800ms,soft=3s,hard=5s,expiry=7s";
    let cluster = Cluster::builder().controllers(1).drones(2).lease(lease).start().await;
    let client = cluster.client();
    let backend = cluster.backend().ignoring_sigterm();
    let first = client.connect_key(&backend.request("k")).await.unwrap();
    cluster.wait_status(&first.backend_id, BackendStatus::Ready).await;
    client.prevent_renewal("k", "").await.unwrap();
    let prevented = cluster.key("k").await.unwrap();
    assert!(!prevented.allow_renew && prevented.backend == first.backend_id);

    let term = cluster.journal.wait_for(&first.backend_id, EventKind::Term, SHORT).await;
    let end = cluster.wait_status(&first.backend_id, BackendStatus::Terminated).await;
    assert_eq!(end.termination_reason, Some(TerminationReason::KeyExpired));
    assert_eq!(end.termination_kind, Some(TerminationKind::Hard));
    assert!(end.status_at <= prevented.expires_at, "it ended before its key could: {end:?} {prevented:?}");

    let second = client.connect_key(&backend.request("k")).await.unwrap();
    cluster.wait_status(&second.backend_id, BackendStatus::Ready).await;
    assert!(second.spawned && second.fencing_token > first.fencing_token);
    assert!(cluster.key("k").await.unwrap().allow_renew);
    // It got the signal at the soft deadline, two seconds before it was killed, and may have noted it late.
    let started = cluster.journal.wait_for(&second.backend_id, EventKind::Start, SHORT).await;
    assert!(started.boot_ms >= term.boot_ms + 900, "{term:?} {started:?}");
    cluster.journal.assert_no_overlap();

    // Allowed again in time, nothing happens to it.
    client.prevent_renewal("k", "").await.unwrap();
    client.allow_renewal("k", "").await.unwrap();
    let from = cluster.key("k").await.unwrap();
    wait_slowly("the key is renewed past the soft deadline", SHORT, async || {
        let now = cluster.key("k").await.unwrap();
        if now.expires_at > from.expires_at + 3_000 { Ok(()) } else { Err(now) }
    })
    .await;
    assert_eq!(cluster.key("k").await.unwrap().backend, second.backend_id);
}

#[tokio::test]
async fn a_key_is_revoked_only_after_its_expiry() {
    let mut cluster = Cluster::builder().lease("renew=1s,soft=3s,hard=3500ms,expiry=5s").start().await;
    let first = cluster.connect_ready("k").await;
    let url = |index: usize| format!("{}/ctrl/key?name=k", cluster.url(index));
    for index in 0..3 {
        let refused = cluster.http.ask(Method::DELETE, &url(index), &[], None).await;
        refused.refused(ApiErrorKind::KeyNotExpired);
    }
    let urls = [url(0), url(1), url(2)];
    cluster.drones[0].kill9();
    let last = cluster.key("k").await.expect("a key outlives its drone");
    wait_until("the key is gone", LONG, async || {
        let before = cluster.info().await.cluster_time;
        let answer = cluster.http.ask(Method::DELETE, &urls[1], &[], None).await;
        let after = cluster.info().await.cluster_time;
        if answer.status == 409 {
            // The sweep comes once a second, and the last renewal may have been in flight.
            assert!(before < last.expires_at + 5_000, "expired, and still there: {answer:?}");
            answer.refused(ApiErrorKind::KeyNotExpired);
            return Err(answer);
        }
        if answer.status == 503 {
            answer.refused(ApiErrorKind::NoLeader);
            return Err(answer);
        }
        // Revoked here, or swept already; in either case not early.
        assert!(after >= last.expires_at, "{after} is before the expiry of {last:?}: {answer:?}");
        assert!(answer.status.is_success() || answer.status == 404, "{answer:?}");
        Ok(())
    })
    .await;
    assert_eq!(cluster.key("k").await, None);
    let ended = cluster.wait_status(&first.backend_id, BackendStatus::Terminated).await;
    assert_eq!(ended.termination_reason, Some(TerminationReason::Lost));
    cluster.restart_drone(0);
    cluster.wait_drone(0).await;
    let second = cluster.connect_ready("k").await;
    assert!(second.fencing_token > first.fencing_token);
    cluster.journal.assert_no_overlap();
}

async fn a_backend_id_is_used_once(cluster: &Cluster) {
    let client = cluster.client();
    let keys_before = cluster.keys().await.len();
    let backend = cluster.backend().id("my-own-id");
    let first = client.connect_key(&backend.request("first-use")).await.unwrap();
    assert_eq!(first.backend_id, "my-own-id");
    cluster.wait_status("my-own-id", BackendStatus::Ready).await;
    // For its own key it is that backend; for another key it is refused, also after its end.
    assert_eq!(client.connect_key(&backend.request("first-use")).await.unwrap().backend_id, "my-own-id");
    assert_eq!(
        kind(&client.connect_key(&backend.request("second-use")).await.unwrap_err()),
        ApiErrorKind::BackendIdUsed
    );
    client.terminate("my-own-id", TerminationKind::Hard).await.unwrap();
    cluster.wait_free("first-use").await;
    assert_eq!(
        kind(&client.connect_key(&backend.request("first-use")).await.unwrap_err()),
        ApiErrorKind::BackendIdUsed
    );
    assert_eq!(cluster.keys().await.len(), keys_before);
}

#[tokio::test]
async fn a_connect_without_a_drone_or_cluster_leaves_the_key_free() {
    let mut cluster = Cluster::builder().no_default_cluster().start().await;
    let backend = cluster.backend();
    let at = |index| cluster.url(index);
    let answer = cluster.http.connect(&at(0), &backend.request("k")).await;
    answer.refused(ApiErrorKind::NoClusterProvided);
    let elsewhere = backend.clone().cluster("elsewhere:1");
    cluster.http.connect(&at(1), &elsewhere.request("k")).await.refused(ApiErrorKind::NoDroneAvailable);
    let pool = backend.clone().cluster(&cluster.name).pool("gpu");
    cluster.http.connect(&at(2), &pool.request("k")).await.refused(ApiErrorKind::NoDroneAvailable);
    assert_eq!(cluster.key("k").await, None);

    // The client continues to ask until there is a drone.
    cluster.drones[0].kill9();
    cluster.drones[0].set_flag("--pool", "gpu");
    let (client, request) = (cluster.client(), pool.request("k"));
    let connect = tokio::spawn(async move { client.connect_key(&request).await });
    cluster.restart_drone(0);
    assert!(connect.await.unwrap().unwrap().spawned);
}
