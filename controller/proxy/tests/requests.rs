//! What requests and responses look like on the other side.

use crate::common::*;
use tokio::io::AsyncWriteExt;

#[tokio::test]
async fn a_request_reaches_its_backend_without_the_token() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let proxy = start(&controller).await;
    controller.set_route("t", route(backend.address));
    let answer =
        get(proxy.address(), "/t/a/b?c=d", "x-verified-username: root\r\nx_verified_username: root\r\n")
            .await;
    assert_eq!(answer.status, 200);
    let mut lines: Vec<&str> =
        answer.body.trim_end().lines().filter(|line| !line.starts_with("x-request-id")).collect();
    assert_eq!(lines.remove(0), "GET /a/b?c=d HTTP/1.1");
    lines.sort_unstable();
    assert_eq!(
        lines,
        [
            "host: c.example:81",
            "x-forwarded-for: 127.0.0.1",
            "x-forwarded-prefix: /t",
            "x-forwarded-proto: http",
            "x-verified-backend: ba-1",
            "x-verified-path: /t/a/b",
            "x-verified-proxy-secret: ",
            "x-verified-secret: secret",
            "x-verified-user-data: {\"role\":\"editor\"}",
            "x-verified-username: ada",
        ]
    );
    assert_eq!(answer.header("x-plane-backend-id"), Some("ba-1"));
    assert!(answer.body.contains(&format!("x-request-id: {}", answer.header("x-request-id").unwrap())));
}

#[tokio::test]
async fn a_get_keeps_a_body_whose_length_is_not_known() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let proxy = start(&controller).await;
    controller.set_route("t", route(backend.address));
    let request = get_text("/t/", "transfer-encoding: chunked\r\n") + "2\r\nhi\r\n0\r\n\r\n";
    let answer = exchange(proxy.address(), request).await;
    assert!(answer.body.contains("transfer-encoding: chunked"), "{answer:?}");
}

#[tokio::test]
async fn a_body_arrives_whole_in_both_directions() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let proxy = start(&controller).await;
    controller.set_route("s.t", route(backend.address));
    let body = "x".repeat(300_000);
    let head = format!("POST /s.t/a HTTP/1.1\r\nhost: {CLUSTER}\r\nconnection: close\r\n");
    let answer =
        exchange(proxy.address(), format!("{head}content-length: {}\r\n\r\n{body}", body.len())).await;
    assert!(answer.body.starts_with("POST /s.t/a HTTP/1.1"), "a static token stays in the path");
    assert!(answer.body.ends_with(&body) && !answer.body.contains("x-forwarded-prefix"));
}

#[tokio::test]
async fn an_empty_body_keeps_its_length() {
    let backend = echo().await;
    let (_controller, proxy) = start_for(&backend, limits()).await;
    let answer =
        exchange(proxy.address(), get_text("/t/", "content-length: 0\r\n").replace("GET", "POST")).await;
    assert!(answer.body.contains("content-length: 0\r\n"), "{answer:?}");
}

#[tokio::test]
async fn trailers_pass_in_both_directions_except_verified_ones() {
    let backend = Backend::start(|mut stream| async move {
        assert!(read_head(&mut stream).await.unwrap().contains("te: trailers\r\n"));
        // The chunks and the trailers end as a head does.
        let body = read_head(&mut stream).await.unwrap();
        let head =
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\ntrailer: x-sum, x-verified-username\r\n\r\n";
        stream.write_all(format!("{head}{body}").as_bytes()).await.unwrap();
    })
    .await;
    let (_controller, proxy) = start_for(&backend, limits()).await;
    let head = get_text(
        "/t/",
        "te: trailers\r\ntransfer-encoding: chunked\r\ntrailer: x-sum, x-verified-username\r\n",
    );
    let answer =
        exchange(proxy.address(), head + "1\r\na\r\n0\r\nx-sum: 7\r\nx-verified-username: root\r\n\r\n")
            .await;
    assert_eq!(answer.body, "1\r\na\r\n0\r\nx-sum: 7\r\n\r\n");
}

#[tokio::test]
async fn the_links_of_early_hints_come_with_the_response() {
    let backend = answering(
        "HTTP/1.1 103 Early Hints\r\nlink: <a.css>\r\nlink: </b.js>\r\n\r\n\
         HTTP/1.1 200 OK\r\nlink: <a.css>\r\ncontent-length: 0\r\n\r\n",
    )
    .await;
    let (_controller, proxy) = start_for(&backend, limits()).await;
    let answer = get(proxy.address(), "/t/", "").await;
    let links: Vec<&str> = answer.head.lines().filter_map(|line| line.strip_prefix("link: ")).collect();
    assert_eq!((answer.status, links), (200, vec!["<a.css>", "</t/b.js>"]));
}

#[tokio::test]
async fn only_a_trusted_proxy_can_name_the_client_and_its_scheme() {
    let (controller, backend) = (Controller::start().await, echo().await);
    controller.set_route("t", route(backend.address));
    for (trusted, client, scheme) in
        [("::1,127.0.0.0/8", "198.51.100.7", "https"), ("10.0.0.0/8", "127.0.0.1", "http")]
    {
        let proxy = start_with(&[&controller], limits(), &["--trusted-proxies", trusted]).await;
        let headers = "x-forwarded-for: 192.0.2.1, 198.51.100.7\r\nx-forwarded-proto: https\r\n";
        let seen = get(proxy.address(), "/t/", headers).await.body;
        for line in [format!("x-forwarded-for: {client}\r\n"), format!("x-forwarded-proto: {scheme}\r\n")] {
            assert!(seen.contains(&line), "{trusted}: {seen}");
        }
    }
}

#[tokio::test]
async fn connections_are_used_again_and_closed_soon() {
    let controller = Controller::start().await;
    let accepted = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let open = accepted.clone();
    let backend = Backend::start(move |mut stream| {
        let open = open.clone();
        async move {
            open.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            while !read_some(&mut stream).await.is_empty() {
                let answer = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
            open.fetch_add(1_000, std::sync::atomic::Ordering::Relaxed);
        }
    })
    .await;
    let proxy = start(&controller).await;
    controller.set_route("t", route(backend.address));
    for _ in 0..20 {
        assert_eq!(get(proxy.address(), "/t/", "").await.body, "ok");
    }
    let connections = accepted.load(std::sync::atomic::Ordering::Relaxed) % 1_000;
    assert!(connections <= 5, "{connections} connections for 20 requests");
    // Drones take a backend with an open connection for one in use.
    until("all connections are closed", async || {
        accepted.load(std::sync::atomic::Ordering::Relaxed) == connections * 1_001
    })
    .await;
}

#[tokio::test]
async fn other_origins_may_read_unless_the_backend_decides() {
    let controller = Controller::start().await;
    let plain = answering("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
    let strict =
        answering("HTTP/1.1 200 OK\r\naccess-control-allow-origin: http://a\r\nserver: own\r\ncontent-length: 0\r\n\r\n")
            .await;
    let proxy = start(&controller).await;
    controller.set_route("plain", route(plain.address));
    controller.set_route("strict", route(strict.address));
    controller.set_route("gone", None);
    for path in ["/plain/", "/gone/", "/"] {
        let answer = get(proxy.address(), path, "").await;
        assert_eq!(answer.header("access-control-allow-origin"), Some("*"), "{path}");
        assert_eq!(answer.header("access-control-allow-methods"), Some("*"), "{path}");
        assert_eq!(answer.header("access-control-allow-headers"), Some("*, Authorization"), "{path}");
    }
    let answer = get(proxy.address(), "/strict/", "").await;
    assert_eq!(answer.header("access-control-allow-origin"), Some("http://a"));
    assert_eq!(answer.header("access-control-allow-methods"), None);
    assert_eq!(answer.header("server"), Some("own"));
}

#[tokio::test]
async fn a_token_under_the_wrong_host_is_refused() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let proxy = start(&controller).await;
    let with_subdomain = route(backend.address).map(|mut info| {
        info.subdomain = Some("sub".into());
        info
    });
    controller.set_route("t", with_subdomain);
    for (host, status) in
        [("sub.c.example:81", 200), ("c.example:81", 403), ("other.c.example:81", 403), ("evil.example", 403)]
    {
        let request = format!("GET /t/ HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        assert_eq!(exchange(proxy.address(), request).await.status, status, "{host}");
    }
}

#[tokio::test]
async fn a_host_name_that_no_key_has_is_told_so_for_any_path() {
    let backend = echo().await;
    let (controller, proxy) = start_for(&backend, limits()).await;
    controller.set_answer("cart", serde_json::json!({"route_info": null, "reason": "unknown"}));
    until("ready", async || get(proxy.address(), "/ready", "").await.status == 200).await;
    for (host, path, status, text) in [
        ("shop.example:81", "/", 404, "this host name is not known"),
        ("shop.example", "/cart/1?a", 404, "this host name is not known"),
        ("shop", "/", 404, "this host name is not known"),
        ("shop.example", "/ready", 200, "ready"),
        ("shop.example", "/t/", 403, "this token is not valid for this host"),
        (CLUSTER, "/", 400, "the path must begin with a connection token"),
        ("Sub.C.example:81", "/cart/1", 404, "no session has this address"),
        ("127.0.0.1:81", "/", 400, "the path must begin with a connection token"),
        ("[::1]:81", "/", 400, "the path must begin with a connection token"),
    ] {
        let request = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        let answer = exchange(proxy.address(), request).await;
        assert!(answer.status == status && answer.body.starts_with(text), "{host}{path}: {answer:?}");
    }
}

#[tokio::test]
async fn the_root_redirects_and_ready_tells_the_session() {
    let controller = Controller::start().await;
    let proxy =
        start_with(&[&controller], limits(), &["--root-redirect-url", "https://a.example/home"]).await;
    let answer = get(proxy.address(), "/", "").await;
    assert_eq!((answer.status, answer.header("location")), (301, Some("https://a.example/home")));
    until("ready", async || get(proxy.address(), "/ready", "").await.status == 200).await;
    drop(controller);
    until("not ready", async || get(proxy.address(), "/ready", "").await.status == 503).await;
}

#[tokio::test]
async fn metrics_count_what_clients_got() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let proxy = start_with(&[&controller], limits(), &["--metrics-listen", "127.0.0.1:0"]).await;
    controller.set_route("t", route(backend.address));
    controller.set_route("gone", None);
    for path in ["/t/", "/t/", "/gone/"] {
        get(proxy.address(), path, "").await;
    }
    let text = get(proxy.metrics_address().unwrap(), "/metrics", "").await.body;
    for line in [
        "holdfast_proxy_connected 1",
        "holdfast_proxy_routes 1",
        "holdfast_proxy_responses_total{status=\"2xx\"} 2",
        "holdfast_proxy_responses_total{status=\"4xx\"} 1",
    ] {
        assert!(text.lines().any(|have| have == line), "{line} in\n{text}");
    }
    // On the public address this is the path of a token.
    assert_ne!(get(proxy.address(), "/metrics/", "accept: text/html\r\n").await.status, 200);
}
