//! Backends that believe that they are served at `/`.

use crate::common::*;
use holdfast_api::proxy::RouteInfo;

#[tokio::test]
async fn a_redirect_and_a_cookie_stay_under_the_token() {
    let backend = answering(
        "HTTP/1.1 302 Found\r\nlocation: http://c.example:81/docs/\r\nset-cookie: a=1; Path=/docs\r\n\
         content-length: 0\r\n\r\n",
    )
    .await;
    let (_controller, proxy) = start_for(&backend, limits()).await;
    let answer = get(proxy.address(), "/t/docs", "").await;
    assert_eq!((answer.status, answer.header("location")), (302, Some("/t/docs/")));
    assert!(answer.head.contains("set-cookie: a=1; Path=/t/docs\n"), "{answer:?}");
}

#[tokio::test]
async fn a_session_cookie_reaches_its_key_under_any_token_and_no_other_key() {
    let login = answering("HTTP/1.1 204 OK\r\nset-cookie: id=secret; Path=/; HttpOnly\r\n\r\n").await;
    let (controller, echo) = (Controller::start().await, echo().await);
    let proxy = start(&controller).await;
    for (token, backend, key) in [("first", &login, "a"), ("second", &echo, "a"), ("other", &echo, "b")] {
        let route = route(backend.address).unwrap();
        let key_id = Some(key.repeat(26));
        controller.set_route(token, Some(RouteInfo { backend_id: token.into(), key_id, ..route }));
    }
    let head = get(proxy.address(), "/first/", "").await.head;
    let stored = head.lines().filter_map(|line| line.strip_prefix("set-cookie: ")).next_back().unwrap();
    let cookie = format!("cookie: {}\r\n", stored.split(';').next().unwrap());
    assert!(get(proxy.address(), "/second/", &cookie).await.body.contains("cookie: id=secret\r\n"));
    let other = get(proxy.address(), "/other/", &cookie).await;
    assert!(other.status == 200 && !other.body.contains("cookie"), "{other:?}");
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
