//! Programs that were written against a released commit still compile.

#![allow(deprecated, unused_imports, reason = "that the names exist is the test")]
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod names {
    include!("../../../tests/fixtures/1f9606c/names.rs");
    include!("../../../tests/fixtures/8c4fa31/names.rs");
}

#[allow(dead_code, clippy::all, reason = "that it compiles is the test")]
mod names_of_0_3 {
    include!("../../../tests/fixtures/934b95c1/names.rs");
}

#[allow(dead_code, clippy::all, reason = "that it compiles is the test")]
#[macro_use]
mod names_of_0_4 {
    include!("../../../tests/fixtures/d4d9bae2/names.rs");
}

#[allow(dead_code, clippy::all, reason = "that it compiles is the test")]
mod names_of_0_5 {
    include!("../../../tests/fixtures/053163a7/names.rs");
}

#[allow(dead_code, clippy::all, reason = "that it compiles is the test")]
mod names_of_0_6 {
    include!("../../../tests/fixtures/b5cf8d44/names.rs");
}

use holdfast_client::wire::http::AddMember;
use holdfast_client::{Client, normal_url, random_idempotency_key};
use holdfast_fake_controller::{Fake, json};

#[tokio::test]
async fn the_deprecated_functions_do_what_they_did() {
    assert_eq!(normal_url(" localhost:7101/ ").unwrap(), "http://localhost:7101");
    assert!(normal_url("ftp://localhost").is_err());
    assert_ne!(random_idempotency_key(), random_idempotency_key());
    let controller = Fake::start(|_, _| json(r#"{"id":7,"role":"learner","updated":true}"#)).await;
    let client = Client::new(vec![controller.url.clone()]).unwrap();
    assert!(client.health_at(&controller.url).await.unwrap());
    let member = AddMember { id: 7, peer_addr: "d:1".to_owned(), joining: false, protocol: 0 };
    assert_eq!(client.set_member(&member).await.unwrap().id, 7);
    assert_eq!(controller.lines(), ["GET /pub/health", "POST /ctrl/cluster/members"]);
    assert_eq!(controller.asked()[1].body, r#"{"id":7,"peer_addr":"d:1"}"#);
}
