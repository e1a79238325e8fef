//! Upgraded connections, such as WebSockets. The proxy relays their bytes without parsing them.

use futures::future::BoxFuture;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// Buffer size for a quiet direction of a tunnel. It is small because there are many quiet tunnels.
const QUIET_BYTES: usize = 1024;
const BUSY_BYTES: usize = 32 * 1024;
/// How long a half-closed WebSocket may stay open. Its endpoints normally close both directions.
const CLOSING_MAX: Duration = Duration::from_secs(5);

/// Returns the client's connection and the backend's, once both are upgraded.
pub(crate) async fn upgrade(client: OnUpgrade, backend: OnUpgrade) -> io::Result<[TokioIo<Upgraded>; 2]> {
    let (client, backend) = tokio::try_join!(client, backend)
        .map_err(|error| io::Error::other(format!("the connection could not be upgraded: {error}")))?;
    Ok([client, backend].map(TokioIo::new))
}

/// Relays bytes in both directions until both sides have closed, or one has failed.
pub(crate) async fn run(
    client: impl AsyncRead + AsyncWrite + Send,
    backend: impl AsyncRead + AsyncWrite + Send,
    is_websocket: bool,
) -> io::Result<()> {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_backend, mut to_backend) = tokio::io::split(backend);
    let mut up: BoxFuture<'_, _> = Box::pin(pass_on(&mut from_client, &mut to_backend));
    let mut down: BoxFuture<'_, _> = Box::pin(pass_on(&mut from_backend, &mut to_client));
    let rest = tokio::select! {
        ended = &mut up => { ended?; down }
        ended = &mut down => { ended?; up }
    };
    if is_websocket {
        // Stop waiting for a side that does not close its half.
        timeout(CLOSING_MAX, rest).await.unwrap_or(Ok(()))
    } else {
        rest.await
    }
}

/// Copies one direction until EOF, resizing the buffer to match the traffic.
async fn pass_on(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let mut buffer = vec![0; QUIET_BYTES];
    loop {
        let count = from.read(&mut buffer).await?;
        if count == 0 {
            return to.shutdown().await;
        }
        to.write_all(buffer.get(..count).unwrap_or_default()).await?;
        to.flush().await?;
        if count == buffer.len() && count < BUSY_BYTES {
            buffer = vec![0; BUSY_BYTES];
        } else if count <= QUIET_BYTES && buffer.len() > QUIET_BYTES {
            buffer = vec![0; QUIET_BYTES];
        }
    }
}
