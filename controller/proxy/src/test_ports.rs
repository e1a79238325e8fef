//! Tests the connectivity to drones' test ports at a controller's request.

use futures::{StreamExt, stream};
use holdfast_api::delivery::TEST_PORT_BYTES;
use holdfast_api::files_socket::Numbered;
use holdfast_api::proxy::MessageFromProxy;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc::OwnedPermit;
use tokio::time::timeout;

/// Timeout for connecting to a drone's test port, and again for its echo. Allows two SYN retransmissions.
const TIMEOUT: Duration = Duration::from_secs(4);
const CONNECTIONS_MAX: usize = 256;

pub(crate) async fn try_all(request: Numbered<Vec<SocketAddr>>, reply: OwnedPermit<MessageFromProxy>) {
    let body = stream::iter(request.body).map(problem).buffered(CONNECTIONS_MAX).collect().await;
    reply.send(MessageFromProxy::TestPortsTried(Numbered { id: request.id, body }));
}

async fn problem(address: SocketAddr) -> Option<String> {
    let stream = match timeout(TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Some(error.to_string()),
        Err(_) => return Some(format!("no connection within {TIMEOUT:?}")),
    };
    match timeout(TIMEOUT, exchange(stream)).await {
        Ok(exchanged) => exchanged.err().map(|error| error.to_string()),
        Err(_) => Some("it connects, but large packets get no response; check the MTU".to_owned()),
    }
}

async fn exchange(mut stream: TcpStream) -> io::Result<()> {
    let mut bytes = vec![0; TEST_PORT_BYTES];
    stream.write_all(&bytes).await?;
    stream.read_exact(&mut bytes).await.map(drop)
}
