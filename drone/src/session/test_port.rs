//! A temporary port with which proxies test their network path to this drone's backends.

use crate::isolation::{Attached, Isolation};
use crate::resources::ports::{Ports, own_ip, wildcard_like};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_api::delivery::TEST_PORT_BYTES;
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::files_socket::Numbered;
use holdfast_api::network::Egress;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// How long the port stays open after the last request.
const OPEN_FOR: Duration = Duration::from_secs(60);
const REQUESTS_MAX: usize = 16;
const CONNECTIONS_MAX: usize = 64;
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

pub struct TestPortRequest {
    pub id: u64,
    pub replies: mpsc::WeakSender<MessageFromDrone>,
}

impl TestPortRequest {
    fn reply(self, body: Result<SocketAddr, String>) {
        if let Some(replies) = self.replies.upgrade() {
            // Drop the reply if the send queue is full. The controller that asked reports it missing.
            let _ = replies.try_send(MessageFromDrone::TestPort(Numbered { id: self.id, body }));
        }
    }
}

/// Starts the task that opens a test port on request. Pass the `isolation` that new backends get, so that the
/// port is reached by the same network path as theirs.
pub fn start(ip: IpAddr, isolation: Option<Isolation>) -> mpsc::Sender<TestPortRequest> {
    let (sender, mut requests) = mpsc::channel::<TestPortRequest>(REQUESTS_MAX);
    tokio::spawn(async move {
        while let Some(request) = requests.recv().await {
            let opened = TestPort::open(ip, isolation.as_ref()).await;
            request.reply(opened.as_ref().map(|port| port.address).map_err(ToString::to_string));
            if let Ok(port) = opened {
                port.serve(&mut requests).await;
            }
        }
    });
    sender
}

struct TestPort {
    address: SocketAddr,
    listener: TcpListener,
    _attached: Option<Attached>,
    /// Keeps backends from getting this port.
    _claim: Ports,
}

impl TestPort {
    async fn open(ip: IpAddr, isolation: Option<&Isolation>) -> io::Result<Self> {
        let mut ports = Ports::new(ip);
        let (address, ports) = spawn_blocking(move || ports.take().map(|address| (address, ports))).await??;
        let (listener, attached) = match isolation {
            None => (std::net::TcpListener::bind((own_ip(ip), address.port()))?, None),
            Some(isolation) => {
                let attached = isolation.attach_process(address, Some(&Egress::None)).await?;
                (attached.listen(SocketAddr::new(wildcard_like(ip), address.port())).await?, Some(attached))
            }
        };
        listener.set_nonblocking(true)?;
        Ok(Self { address, listener: TcpListener::from_std(listener)?, _attached: attached, _claim: ports })
    }

    async fn serve(self, requests: &mut mpsc::Receiver<TestPortRequest>) {
        let mut accepting = pin!(self.accept());
        loop {
            tokio::select! {
                never = &mut accepting => match never {},
                request = timeout(OPEN_FOR, requests.recv()) => match request {
                    Ok(Some(request)) => request.reply(Ok(self.address)),
                    Ok(None) | Err(_) => return,
                },
            }
        }
    }

    async fn accept(&self) -> ! {
        let mut exchanges = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if exchanges.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => exchanges.push(timeout(EXCHANGE_TIMEOUT, exchange(stream))),
                    Err(_) => sleep(ACCEPT_RETRY).await,
                },
                // Ignore the result of a test connection, since the proxy that made it reports any error.
                Some(_) = exchanges.next() => {}
            }
        }
    }
}

async fn exchange(mut stream: TcpStream) -> io::Result<()> {
    let mut bytes = vec![0; TEST_PORT_BYTES];
    stream.read_exact(&mut bytes).await?;
    bytes.fill(0);
    stream.write_all(&bytes).await
}
