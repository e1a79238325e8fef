//! Probes a starting backend until it is ready, and explains why if it never is.

use crate::probes::connections::listeners;
use crate::probes::prober::{ProbeStyle, Prober, failure_text};
use holdfast_agent::{Observation, ScanTarget};
use holdfast_api::StartCause;
use holdfast_api::backoff::Backoff;
use holdfast_api::http::{ReadyCheck, RunOptions};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

/// Each readiness check holds a clone, so the reference count tells how many backends are starting.
static STARTING: LazyLock<Arc<()>> = LazyLock::new(Arc::default);
/// Backoff between probes that reach the backend.
const BACKOFF: Backoff = Backoff::from_ms(10, 250);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the default readiness check waits for a backend that responds with 503 before calling it ready.
/// It is short, because a request is waiting, and a program may always respond with 503.
const STARTING_PAGE_WAIT: Duration = Duration::from_secs(5);
/// How long a backend without a ready timeout may answer visitor-like probes only with errors. This is short,
/// because its key is down meanwhile, and a deploy rolls back only once the start has failed.
const ERRORS_WAIT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NeverReady {
    TimedOut,
    OnlyErrors,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Readiness {
    Ready,
    StartingPage,
    NotReady,
    /// The backend answers with 400, 421 or 500. A 403 does not count, since it may be a login page.
    Broken,
}

pub async fn gets_ready(prober: &Prober, target: ScanTarget) -> Result<(), NeverReady> {
    let limit = prober.options.ready_timeout();
    let began = Instant::now();
    let starting = Arc::clone(&STARTING);
    let probe_timeout = ANSWER_TIMEOUT.min(limit);
    let mut backoff = BACKOFF;
    let mut starting_page_since = None;
    let mut broken_since: Option<Instant> = None;
    loop {
        let probed = timeout(probe_timeout, probe(prober, target, probe_timeout)).await;
        let probed = probed.unwrap_or_else(|elapsed| Err(elapsed.into()));
        match &probed {
            Ok(Readiness::Ready) => return Ok(()),
            Ok(Readiness::StartingPage) => _ = starting_page_since.get_or_insert_with(Instant::now),
            Ok(Readiness::NotReady | Readiness::Broken) => {}
            Err(error) => {
                prober.record(format!("{} at {}", failure_text(error), prober.address), Some(target))
            }
        }
        if began.elapsed() >= limit
            || starting_page_since.is_some_and(|at: Instant| at.elapsed() >= STARTING_PAGE_WAIT)
        {
            return if starting_page_since.is_some() { Ok(()) } else { Err(NeverReady::TimedOut) };
        }
        let is_broken = matches!(probed, Ok(Readiness::Broken));
        broken_since = is_broken.then(|| broken_since.unwrap_or_else(Instant::now));
        if prober.options.ready_timeout_seconds.is_none()
            && broken_since.is_some_and(|at| at.elapsed() >= ERRORS_WAIT)
        {
            return Err(NeverReady::OnlyErrors);
        }
        let pause = if probed.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            pause_while_closed(began.elapsed(), Arc::strong_count(&starting) - 1)
        } else {
            backoff.next_pause()
        };
        sleep(pause).await;
    }
}

/// Returns the pause after a refused connection: 0.1 % of the time `waited`, since such probes cost the
/// backend nothing and a request may be waiting. All `starting` backends share about 1,000 probes a second.
fn pause_while_closed(waited: Duration, starting: usize) -> Duration {
    (waited / 1000).max(Duration::from_millis(starting as u64)).min(BACKOFF.pause(u32::MAX))
}

async fn probe(prober: &Prober, target: ScanTarget, probe_timeout: Duration) -> io::Result<Readiness> {
    let options = &prober.options;
    let is_ready = match &options.ready {
        Some(ReadyCheck::None) => true,
        Some(ReadyCheck::Tcp) => {
            if !accepts(prober.address, target, probe_timeout / 2).await? {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            prober.record(format!("connection accepted at {}", prober.address), None);
            true
        }
        Some(ReadyCheck::Http(path)) => match get(prober, path).await? {
            Some(400 | 421 | 500) if options.probe_as_visitor => return Ok(Readiness::Broken),
            status => matches!(status, Some(200..400)),
        },
        None if options.probe_as_visitor => match get(prober, "/").await? {
            Some(400 | 421 | 500) => return Ok(Readiness::Broken),
            status => matches!(status, Some(..500)),
        },
        None => {
            let response = prober.send(ProbeStyle::Direct, "HEAD", "/").await?;
            if response.status() == Some(503) && options.started_by == Some(StartCause::KeyUrl) {
                return Ok(Readiness::StartingPage);
            }
            response.is_http()
        }
    };
    Ok(if is_ready { Readiness::Ready } else { Readiness::NotReady })
}

/// Sends `GET path` under each host name in turn. Returns the first status that does not reject the host
/// name, or else the status of a rejection.
async fn get(prober: &Prober, path: &str) -> io::Result<Option<u16>> {
    let mut status = None;
    let mut first_refusal = None;
    let mut is_forbidden = false;
    for style in prober.styles() {
        let response = prober.send(style, "GET", path).await?;
        status = response.status();
        if !response.may_refuse_host() {
            return Ok(status);
        }
        if first_refusal.is_none() && style != ProbeStyle::Direct {
            first_refusal = prober.last().map(|last| last.text);
        }
        // Remember any 403, since it may be a login page and not a rejection of the host name.
        is_forbidden |= status == Some(403);
    }
    // Record the first host name's rejection as the probe's result, since the operator knows that name.
    if let Some(text) = first_refusal {
        prober.record(text, None);
    }
    Ok(if is_forbidden { Some(403) } else { status })
}

/// Returns true if the backend itself accepts connections. `docker-proxy` accepts on behalf of a container,
/// and hangs up within `hang_up_max` if nothing listens inside.
async fn accepts(address: SocketAddr, target: ScanTarget, hang_up_max: Duration) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    if target.pid.is_none() {
        return Ok(true);
    }
    let found = tokio::task::spawn_blocking(move || listeners(target)).await?.unwrap_or_default();
    // gVisor's listeners are missing from the kernel's tables. So if none was found, the backend still counts
    // as accepting unless the connection is closed within `hang_up_max`.
    Ok(found.iter().any(|ip| !ip.is_loopback())
        || !matches!(timeout(hang_up_max, stream.read(&mut [0])).await, Ok(Ok(0) | Err(_))))
}

/// Builds the observation for a backend that answers its readiness probes only with errors.
pub fn only_errors(prober: &Prober) -> Observation {
    let seconds = ERRORS_WAIT.as_secs();
    let last = prober.last().map(|last| last.text).unwrap_or_default();
    Observation::StartupTimeout(format!(
        "its probes got only errors for {seconds} s (set ready_timeout_seconds to wait longer): {last}{}",
        other_checks(&prober.options)
    ))
}

/// Returns a message suffix that suggests other `ready` checks, if the backend uses the default one.
fn other_checks(options: &RunOptions) -> &'static str {
    match options.ready {
        Some(_) => "",
        None => {
            r#"; if the program speaks only WebSocket, set "ready": "tcp", and if it serves no HTTP, set "ready": "none""#
        }
    }
}

/// Builds the observation for a readiness timeout, with the last response or where the backend listens.
pub async fn timed_out(prober: &Prober, target: ScanTarget) -> Observation {
    let address = prober.address;
    let options = &prober.options;
    let seconds = options.ready_timeout().as_secs();
    let response = prober.last().filter(|last| last.unreached.is_none());
    let what = match &options.ready {
        Some(ReadyCheck::Http(path)) => format!("answered GET {path} with a status below 400"),
        Some(ReadyCheck::Tcp | ReadyCheck::None) => "accepted a connection".to_owned(),
        None if options.probe_as_visitor => "served GET / to a visitor".to_owned(),
        None => "answered HTTP".to_owned(),
    };
    let hint = match response {
        Some(response) => format!("; the last probe got {}", response.text),
        None => tokio::task::spawn_blocking(move || listener_hint(address, target)).await.unwrap_or_default(),
    };
    let remedy = other_checks(options);
    Observation::StartupTimeout(format!("nothing {what} at {address} within {seconds} s{hint}{remedy}"))
}

/// Describes the backend's last readiness or liveness probe in one line, if there was one. Blocks.
pub fn describe_last_probe(prober: &Prober) -> Option<String> {
    let last = prober.last()?;
    let hint = last.unreached.map(|target| listener_hint(prober.address, target)).unwrap_or_default();
    Some(format!("{}, {} s ago{hint}", last.text, last.at.elapsed().as_secs()))
}

/// Returns a message suffix if the backend does not listen on the expected address. Blocks.
fn listener_hint(address: SocketAddr, target: ScanTarget) -> String {
    let is_elsewhere = |ip: &IpAddr| match target.pid {
        // The backend has its own network namespace, where clients reach any listener except on loopback.
        Some(_) => ip.is_loopback(),
        None => !ip.is_unspecified() && *ip != address.ip(),
    };
    match listeners(target) {
        Ok(found) if found.is_empty() => {
            format!("; nothing listens on port {}: use the variables HOST and PORT", target.port)
        }
        Ok(found) if found.iter().all(is_elsewhere) => {
            let found: Vec<String> = found.iter().map(ToString::to_string).collect();
            format!("; it listens on {} only: use the variable HOST", found.join(" and "))
        }
        // Give no hint: the backend listens on the right address, or its sockets cannot be listed.
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpSocket};

    async fn gets_ready(address: SocketAddr, options: &RunOptions) -> bool {
        let prober = Prober::new("ba".into(), address, options.clone());
        super::gets_ready(&prober, ScanTarget { pid: None, port: address.port() }).await.is_ok()
    }

    async fn timed_out(address: SocketAddr, options: &RunOptions, target: ScanTarget) -> Observation {
        super::timed_out(&Prober::new("ba".into(), address, options.clone()), target).await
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
                let mut request = [0u8; 1024];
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
    async fn a_waking_request_waits_out_a_starting_page_but_not_for_good() {
        const STARTING_PAGE: &str = "HTTP/1.1 503 Starting\r\n\r\n";
        static PROBES: AtomicU32 = AtomicU32::new(0);
        let woken = RunOptions { started_by: Some(StartCause::KeyUrl), ..within(600, None) };
        let starts = server(|_| match PROBES.fetch_add(1, Ordering::Relaxed) {
            0 => STARTING_PAGE,
            _ => "HTTP/1.1 200 OK\r\n\r\n",
        });
        assert!(gets_ready(starts.await, &woken).await);
        assert!(PROBES.load(Ordering::Relaxed) > 1);
        let never_starts = server(|_| STARTING_PAGE).await;
        assert!(gets_ready(never_starts, &woken).await);
        let as_visitor = RunOptions { probe_as_visitor: true, ..within(1, None) };
        assert!(!gets_ready(never_starts, &as_visitor).await);
        assert!(!gets_ready(server(|_| "HTTP/1.1 400 Bad Host\r\n\r\n").await, &as_visitor).await);
    }

    #[tokio::test]
    async fn a_start_that_gives_visitors_only_errors_fails_before_the_default_timeout() {
        let address = server(|_| "HTTP/1.1 500 Broken\r\n\r\n").await;
        let options = RunOptions { probe_as_visitor: true, ..RunOptions::default() };
        let prober = Prober::new("ba".into(), address, options);
        let target = ScanTarget { pid: None, port: address.port() };
        assert_eq!(super::gets_ready(&prober, target).await, Err(NeverReady::OnlyErrors));
        // A server that speaks only WebSocket responds with an error too, or hangs up.
        for observed in [only_errors(&prober), super::timed_out(&prober, target).await] {
            let Observation::StartupTimeout(problem) = observed else { unreachable!("it was never ready") };
            assert!(problem.contains(r#"speaks only WebSocket, set "ready": "tcp""#), "{problem}");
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
                 if the program speaks only WebSocket, set \"ready\": \"tcp\", and if it serves no HTTP, set \"ready\": \"none\""
            )
        );
        drop(elsewhere);
        let Observation::StartupTimeout(problem) = timed_out(address, &within(0, None), target).await else {
            unreachable!("it timed out")
        };
        assert!(problem.contains(&format!("nothing listens on port {port}")), "{problem}");
    }
}
