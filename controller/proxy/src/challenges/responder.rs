//! Serves ACME challenges on one HTTP or DNS socket.

use super::dns::{self, Transport};
use super::http;
use crate::certificates::Certificates;
use crate::proxy::Proxy;
use holdfast_api::key_url::host_name;
use holdfast_tls::tcp;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::sleep;

const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a socket error, to let file descriptors or memory become free.
const ERROR_PAUSE: Duration = Duration::from_millis(50);
const HEAD_BYTES_MAX: usize = 64 * 1024;
const QUERY_BYTES_MAX: usize = 1_500;

#[derive(Clone)]
pub(super) struct Responder {
    pub(super) proxy: Arc<Proxy>,
    pub(super) certificates: Arc<Certificates>,
}

impl Responder {
    /// Accepts connections and runs `serve` on each. They count against the same limit as HTTPS connections.
    pub(super) async fn accept<F>(self, listener: TcpListener, serve: fn(Self, TcpStream) -> F)
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        loop {
            let (stream, peer) = tcp::accept(&listener, drop).await;
            let proxy = self.proxy.clone();
            if proxy.connections.len() >= proxy.limits.connections {
                proxy.metrics.refused.inc();
                continue;
            }
            let serving = serve(self.clone(), stream);
            self.proxy.connections.spawn(async move {
                tokio::select! {
                    served = serving => if let Err(error) = served {
                        tracing::debug!(%peer, %error, "an ACME challenge connection failed");
                    },
                    () = sleep(CONNECTION_TIMEOUT) => {}
                    () = proxy.wind_down.after(proxy.limits.linger) => {}
                }
            });
        }
    }

    pub(super) async fn serve_http(self, stream: TcpStream) -> io::Result<()> {
        let service = service_fn(move |request: Request<Incoming>| {
            let thumbprint = self.certificates.acme.borrow().as_ref().and_then(|it| it.thumbprint.clone());
            let response = http::respond(&request.into_parts().0, &self.proxy.cluster, thumbprint.as_deref());
            ready(Ok::<_, !>(response.map(|body| String::from_utf8_lossy(&body).into_owned())))
        });
        let mut builder = http1::Builder::new();
        builder.keep_alive(false).half_close(true).header_read_timeout(None).max_buf_size(HEAD_BYTES_MAX);
        builder.serve_connection(TokioIo::new(stream), service).await.map_err(io::Error::other)
    }

    pub(super) async fn serve_dns_stream(self, mut stream: TcpStream) -> io::Result<()> {
        let mut buffer = [0; QUERY_BYTES_MAX];
        while let Ok(length) = stream.read_u16().await {
            let query = buffer.get_mut(..usize::from(length)).ok_or(io::ErrorKind::InvalidData)?;
            stream.read_exact(query).await?;
            let response = self.dns_response(query, Transport::Tcp).ok_or(io::ErrorKind::InvalidData)?;
            let length = u16::try_from(response.len()).map_err(io::Error::other)?;
            stream.write_all(&[length.to_be_bytes().as_slice(), response.as_slice()].concat()).await?;
        }
        Ok(())
    }

    pub(super) async fn serve_dns_datagrams(self, socket: UdpSocket) {
        let mut buffer = [0; QUERY_BYTES_MAX];
        loop {
            let Ok((length, peer)) = socket.recv_from(&mut buffer).await else {
                sleep(ERROR_PAUSE).await;
                continue;
            };
            if let Some(response) = self.dns_response(&buffer[..length], Transport::Udp) {
                // Ignore a send error, since the resolver retries its query.
                let _ = socket.send_to(&response, peer).await;
            }
        }
    }

    fn dns_response(&self, query: &[u8], by: Transport) -> Option<Vec<u8>> {
        let mut hosts = vec![host_name(&self.proxy.cluster)];
        hosts.extend(self.proxy.aliases.read().iter().map(|alias| host_name(alias)));
        let acme = self.certificates.acme.borrow();
        dns::respond(query, by, &hosts, &acme.as_ref()?.zones)
    }
}
