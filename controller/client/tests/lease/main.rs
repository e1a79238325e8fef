//! A program's lease against controllers that answer in known ways.

#![allow(clippy::unwrap_used, reason = "a panic is a failed test")]

mod hold;
mod outages;
mod rounds;

use axum::response::Response;
use holdfast_client::types::{AcquireLock, ApiErrorKind};
use holdfast_client::{Client, Lease, LeaseState, Lost, RequestOptions};
use holdfast_fake_controller::{Fake, json, led_by, refusal, retry_after};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

const LEASE: &str = r#"{"token":7,"renew_in_ms":1000,"soft_in_ms":4000,"hard_in_ms":4500}"#;

fn job() -> AcquireLock {
    AcquireLock { name: "job".to_owned(), holder: "test".to_owned(), ..AcquireLock::default() }
}

async fn acquired(controller: &Fake) -> Lease {
    Lease::acquire(&Client::new(vec![controller.url.clone()]).unwrap(), &job()).await.unwrap()
}

#[tokio::test]
async fn a_lease_is_renewed_until_its_token_is_refused() {
    let asked = Arc::new(AtomicUsize::new(0));
    let controller = Fake::start(move |_, _| match asked.fetch_add(1, Ordering::Relaxed) {
        ..5 => json(LEASE),
        _ => refusal(ApiErrorKind::NotHolder),
    })
    .await;
    let began = Instant::now();
    let lease = acquired(&controller).await;
    assert!(lease.is_held() && lease.token() == 7);
    assert_eq!(lease.lost().await, Lost::NotHolder);
    // Longer than a lease that is not renewed.
    assert!(began.elapsed().as_millis() > 4500 && !lease.is_held() && lease.left().is_zero());
}

/// A wait outlasts the deadline for attempts.
#[tokio::test]
async fn a_wait_that_breaks_off_begins_again_however_long_it_was() {
    let asked = Arc::new(AtomicUsize::new(0));
    let controller = Fake::start(move |_, _| match asked.fetch_add(1, Ordering::Relaxed) {
        0 => refusal(ApiErrorKind::NoLeader),
        _ => json(LEASE),
    })
    .await;
    let options = RequestOptions { deadline_ms: 0, ..RequestOptions::default() };
    let client = Client::new(vec![controller.url.clone()]).unwrap().with_options(options);
    let request = AcquireLock {
        name: "job".into(),
        holder: "test".into(),
        wait_ms: Some(60_000),
        ..AcquireLock::default()
    };
    assert_eq!(client.acquire_lock(&request).await.unwrap().token, 7);
}

/// The first answer says that it was to be renewed at once, so it is late however fast it comes.
#[tokio::test]
async fn a_lock_whose_answer_comes_late_is_renewed_or_refused() {
    for is_held in [true, false] {
        let controller = Fake::start(move |number, _| match number {
            0 => json(r#"{"token":7,"renew_in_ms":0,"soft_in_ms":10,"hard_in_ms":20}"#),
            _ if is_held => json(r#"{"token":7,"renew_in_ms":30000,"soft_in_ms":40000,"hard_in_ms":50000}"#),
            _ => refusal(ApiErrorKind::NotHolder),
        })
        .await;
        let client = Client::new(vec![controller.url.clone()]).unwrap();
        let request = AcquireLock { name: "job".into(), holder: "test".into(), ..AcquireLock::default() };
        let lock = client.acquire_lock(&request).await;
        assert_eq!(controller.lines(), ["POST /ctrl/key/acquire", "POST /ctrl/key/renew"]);
        match lock {
            Ok(lock) => assert!(is_held && lock.token == 7 && lock.renew_in_ms >= 30_000, "{lock:?}"),
            Err(error) => assert!(!is_held && error.kind() == Some(ApiErrorKind::NotHolder), "{error}"),
        }
    }
}

/// The leader accepts connections and says nothing, like a stopped process. An ordinary attempt is longer than this lease.
#[tokio::test]
async fn a_silent_leader_does_not_use_up_the_time_for_a_renewal() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let leader = format!("http://{}", silent.local_addr().unwrap());
    let controller = Fake::start(move |_, _| led_by(json(LEASE), &leader)).await;
    let lease = acquired(&controller).await;
    let mut states = lease.states();
    let _asked = silent.accept().await.unwrap();
    states.changed().await.unwrap();
    assert!(matches!(*states.borrow(), LeaseState::Held(_)));
}

/// A recorded answer counts from the first call with that `Idempotency-Key`, which may have been most of a lease ago.
#[tokio::test]
async fn a_lock_under_the_callers_idempotency_key_counts_from_a_renewal() {
    let controller = Fake::start(|_, _| json(LEASE)).await;
    let options = RequestOptions { idempotency_key: Some("mine".to_owned()), ..RequestOptions::default() };
    let client = Client::new(vec![controller.url.clone()]).unwrap().with_options(options);
    client.acquire_lock(&job()).await.unwrap();
    assert_eq!(controller.lines(), ["POST /ctrl/key/acquire", "POST /ctrl/key/renew"]);
}

#[tokio::test]
async fn an_acquisition_ends_if_every_answer_is_later_than_its_lease() {
    let controller = Fake::start(|number, _| match number {
        ..10 => json(r#"{"token":7,"renew_in_ms":0,"soft_in_ms":0,"hard_in_ms":1}"#),
        _ => refusal(ApiErrorKind::Other),
    })
    .await;
    let error = Client::new(vec![controller.url.clone()]).unwrap().acquire_lock(&job()).await.unwrap_err();
    assert!(error.to_string().contains("longer than its lease"), "{error}");
    let asked =
        ["acquire", "renew", "renew", "renew", "release"].map(|verb| format!("POST /ctrl/key/{verb}"));
    assert_eq!(controller.lines(), asked);

    // An earlier call with the caller's key may be at work under that token.
    let options = RequestOptions { idempotency_key: Some("mine".to_owned()), ..RequestOptions::default() };
    let client = Client::new(vec![controller.url.clone()]).unwrap().with_options(options);
    client.acquire_lock(&job()).await.unwrap_err();
    assert_eq!(controller.lines()[asked.len()..], asked[..4]);
}

/// A controller that passes probes and grants locks at once, and takes that long for a renewal.
async fn renewing_in(delay_ms: u64) -> Fake {
    Fake::start(move |_, asked| {
        let delay_ms = if asked.line.ends_with("renew") { delay_ms } else { 0 };
        let body = futures::stream::once(async move {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            Ok::<_, std::io::Error>(LEASE)
        });
        led_by(Response::new(axum::body::Body::from_stream(body)), "not a url")
    })
    .await
}

/// Returns the time that the lease has left after its first renewal.
async fn renewed(controllers: &[Fake]) -> Duration {
    let client = Client::new(controllers.iter().map(|fake| fake.url.clone()).collect()).unwrap();
    let lease = Lease::acquire(&client, &job()).await.unwrap();
    let mut states = lease.states();
    states.changed().await.unwrap();
    assert!(matches!(*states.borrow(), LeaseState::Held(_)));
    lease.left()
}

/// Each renewal takes more than half of the time that there is for it.
#[tokio::test]
async fn a_slow_cluster_renews_a_lease() {
    renewed(&[renewing_in(1_600).await]).await;
}

#[tokio::test]
async fn an_overdue_renewal_goes_to_a_second_controller_that_may_be_slow() {
    let left =
        renewed(&[renewing_in(60_000).await, renewing_in(1_200).await, renewing_in(60_000).await]).await;
    assert!(left.as_millis() <= 4_500 - 1_200, "the deadlines count from the response: {left:?}");
}

#[tokio::test]
async fn an_overdue_renewal_goes_to_a_third_controller() {
    renewed(&[renewing_in(60_000).await, renewing_in(60_000).await, renewing_in(0).await]).await;
}

#[tokio::test]
async fn retry_after_does_not_delay_a_renewal_which_counts_from_its_last_attempt() {
    let began = Instant::now();
    let controller = Fake::start(move |number, _| match began.elapsed().as_millis() {
        ..2_800 if number > 0 => retry_after(refusal(ApiErrorKind::NoLeader), 1),
        _ => json(LEASE),
    })
    .await;
    let left = renewed(&[controller]).await;
    assert!(left.as_millis() > 4_500 - 1_200, "{left:?}");
}

#[tokio::test]
async fn a_wait_continues_through_slices_and_outages_with_the_same_request() {
    let kinds = [ApiErrorKind::KeyHeld, ApiErrorKind::Overloaded, ApiErrorKind::OutcomeUnknown];
    let controller =
        Fake::start(move |number, _| kinds.get(number).map_or_else(|| json(LEASE), |kind| refusal(*kind)))
            .await;
    let client = Client::new(vec![controller.url.clone()]).unwrap();
    assert_eq!(
        client.acquire_lock(&AcquireLock { wait_ms: Some(u64::MAX), ..job() }).await.unwrap().token,
        7
    );
    let mut asked = controller.asked();
    // The attempt with the unknown outcome may have acquired the key, whose deadlines then began earlier.
    assert_eq!((asked.pop().unwrap().line.as_str(), asked.len()), ("POST /ctrl/key/renew", 4));
    assert!(asked.iter().all(|one| one.claim.is_some() && one.idempotency_key.is_none()), "{asked:?}");
    assert!(asked.iter().all(|one| (&one.body, &one.claim) == (&asked[0].body, &asked[0].claim)));
}

#[tokio::test]
async fn a_cancelled_acquisition_is_withdrawn_unless_the_idempotency_key_is_the_callers() {
    for own_key in [None, Some("mine".to_owned())] {
        let (arrived, mut arrivals) = tokio::sync::mpsc::unbounded_channel();
        let controller = Fake::start(move |number, _| match number {
            0 => {
                arrived.send(()).unwrap();
                let never = futures::stream::pending::<Result<&str, std::io::Error>>();
                Response::new(axum::body::Body::from_stream(never))
            }
            _ => json(r#"{"updated":true}"#),
        })
        .await;
        let options = RequestOptions { idempotency_key: own_key.clone(), ..RequestOptions::default() };
        let client = Client::new(vec![controller.url.clone()]).unwrap().with_options(options);
        let request = job();
        tokio::select! {
            acquired = client.acquire_lock(&request) => panic!("{acquired:?}"),
            _ = arrivals.recv() => {}
        }
        client.finish_withdrawals().await;
        match &controller.asked()[..] {
            [acquire] => {
                assert_eq!((acquire.idempotency_key.as_deref(), &acquire.claim), (Some("mine"), &None))
            }
            [acquire, withdraw] => {
                assert_eq!((withdraw.line.as_str(), own_key), ("POST /ctrl/key/withdraw", None));
                assert!(withdraw.body.contains(acquire.claim.as_ref().unwrap()), "{withdraw:?}");
            }
            asked => panic!("{asked:?}"),
        }
    }
}

#[tokio::test]
async fn a_waiter_that_is_stopped_before_it_has_used_the_key_gives_it_back_and_waits_again() {
    let controller = Fake::start(|number, _| match number {
        // This response is too late to be used without a renewal.
        0 => json(r#"{"token":6,"renew_in_ms":0,"soft_in_ms":4000,"hard_in_ms":4500}"#),
        1 => refusal(ApiErrorKind::RenewalPrevented),
        2 => json(r#"{"updated":true}"#),
        _ => json(LEASE),
    })
    .await;
    let client = Client::new(vec![controller.url.clone()]).unwrap();
    let lease = client.acquire_lock(&AcquireLock { wait_ms: Some(u64::MAX), ..job() }).await.unwrap();
    assert_eq!((lease.token, controller.lines()[2].as_str()), (7, "POST /ctrl/key/release"));
}
