//! Workers of which one leads. The others wait for its key, and one of them continues when the leader ends, dies or is cut off.
//! Start it several times, and end the one that leads:
//!
//! ```text
//! cargo run -p holdfast-client --example election -- a
//! ```

use holdfast_client::types::{AcquireLock, ApiErrorKind};
use holdfast_client::{Client, ClientError, Lease};
use std::error::Error;
use std::time::Duration;

/// How long a request waits for its turn, in milliseconds. Then it is repeated.
const WAIT_MS: u64 = 60_000;

/// What only the leader does. It ends when the lease is lost, so nothing in here may block the thread.
async fn lead(_token: u64) {
    loop {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until this worker leads.
async fn elected(client: &Client, worker: &str) -> Result<Lease, ClientError> {
    let request = AcquireLock {
        name: "leader".to_owned(),
        holder: worker.to_owned(),
        wait_ms: Some(WAIT_MS),
        ..AcquireLock::default()
    };
    loop {
        match Lease::acquire(client, &request).await {
            Err(error) if matches!(error.kind(), Some(ApiErrorKind::KeyHeld | ApiErrorKind::NotHolder)) => {}
            Err(ClientError::OutcomeUnknown { .. }) => {}
            elected => return elected,
        }
    }
}

#[tokio::main]
#[allow(clippy::print_stdout, reason = "it tells who leads")]
async fn main() -> Result<(), Box<dyn Error>> {
    let worker = std::env::args().nth(1).ok_or("usage: election NAME")?;
    let urls = std::env::var("HOLDFAST_CONTROLLER").unwrap_or_else(|_| "http://127.0.0.1:7101".to_owned());
    let client = Client::new(urls.split(',').map(str::to_owned).collect())?;
    loop {
        let lease = elected(&client, &worker).await?;
        println!("{worker} leads with token {}", lease.token());
        tokio::select! {
            () = lead(lease.token()) => {}
            why = lease.lost() => println!("{worker} leads no more: {why:?}"),
        }
        // The work has stopped, so the next leader need not wait until the key expires. If the cluster is
        // down, the client keeps trying in the background.
        let _ = lease.release().await;
    }
}
