//! Backends that believe that they are served at `/`.

use crate::common::*;

#[tokio::test]
async fn a_redirect_and_a_cookie_stay_under_the_token() {
    let backend = answering(
        "HTTP/1.1 302 Found\r\nlocation: http://c.example:81/docs/\r\nset-cookie: a=1; Path=/docs\r\n\
         set-cookie: b=2; Path=/\r\ncontent-length: 0\r\n\r\n",
    )
    .await;
    let (_controller, proxy) = start_for(&backend, limits()).await;
    let answer = get(proxy.address(), "/t/docs", "").await;
    assert_eq!((answer.status, answer.header("location")), (302, Some("/t/docs/")));
    assert!(answer.head.contains("set-cookie: a=1; Path=/t/docs\nset-cookie: b=2; Path=/\n"), "{answer:?}");
}

#[tokio::test]
async fn a_request_that_left_the_token_is_sent_back_without_asking_a_controller() {
    let controller = Controller::start().await;
    let proxy = start_with(&[&controller], limits(), &["--root-redirect-url", "https://a.example/"]).await;
    let token = "A".repeat(150);
    let referer = format!("referer: http://{CLUSTER}/{token}/page\r\n");
    for path in ["/", "/ready", "/static/app.js?v=1"] {
        let answer = get(proxy.address(), path, &referer).await;
        assert_eq!((answer.status, answer.header("location")), (307, Some(&*format!("/{token}{path}"))));
        assert_eq!(answer.header("cache-control"), Some("no-store"));
    }
}

#[tokio::test]
async fn a_backend_gets_no_other_token_in_a_referer() {
    let (controller, backend, own) = (Controller::start().await, echo().await, "A".repeat(150));
    let proxy = start(&controller).await;
    controller.set_route(&own, route(backend.address));
    for (first, is_passed) in [(own.clone(), true), ("B".repeat(150), false)] {
        let referer = format!("referer: http://{CLUSTER}/{first}/page\r\n");
        let answer = get(proxy.address(), &format!("/{own}/"), &referer).await;
        assert_eq!((answer.status, answer.body.contains("referer: ")), (200, is_passed), "{answer:?}");
    }
}
