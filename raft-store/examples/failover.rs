//! A key outlives the leader that granted it, but not its lease. Three replicas run in this process, each with
//! its own RocksDB. Run it with `cargo run --example failover`.

#![allow(clippy::print_stdout, reason = "the example prints its steps")]

use holdfast_keys::{Grant, Lock, LockToken};
use holdfast_raft_store::{Answer, InitRequest, ProposeError, Store, StoreConfig, Waiting};
use holdfast_state::entry::{Changed, Refusal};
use holdfast_state::log::{Command, Proposal};
use holdfast_types::{FencingToken, KeyConfig};
use std::error::Error;
use std::time::Duration;
use tokio::net::TcpSocket;

const DEADLINE: Duration = Duration::from_secs(20);
const TTL_MS: u64 = 4_000;

/// Every decision is a log entry. Any replica forwards it to the leader, which applies it once a majority has it.
async fn propose(store: &Store, command: Command) -> Result<Answer, ProposeError> {
    store.propose(Proposal { command, idempotency: None }, DEADLINE).await
}

/// Acquires the key, and returns its fencing token: the log index of the acquisition.
async fn acquire(store: &Store, holder: &str) -> Result<FencingToken, Box<dyn Error>> {
    let key = KeyConfig { namespace: "demo".into(), name: "room".into(), tag: String::new() };
    let lock = Lock { key, holder: holder.into(), expiry_ms: Some(TTL_MS) };
    let Grant { token, .. } = propose(store, Command::Lock(lock)).await?.outcome.reply()?;
    Ok(token)
}

/// Renews the key, checks that it keeps its token, and returns when it expires in cluster time.
async fn renew(store: &Store, token: FencingToken) -> Result<u64, Box<dyn Error>> {
    let held = LockToken { namespace: "demo".into(), name: "room".into(), token };
    let answer = propose(store, Command::RenewLock(held)).await?;
    let grant: Grant = answer.outcome.reply()?;
    assert_eq!(grant.token, token);
    Ok(answer.cluster_time_ms + TTL_MS)
}

/// Waits until a majority confirms a leader, and returns its id.
async fn leader(store: &Store) -> Result<u64, Box<dyn Error>> {
    store.linearizable(DEADLINE).await?;
    Ok(store.leader().borrow().as_ref().ok_or("the leader was lost again")?.id)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let mut ports = Vec::new();
    let mut members = Vec::new();
    let mut waiting = Vec::new();
    for id in 1..=3 {
        // While this socket is bound, the kernel picks its port for no one else, but the replica can listen on it.
        let port = TcpSocket::new_v4()?;
        port.set_reuseaddr(true)?;
        port.bind("127.0.0.1:0".parse()?)?;
        let config = StoreConfig::new(dir.path().join(id.to_string()), port.local_addr()?);
        waiting.push(Waiting::open(&config).await?.ok_or("the directory is not new")?);
        members.push(config.peer_listen.to_string());
        ports.push(port);
    }
    waiting[0].init(&InitRequest::new(members)).await?;
    let mut stores = futures::future::try_join_all(waiting.into_iter().map(Waiting::into_member)).await?;
    let old_leader = leader(&stores[0]).await?;
    println!("three replicas form a cluster, and replica {old_leader} leads");

    let token = acquire(&stores[0], "alice").await?;
    println!("alice acquires the key for {TTL_MS} ms: token {token}");
    renew(&stores[0], token).await?;
    println!("alice renews it: token {token}");

    stores.remove(usize::try_from(old_leader)? - 1).stop().await;
    let store = &stores[0];
    let new_leader = leader(store).await?;
    assert_ne!(new_leader, old_leader);
    println!("replica {old_leader} stops, and replica {new_leader} leads");
    let expires_at_ms = renew(store, token).await?;
    println!("alice renews it again: still token {token}");

    let revoke = Command::RevokeKey { namespace: "demo".into(), name: "room".into() };
    let refusal: Refusal = propose(store, revoke.clone()).await?.outcome.reply()?;
    assert_eq!(refusal, Refusal::NotExpired);
    println!("a revocation is refused, because alice may still be at work");
    while store.linearizable(DEADLINE).await?.now_ms < expires_at_ms {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    match propose(store, revoke).await?.outcome.reply()? {
        Ok(Changed(_)) => println!("her lease runs out, and the key is revoked"),
        // The leader also frees expired keys by itself, and now and then it is faster.
        Err(Refusal::NoSuchKey) => println!("her lease runs out, and the leader frees the key"),
        Err(refusal) => return Err(format!("the expired key was not revoked: {refusal}").into()),
    }

    let next_token = acquire(store, "bob").await?;
    assert!(next_token > token);
    println!("bob acquires the key: token {next_token}, which is larger than {token}");
    futures::future::join_all(stores.iter().map(Store::stop)).await;
    Ok(())
}

#[test]
fn a_key_outlives_its_leader_but_not_its_lease() -> Result<(), Box<dyn Error>> {
    main()
}
