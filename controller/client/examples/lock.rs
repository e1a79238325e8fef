//! Does some work while this program alone holds a key, and stops in time if the key is lost. Prints the fencing token.
//!
//! ```text
//! cargo run -p holdfast-client --example lock -- nightly
//! ```

use holdfast_client::Client;
use holdfast_client::types::AcquireLock;
use std::error::Error;
use std::time::Duration;

/// What only one program may do at a time. Storage that refuses old tokens (see the example `fencing`) is safe even from a
/// program that was stopped for longer than its lease.
async fn work(_token: u64) {
    tokio::time::sleep(Duration::from_millis(200)).await;
}

#[tokio::main]
#[allow(clippy::print_stdout, reason = "the token is what the caller wants")]
async fn main() -> Result<(), Box<dyn Error>> {
    let name = std::env::args().nth(1).ok_or("usage: lock KEY")?;
    let urls = std::env::var("HOLDFAST_CONTROLLER").unwrap_or_else(|_| "http://127.0.0.1:7101".to_owned());
    let client = Client::new(urls.split(',').map(str::to_owned).collect())?;

    let request = AcquireLock {
        name,
        holder: format!("example {}", std::process::id()),
        wait_ms: Some(60_000),
        ..AcquireLock::default()
    };
    client
        .hold(&request, async |lease| {
            work(lease.token()).await;
            println!("{}", lease.token());
        })
        .await?;
    Ok(())
}
