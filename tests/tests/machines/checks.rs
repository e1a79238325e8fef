//! An `init` or a `join` that is refused changes neither the machine nor the cluster.

use super::site::{API_PORT, DOMAIN, Machine, MachineNetwork, PROXY_PORT, run};
use holdfast_tests::harness::SHORT;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};

/// Returns the error message.
pub fn assert_refused(machine: &Machine, words: &str, reason: &str) -> String {
    let before = machine.contents();
    let refusal = run(&mut machine.setup(words)).unwrap_err();
    assert!(refusal.contains(reason), "{reason:?} is not in: {refusal}");
    assert!(machine.contents() == before, "files have changed: {refusal}");
    refusal
}

/// A running cluster of one, and its join token.
async fn first_machine(site: &MachineNetwork) -> (Machine, String) {
    let mut one = site.machine("one", 1);
    let token = one.init("--roles controller");
    one.start_only(&["controller"]);
    one.wait_for_voters(1).await;
    (one, token)
}

#[tokio::test]
async fn a_port_in_use_and_an_existing_installation_change_nothing() {
    let site = MachineNetwork::new();
    let (one, token) = first_machine(&site).await;
    let commands = [format!("init --domain {DOMAIN}"), format!("join {token}")];
    let mut two = site.machine("two", 2);
    for port in [API_PORT, 7201, 7180, 7190, PROXY_PORT] {
        let _taken = TcpListener::bind(two.at(port)).unwrap();
        for words in &commands {
            assert_refused(&two, words, &format!("cannot listen on {}", two.at(port)));
        }
    }
    for file in ["etc/drone.env", "etc/controller-2.env", "lib/controller-1/data", "lib/files-1/data"] {
        let by_hand = site.machine("by-hand", 3);
        let path = by_hand.dir.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "made by hand").unwrap();
        for words in &commands {
            assert_refused(&by_hand, words, "has an installation already");
        }
    }
    let admin = one.client();
    assert_eq!(admin.list_machines().await.unwrap().len(), 1);
    assert_eq!(admin.list_join_tokens().await.unwrap()[0].controllers_left, 2);

    two.join(&token, "");
    for words in &commands {
        assert_refused(&two, words, "already part of a cluster");
    }
}

#[tokio::test]
async fn a_damaged_or_revoked_token_changes_nothing_and_is_not_shown() {
    let site = MachineNetwork::new();
    let (one, token) = first_machine(&site).await;
    let (head, secret) = token.rsplit_once('.').unwrap();
    let two = site.machine("two", 2);
    let refuses = |token: &str, reason: &str| {
        let refusal = assert_refused(&two, &format!("join {token}"), reason);
        assert!(!refusal.contains(&secret[..20]), "{refusal}");
    };
    refuses(&token[..token.len() - 5], "incomplete or damaged");
    refuses(&token[1..], "must begin with");
    refuses(&format!("{head}.{}", "A".repeat(secret.len())), "nothing was changed");
    one.cli("join-tokens revoke first");
    refuses(&token, "revoked");
    assert_eq!(one.client().list_machines().await.unwrap().len(), 1);
}

/// Passes one connection on to `server`, and returns what the client has sent.
fn relay(listener: &TcpListener, server: SocketAddr) -> Vec<u8> {
    let (mut client, _) = listener.accept().unwrap();
    client.set_read_timeout(Some(SHORT)).unwrap();
    let mut server = TcpStream::connect(server).unwrap();
    let (mut from, mut to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
    std::thread::spawn(move || std::io::copy(&mut from, &mut to));
    let (mut sent, mut buffer) = (Vec::new(), [0; 4096]);
    while let Ok(length @ 1..) = client.read(&mut buffer) {
        sent.extend_from_slice(&buffer[..length]);
        // Either side may hang up first.
        let _ = server.write_all(&buffer[..length]);
    }
    let _ = server.shutdown(Shutdown::Both);
    sent
}

#[tokio::test]
async fn a_token_is_not_sent_to_another_cluster_at_its_address() {
    let site = MachineNetwork::new();
    let (other, _) = first_machine(&site).await;
    let mut gone = site.machine("gone", 2);
    let token = gone.init("--roles controller");
    let listener = TcpListener::bind(gone.at(API_PORT)).unwrap();
    let (accepting, server) = (listener.try_clone().unwrap(), other.at(API_PORT));
    let relayed = std::thread::spawn(move || relay(&accepting, server));
    assert_refused(&site.machine("new", 3), &format!("join {token}"), "not the cluster that made this token");

    // The traffic is encrypted, but what follows the first TLS record, the ClientHello, is too short to hold the secret.
    let sent = relayed.join().unwrap();
    let hello = 5 + usize::from(u16::from_be_bytes([sent[3], sent[4]]));
    let secret = token.rsplit('.').next().unwrap();
    assert!(sent.len() - hello < secret.len(), "{:?}", &sent[hello..]);
    assert!(!String::from_utf8_lossy(&sent).contains(secret));
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err(), "there was a second connection");
}
