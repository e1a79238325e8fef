//! What honest HTTP/2 clients do does not cost them their connection.

use crate::common::http2::*;
use crate::common::*;

const WHOLE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nwhole";

#[tokio::test]
async fn cancelled_requests_do_not_end_the_connection() {
    let (controller, backend) = (Controller::start().await, answering(WHOLE).await);
    let proxy = start(&controller).await;
    let mut client = Client::connect(&proxy).await;
    client.send(&request(1, CLUSTER, "/t/", None)).await;
    let cancelled = (3..20_000).step_by(2).flat_map(|stream| {
        [request(stream, CLUSTER, "/t/", None), frame(RST_STREAM, 0, stream, &[0, 0, 0, 8])].concat()
    });
    client.send(&cancelled.collect::<Vec<u8>>()).await;
    client.ping().await;
    controller.set_route("t", route(backend.address));
    assert_eq!(client.expect(DATA, 1).await, "whole");
}

#[tokio::test]
async fn an_upload_in_small_pieces_waits_for_its_backend() {
    const PIECES: usize = 30_000;
    let (controller, backend) = (Controller::start().await, echo().await);
    let proxy = start(&controller).await;
    let mut client = Client::connect(&proxy).await;
    client.send(&request(1, CLUSTER, "/t/", Some(8 * PIECES))).await;
    client.send(&frame(DATA, 0, 1, b"a piece\n").repeat(PIECES)).await;
    client.send(&frame(DATA, END_STREAM, 1, &[])).await;
    client.ping().await;
    controller.set_route("t", route(backend.address));
    // The backend responds only when it has the whole body.
    assert!(client.expect(DATA, 1).await.starts_with("POST / "));
}
