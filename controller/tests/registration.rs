//! A drone's registration is proposed once. A late copy would revive an old session, whose reports could free the key of a
//! running backend (invariant 1).

use crate::common::{Drone, LEASE, Server};
use holdfast_api::drone::CLOSE_GO_ELSEWHERE;
use holdfast_controller::config::{Access, Settings};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const NAME: &str = "dr-registers-once";

/// Relays connections to `peer`, and returns its own address. It counts and breaks those that carry [`NAME`].
fn relay_to(peer: SocketAddr, broken: Arc<AtomicUsize>) -> SocketAddr {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let listener = TcpListener::from_std(listener).unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, peer, broken.clone()));
        }
    });
    address
}

async fn relay(mut client: TcpStream, peer: SocketAddr, broken: Arc<AtomicUsize>) -> io::Result<()> {
    let mut server = TcpStream::connect(peer).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.split(), server.split());
    let requests = async {
        let (mut bytes, mut sent) = (Vec::new(), 0);
        while from_client.read_buf(&mut bytes).await? > 0 {
            if bytes.windows(NAME.len()).any(|window| window == NAME.as_bytes()) {
                broken.fetch_add(1, Ordering::SeqCst);
                break;
            }
            to_server.write_all(&bytes[sent..]).await?;
            sent = bytes.len();
        }
        Ok(())
    };
    tokio::select! {
        ended = requests => ended,
        ended = tokio::io::copy(&mut from_server, &mut to_client) => ended.map(drop),
    }
}

#[tokio::test]
async fn a_registration_whose_outcome_is_unknown_is_not_proposed_again() {
    let broken = Arc::new(AtomicUsize::new(0));
    let behind_relay = |settings: &mut Settings| {
        settings.advertise_peer = relay_to(settings.store.peer_listen, broken.clone()).to_string();
    };
    let servers = Server::start_cluster_with(3, LEASE, Access::Open, &behind_relay).await;
    let follower = servers.iter().find(|server| !server.store.status().is_leader).unwrap();
    assert_eq!(Drone::refused(follower, NAME, Some("one")).await, CLOSE_GO_ELSEWHERE);
    assert_eq!(broken.load(Ordering::SeqCst), 1);
    futures::future::join_all(servers.iter().map(Server::stop)).await;
}
