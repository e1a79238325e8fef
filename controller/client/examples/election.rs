//! Workers of which one leads, and publishes its address. Another one leads when it ends, dies or is cut off. Start it
//! several times, and end the leader with SIGTERM:
//!
//! ```text
//! cargo run -p holdfast-client --example election -- 10.0.0.1:8080
//! ```

#![allow(clippy::print_stdout, reason = "it tells who leads")]

use futures::TryStreamExt;
use holdfast_client::types::{AccessToken, AcquireLock, ControllerUrl};
use holdfast_client::{Client, ClientTls, HoldError};
use std::error::Error;
use std::path::Path;
use tokio::signal::unix::{SignalKind, signal};

/// Prints the end of a leader's term, however it ends.
struct Term<'a>(&'a str);

impl Drop for Term<'_> {
    fn drop(&mut self) {
        println!("{} leads no more", self.0);
    }
}

/// What only the leader does. It is dropped when the key is lost. If it blocks its thread instead, the process is ended.
async fn lead(address: &str, token: u64) {
    println!("{address} leads with token {token}");
    let _term = Term(address);
    std::future::pending().await
}

async fn campaign(client: &Client, address: &str) -> Result<(), Box<dyn Error>> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let request = AcquireLock {
        name: "leader".to_owned(),
        holder: address.to_owned(),
        ttl_ms: Some(6_000),
        wait_ms: Some(u64::MAX),
        ..AcquireLock::default()
    };
    loop {
        let ended = tokio::select! {
            ended = client.hold(&request, async |lease| lead(address, lease.token()).await) => ended,
            // This drops the hold, which releases the key.
            _ = sigterm.recv() => return Ok(()),
        };
        if !matches!(ended, Err(HoldError::Lost { .. })) {
            return Ok(ended?);
        }
    }
}

async fn follow(client: &Client) -> Result<(), Box<dyn Error>> {
    let mut leaders = client.watch_holder("leader", "");
    while let Some(leader) = leaders.try_next().await? {
        match leader.and_then(|leader| leader.holder) {
            Some(address) => println!("the leader is {address}"),
            None if leaders.is_known() => println!("there is no leader"),
            None => println!("the leader is unknown"),
        }
    }
    Ok(())
}

/// Takes the same variables as the command line.
fn client_from_environment() -> Result<Client, Box<dyn Error>> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let token = variable("HOLDFAST_TOKEN").map(|token| AccessToken::parse("token", &token)).transpose()?;
    let urls = variable("HOLDFAST_CONTROLLER").unwrap_or_else(|| "http://127.0.0.1:7101".to_owned());
    let urls =
        urls.split(',').map(|url| ControllerUrl::parse("controller", url)).collect::<Result<Vec<_>, _>>()?;
    let tls = ClientTls::new(variable("HOLDFAST_CA").as_deref().map(Path::new), None)?;
    Ok(match variable("HOLDFAST_TOKEN_FILE") {
        Some(file) => Client::with_token_file(&urls, &tls, Path::new(&file))?,
        None => {
            Client::with_tls(&Vec::from_iter(urls.into_iter().map(|url| url.or_token(token.as_ref()))), &tls)?
        }
    })
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1).ok_or("usage: election ADDRESS")?;
    let client = client_from_environment()?;
    let ended = tokio::select! {
        ended = campaign(&client, &address) => ended,
        failed = follow(&client) => failed,
    };
    client.finish_withdrawals().await;
    ended
}
