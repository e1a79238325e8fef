//! What the client sends, and what it makes of the CA's responses.

use crate::mock_ca::{CERTIFICATE_ID, MockCa};
use holdfast_acme::{AcmeError, CaAccount, CaTransport, ChallengeResponse, RenewalAdvice, new_key};
use serde_json::{Value, json};
use std::time::Duration;

const NAME: &str = "shop.example.test";
const WINDOW: [&str; 2] = ["2025-01-02T04:00:00Z", "2025-01-03T05:00:00.5+01:00"];

/// Returns key and chain, as they are stored.
async fn obtain(account: &CaAccount) -> Result<String, AcmeError> {
    let bundle = account.place(NAME, None).await?.complete(&new_key()?).await?;
    Ok(bundle.key_pem() + &bundle.chain_pem())
}

#[tokio::test]
async fn a_host_is_validated_by_http_and_a_wildcard_by_dns() {
    let (ca, account) = MockCa::default().start().await;
    let registration = json!({"contact": ["mailto:me@example.test"], "termsOfServiceAgreed": true});
    assert_eq!(ca.lock().payloads("/account"), [registration]);
    let response = ChallengeResponse::Http { token: "t".into(), body: format!("t.{}", account.thumbprint()) };
    assert_eq!(account.place(NAME, None).await.unwrap().challenge().await, Ok(Some(response)));
    let mut order = account.place("*.example.test", None).await.unwrap();
    assert!(matches!(order.challenge().await, Ok(Some(ChallengeResponse::Dns { .. }))));
    assert_eq!(order.complete(&new_key().unwrap()).await.unwrap().names, ["*.example.test"]);
}

#[tokio::test]
async fn a_reused_authorization_is_not_validated_again() {
    let (ca, account) = MockCa { reuses_authorization: true, ..MockCa::default() }.start().await;
    assert_eq!(account.place(NAME, None).await.unwrap().challenge().await, Ok(None));
    obtain(&account).await.unwrap();
    assert!(ca.lock().payloads("/challenge").is_empty());
}

#[tokio::test]
async fn an_order_is_resumed_after_any_step() {
    let (ca, account) = MockCa::default().start().await;
    for step in ["/authorization", "/challenge", "/order", "/finalize", "/certificate"] {
        let key = new_key().unwrap();
        let mut order = account.place(NAME, None).await.unwrap();
        ca.lock().fault = Some((step, 500, "serverInternal"));
        assert!(matches!(order.complete(&key).await, Err(AcmeError::Deferred { .. })), "{step}");
        let mut resumed = account.resume(NAME, order.url()).await.unwrap().unwrap();
        assert_eq!(resumed.complete(&key).await.unwrap().names, [NAME], "{step}");
    }
    let forgotten = format!("{}/forgotten", ca.lock().url);
    assert!(account.resume(NAME, &forgotten).await.unwrap().is_none());
}

#[tokio::test]
async fn a_certificate_for_another_key_is_refused() {
    let (_ca, account) = MockCa::default().start().await;
    let mut order = account.place(NAME, None).await.unwrap();
    order.complete(&new_key().unwrap()).await.unwrap();
    let result = order.complete(&new_key().unwrap()).await;
    assert!(matches!(result, Err(AcmeError::Refused(reason)) if reason.contains("unusable")));
}

#[tokio::test]
async fn failures_carry_the_reason_and_the_delay_of_the_ca() {
    let (ca, account) = MockCa { fails_validation: true, ..MockCa::default() }.start().await;
    let reason = |kind: &str| format!("the CA reports {kind}: its own words");
    assert_eq!(obtain(&account).await, Err(AcmeError::NotConnected(reason("connection"))));
    let limited =
        AcmeError::Deferred { reason: reason("rateLimited"), retry_after: Some(Duration::from_secs(90)) };
    for (status, kind, error) in [
        (429, "rateLimited", limited.clone()),
        (503, "rateLimited", limited),
        (400, "rejectedIdentifier", AcmeError::Refused(reason("rejectedIdentifier"))),
        (400, "accountDoesNotExist", AcmeError::AccountGone(reason("accountDoesNotExist"))),
    ] {
        ca.lock().fault = Some(("/new-order", status, kind));
        assert_eq!(obtain(&account).await, Err(error));
    }
}

#[tokio::test]
async fn a_wrong_directory_is_an_error_and_no_panic() {
    let (ca, _) = MockCa::default().start().await;
    let url = std::mem::replace(&mut ca.lock().url, "no url".to_owned());
    for (path, text) in [("typo", "--acme-directory"), ("a b", "is invalid"), ("directory", "is invalid")] {
        let created =
            CaAccount::create(&CaTransport::new().unwrap(), &format!("{url}/{path}"), "a@b.test").await;
        let error = created.err().unwrap().to_string();
        assert!(error.contains(text), "{error}");
    }
}

#[tokio::test]
async fn the_renewal_is_at_a_fixed_point_of_the_suggested_window() {
    let (ca, account) = MockCa { window: Some(WINDOW), ..MockCa::default() }.start().await;
    let pem = obtain(&account).await.unwrap();
    let poll = async || match account.renewal_advice(&pem).await {
        RenewalAdvice::Renew { at_ms, retry_after } => (at_ms / 1000, retry_after.as_secs()),
        other => panic!("{other:?}"),
    };
    let (at_s, retry_after_s) = poll().await;
    assert!((1_735_790_400..1_735_876_800).contains(&at_s), "{at_s}");
    assert!((21_000..=21_600).contains(&retry_after_s), "{retry_after_s}");
    assert_eq!(poll().await.0, at_s);
    ca.lock().window = Some(["2025-01-01T00:00:00Z", WINDOW[0]]);
    assert!(poll().await.0 < 1_735_790_400);

    for (status, advice) in [(503, RenewalAdvice::Unavailable), (404, RenewalAdvice::Invalid)] {
        ca.lock().fault = Some(("/renewal", status, "malformed"));
        assert_eq!(account.renewal_advice(&pem).await, advice);
    }
    for window in [[WINDOW[1], WINDOW[0]], [WINDOW[0], WINDOW[0]], ["soon", "later"]] {
        ca.lock().window = Some(window);
        assert_eq!(account.renewal_advice(&pem).await, RenewalAdvice::Invalid);
    }
}

#[tokio::test]
async fn a_renewal_names_its_predecessor_unless_the_ca_rejects_that() {
    let (ca, account) = MockCa { window: Some(WINDOW), ..MockCa::default() }.start().await;
    let pem = obtain(&account).await.unwrap();
    let renew = async |fault: Option<(u16, &'static str)>| {
        ca.lock().requests.clear();
        ca.lock().fault = fault.map(|(status, kind)| ("/new-order", status, kind));
        let is_placed = account.place(NAME, Some(&pem)).await.is_ok();
        let orders = ca.lock().payloads("/new-order");
        (is_placed, orders.iter().map(|order| order["replaces"].clone()).collect::<Value>())
    };
    assert_eq!(renew(None).await, (true, json!([CERTIFICATE_ID])));
    assert_eq!(renew(Some((429, "rateLimited"))).await, (false, json!([CERTIFICATE_ID])));
    for fault in [(409, "alreadyReplaced"), (409, "conflict"), (404, "malformed"), (403, "unauthorized")] {
        assert_eq!(renew(Some(fault)).await, (true, json!([CERTIFICATE_ID, null])));
    }
}

#[tokio::test]
async fn a_ca_without_renewal_information_is_sent_no_predecessor() {
    let (ca, account) = MockCa::default().start().await;
    let pem = obtain(&account).await.unwrap();
    assert_eq!(account.renewal_advice(&pem).await, RenewalAdvice::Unsupported);
    account.place(NAME, Some(&pem)).await.unwrap();
    assert!(ca.lock().payloads("/new-order").iter().all(|order| order.get("replaces").is_none()));
}
