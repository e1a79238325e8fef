//! Whether a backend is ready, and a hint if it never gets so.

use crate::connections::listeners;
use holdfast_agent::{Observation, ScanTarget};
use holdfast_api::backoff::Backoff;
use holdfast_api::http::{ReadyCheck, RunOptions};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

/// Has one clone for each backend that is not ready yet.
static STARTING: LazyLock<Arc<()>> = LazyLock::new(Arc::default);
/// Pauses between probes that reach the backend.
const BACKOFF: Backoff = Backoff::from_ms(10, 250);
/// Longest wait for one answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How every HTTP/1 answer begins.
const HTTP: &[u8; 5] = b"HTTP/";
/// Length of the first line of such an answer up to its status: `HTTP/1.1 200`.
pub const STATUS_BYTES: usize = 12;

/// Waits until the backend is ready; false if it does not get so in time.
pub async fn gets_ready(address: SocketAddr, options: &RunOptions, target: ScanTarget) -> bool {
    let limit = options.ready_timeout();
    let began = Instant::now();
    let starting = Arc::clone(&STARTING);
    let patience = ANSWER_TIMEOUT.min(limit);
    let mut backoff = BACKOFF;
    loop {
        let is_ready = is_ready(address, options, target, patience);
        let pause = match timeout(patience, is_ready).await {
            Ok(Ok(true)) => return true,
            _ if began.elapsed() >= limit => return false,
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                pause_while_closed(began.elapsed(), Arc::strong_count(&starting) - 1)
            }
            _ => backoff.next_pause(),
        };
        sleep(pause).await;
    }
}

/// The pause after a refused connection. The backend does not notice such a probe, and a request may be waiting for it, so the
/// pause adds only a thousandth to its start. The backends that are `starting` share about a thousand probes a second.
fn pause_while_closed(waited: Duration, starting: usize) -> Duration {
    (waited / 1000).max(Duration::from_millis(starting as u64)).min(BACKOFF.pause(u32::MAX))
}

async fn is_ready(
    address: SocketAddr,
    options: &RunOptions,
    target: ScanTarget,
    patience: Duration,
) -> io::Result<bool> {
    let secret = options.proxy_secret.as_deref();
    match &options.ready {
        Some(ReadyCheck::None) => Ok(true),
        Some(ReadyCheck::Tcp) => accepts(address, target, patience / 2).await,
        Some(ReadyCheck::Http(path)) => {
            let (start, _) = ask(address, secret, "GET", path).await?;
            Ok(matches!(status(&start), Some(200..400)))
        }
        None => Ok(ask(address, secret, "HEAD", "/").await?.0 == *HTTP),
    }
}

/// Whether the backend itself accepts connections. `docker-proxy` accepts on behalf of a container, and hangs up within
/// `hang_up_max` if nothing listens in it.
async fn accepts(address: SocketAddr, target: ScanTarget, hang_up_max: Duration) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    if target.pid.is_none() {
        return Ok(true);
    }
    let found = tokio::task::spawn_blocking(move || listeners(target)).await?.unwrap_or_default();
    // gVisor has its own network stack, so its sockets are in no table.
    Ok(found.iter().any(|ip| !ip.is_loopback())
        || !matches!(timeout(hang_up_max, stream.read(&mut [0])).await, Ok(Ok(0) | Err(_))))
}

/// Sends a request, with the proxy secret that a backend may demand. Returns the first bytes of the response, and the connection
/// with the rest.
pub async fn ask<const N: usize>(
    address: SocketAddr,
    secret: Option<&str>,
    method: &str,
    path: &str,
) -> io::Result<([u8; N], TcpStream)> {
    let mut stream = TcpStream::connect(address).await?;
    let secret = secret.map(|secret| format!("x-verified-proxy-secret: {secret}\r\n")).unwrap_or_default();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: {address}\r\nUser-Agent: holdfast-drone\r\n{secret}Connection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut start = [0u8; N];
    stream.read_exact(&mut start).await?;
    Ok((start, stream))
}

/// The status of a response that begins with these bytes, if it is HTTP/1.
pub fn status(start: &[u8; STATUS_BYTES]) -> Option<u16> {
    std::str::from_utf8(start.strip_prefix(HTTP)?.last_chunk::<3>()?).ok()?.parse().ok()
}

/// What is reported of a backend that did not get ready: where it was looked for, and where it listens instead.
pub async fn timed_out(address: SocketAddr, options: &RunOptions, target: ScanTarget) -> Observation {
    let what = match &options.ready {
        Some(ReadyCheck::Http(path)) => format!("answered GET {path} with a status below 400"),
        Some(ReadyCheck::Tcp | ReadyCheck::None) => "accepted a connection".to_owned(),
        None => "answered HTTP".to_owned(),
    };
    let seconds = options.ready_timeout().as_secs();
    let mut problem = format!("nothing {what} at {address} within {seconds} s");
    let is_elsewhere = |ip: &IpAddr| match target.pid {
        // In a namespace of its own, the forwarded port leads to all but this.
        Some(_) => ip.is_loopback(),
        None => !ip.is_unspecified() && *ip != address.ip(),
    };
    match tokio::task::spawn_blocking(move || listeners(target)).await {
        Ok(Ok(found)) if found.is_empty() => {
            problem.push_str(&format!(
                "; nothing listens on port {}: use the variables HOST and PORT",
                target.port
            ));
        }
        Ok(Ok(found)) if found.iter().all(is_elsewhere) => {
            let found: Vec<String> = found.iter().map(ToString::to_string).collect();
            problem.push_str(&format!("; it listens on {} only: use the variable HOST", found.join(" and ")));
        }
        // It listens where it should, or that cannot be seen.
        _ => {}
    }
    if options.ready.is_none() {
        problem.push_str(r#"; if the program serves no HTTP, set "ready": "none""#);
    }
    Observation::StartupTimeout(problem)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::{TcpListener, TcpSocket};

    async fn gets_ready(address: SocketAddr, options: &RunOptions) -> bool {
        super::gets_ready(address, options, ScanTarget { pid: None, port: address.port() }).await
    }

    fn within(seconds: u32, ready: Option<ReadyCheck>) -> RunOptions {
        RunOptions { ready_timeout_seconds: Some(seconds), ready, ..RunOptions::default() }
    }

    /// Answers each request by its first line.
    async fn server(answer: impl Fn(&str) -> &'static str + Send + 'static) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0u8; 64];
                let read = stream.read(&mut request).await.unwrap_or(0);
                let request = String::from_utf8_lossy(&request[..read]).into_owned();
                let _ = stream.write_all(answer(request.lines().next().unwrap_or_default()).as_bytes()).await;
            }
        });
        address
    }

    #[test]
    fn a_closed_port_is_probed_often_unless_many_are_or_it_stays_closed() {
        let pause_ms =
            |seconds, starting| pause_while_closed(Duration::from_secs(seconds), starting).as_millis();
        assert_eq!([pause_ms(0, 1), pause_ms(5, 1), pause_ms(0, 100)], [1, 5, 100]);
        assert_eq!([pause_ms(3600, 1), pause_ms(0, 20_000)], [250, 250]);
    }

    #[tokio::test]
    async fn any_http_answer_counts_and_other_talk_does_not() {
        for (answer, expected) in [("HTTP/1.1 503 No\r\n\r\n", true), ("SSH-2.0-x\r\n", false)] {
            let address = server(move |line| {
                assert_eq!(line, "HEAD / HTTP/1.1");
                answer
            })
            .await;
            assert_eq!(gets_ready(address, &within(if expected { 60 } else { 1 }, None)).await, expected);
        }
    }

    #[tokio::test]
    async fn a_path_is_ready_when_it_succeeds() {
        let address = server(|line| match line {
            "GET /up?x=1 HTTP/1.1" => "HTTP/1.1 204 No Content\r\n\r\n",
            _ => "HTTP/1.1 404 Not Found\r\n\r\n",
        })
        .await;
        for (path, expected) in [("/up?x=1", true), ("/", false)] {
            let options = within(if expected { 60 } else { 1 }, Some(ReadyCheck::Http(path.to_owned())));
            assert_eq!(gets_ready(address, &options).await, expected, "{path}");
        }
    }

    #[tokio::test]
    async fn a_backend_without_http_is_ready_by_its_port_or_at_once() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert!(gets_ready(silent.local_addr().unwrap(), &within(60, Some(ReadyCheck::Tcp))).await);
        // The port stays bound, so that no other test listens on it.
        let reserved = TcpSocket::new_v4().unwrap();
        reserved.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let closed = reserved.local_addr().unwrap();
        assert!(!gets_ready(closed, &within(1, Some(ReadyCheck::Tcp))).await);
        assert!(gets_ready(closed, &within(1, Some(ReadyCheck::None))).await);
    }

    #[tokio::test]
    async fn a_backend_that_listens_elsewhere_is_told_so() {
        let elsewhere = TcpListener::bind("127.0.0.2:0").await.unwrap();
        let port = elsewhere.local_addr().unwrap().port();
        let target = ScanTarget { pid: None, port };
        let address = SocketAddr::from(([192, 0, 2, 1], port));
        let Observation::StartupTimeout(problem) = timed_out(address, &within(7, None), target).await else {
            unreachable!("it timed out")
        };
        assert_eq!(
            problem,
            format!(
                "nothing answered HTTP at {address} within 7 s; it listens on 127.0.0.2 only: use the variable HOST; \
                 if the program serves no HTTP, set \"ready\": \"none\""
            )
        );
        drop(elsewhere);
        let Observation::StartupTimeout(problem) = timed_out(address, &within(0, None), target).await else {
            unreachable!("it timed out")
        };
        assert!(problem.contains(&format!("nothing listens on port {port}")), "{problem}");
    }
}
