//! `holdfast run --wait`, before it has its key.

use crate::commands::{assert_fails, run};
use holdfast_client::api::ApiErrorKind::{Forbidden, KeyHeld, NotHolder};
use holdfast_fake_controller::{Fake, refusal};

#[tokio::test]
async fn a_wait_is_continued_if_the_key_expired_before_its_answer_came() {
    let controller = Fake::start(|number, _| refusal([KeyHeld, NotHolder, Forbidden][number])).await;
    let output = run(&controller.url, &["run", "--key", "k", "--wait", "--", "true"]).await;
    assert_fails(&output, 1, "this is Forbidden");
}
