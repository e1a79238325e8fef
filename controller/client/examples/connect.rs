//! Connects to a key and prints the address of its backend. If the key is free, a drone starts the command as its backend.
//!
//! ```text
//! cargo run -p holdfast-client --example connect -- notes perl $PWD/deploy/demo-backend.pl
//! ```

use futures::TryStreamExt;
use holdfast_client::Client;
use holdfast_client::types::BackendStatus;
use holdfast_client::types::connect::{ConnectRequest, SpawnConfig};
use serde_json::json;
use std::error::Error;
use std::pin::pin;

#[tokio::main]
#[allow(clippy::print_stdout, reason = "the address is what the caller wants")]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let key = args.next().ok_or("usage: connect KEY COMMAND [ARG...]")?;
    let command: Vec<String> = args.collect();
    let urls = std::env::var("HOLDFAST_CONTROLLER").unwrap_or_else(|_| "http://127.0.0.1:7101".to_owned());

    // Any live controller is enough: the client finds the leader, and retries through a change of leader.
    let client = Client::new(urls.split(',').map(str::to_owned).collect())?;
    // The `spawn_config` is not used if the key is held.
    let request = ConnectRequest::new(key).with_spawn_config(SpawnConfig::new(json!({"command": command})));
    let backend = client.connect_key(&request).await?.backend_id;

    let mut statuses = pin!(client.status_stream(&backend));
    while let Some(now) = statuses.try_next().await? {
        match now.status {
            BackendStatus::Ready => break,
            BackendStatus::Terminated => return Err(format!("backend {backend} ended: {now:?}").into()),
            _ => {}
        }
    }
    // Connecting again is always safe. Now that the backend is ready, the answer holds its address.
    let address = client.connect_key(&request).await?.address.ok_or("the backend has ended meanwhile")?;
    println!("{address}");
    Ok(())
}
