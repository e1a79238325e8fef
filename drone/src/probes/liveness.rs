//! The liveness check: probes a ready backend until it has failed too many probes in a row.
//!
//! Only the backend's own failures count. Time in which the drone did not run is excluded from a probe's
//! timeout, and a probe that the drone could not send neither fails nor passes.

use crate::probes::prober::{ProbeStyle, Prober, failure_text};
use crate::probes::usage::ProbeLog;
use holdfast_api::http::LiveCheck;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};
use tracing::{info, warn};

/// A probe's timeout is a series of sleeps of this length, so a stall of the drone uses up only one of them.
const TIMEOUT_STEP: Duration = Duration::from_millis(100);
/// Limits on draining the rest of a response, which keeps the backend from logging a broken pipe.
const REST_BYTES_MAX: u64 = 1024 * 1024;
const REST_WAIT_MAX: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    Passed,
    Failed(String),
    /// The drone is out of a resource, such as file descriptors or local ports.
    NotSent(String),
}

/// Probes the backend until it fails its liveness check, and returns the status message.
pub async fn until_failed(prober: &Prober, live: &LiveCheck, log: &ProbeLog) -> String {
    let every = live.interval();
    let failures = live.failures_max();
    let refusals = AtomicUsize::new(0);
    let last =
        repeat(&prober.backend, every, failures, || probe(prober, &refusals, &live.http, every, log)).await;
    // Put the path last, since a long message is truncated.
    format!("it failed its liveness check {failures} times in a row ({last}): GET {}", live.http)
}

/// Repeats a probe until it has failed `failures_max` times in a row, and returns the last failure.
async fn repeat<F: Future<Output = Verdict>>(
    backend: &str,
    every: Duration,
    failures_max: u32,
    mut probe: impl FnMut() -> F,
) -> String {
    let mut ticks = interval_at(Instant::now() + every, every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut failures = 0;
    loop {
        ticks.tick().await;
        match probe().await {
            Verdict::Passed => failures = 0,
            Verdict::NotSent(problem) => warn!(backend, "cannot send a liveness probe: {problem}"),
            Verdict::Failed(problem) => {
                failures += 1;
                if failures >= failures_max {
                    return problem;
                }
                info!(backend, failures, "a liveness probe has failed: {problem}");
            }
        }
    }
}

/// Sends one liveness request. `refusals` counts rejections of the `Host` header, so each makes the next
/// probe try the next host name. Trying all names at once would overflow the fixed-size [`ProbeLog`].
async fn probe(
    prober: &Prober,
    refusals: &AtomicUsize,
    path: &str,
    limit: Duration,
    log: &ProbeLog,
) -> Verdict {
    let styles = if prober.options.probe_as_visitor { prober.styles() } else { vec![ProbeStyle::Direct] };
    let style = styles[refusals.load(Ordering::Relaxed) % styles.len()];
    let out_of_time = async {
        for _ in 0..limit.as_millis().div_ceil(TIMEOUT_STEP.as_millis()) {
            sleep(TIMEOUT_STEP).await;
        }
    };
    log.begin();
    let response = tokio::select! {
        biased;
        response = prober.send(style, "GET", path) => Some(response),
        () = out_of_time => None,
    };
    let has_response = matches!(response, Some(Ok(_)));
    let (verdict, is_closed) = match response {
        None => (Verdict::Failed(format!("no response within {limit:?}")), false),
        Some(Err(error)) => (of_error(&error), true),
        Some(Ok(response)) => {
            refusals.fetch_add(usize::from(response.may_refuse_host()), Ordering::Relaxed);
            let status = response.status();
            let mut rest = response.rest.take(REST_BYTES_MAX);
            let mut sink = tokio::io::sink();
            let is_closed = timeout(REST_WAIT_MAX, tokio::io::copy(&mut rest, &mut sink)).await.is_ok();
            let verdict = match status {
                Some(..500) => Verdict::Passed,
                Some(status) => Verdict::Failed(format!("status {status}")),
                None => Verdict::Failed("the response is not HTTP/1".to_owned()),
            };
            (verdict, is_closed)
        }
    };
    log.end(is_closed);
    if !has_response && let Verdict::Failed(problem) = &verdict {
        prober.record(format!("{problem} for GET {path}"), None);
    }
    verdict
}

fn of_error(error: &io::Error) -> Verdict {
    match error.kind() {
        ErrorKind::UnexpectedEof
        | ErrorKind::ConnectionRefused
        | ErrorKind::ConnectionReset
        | ErrorKind::BrokenPipe
        | ErrorKind::HostUnreachable
        | ErrorKind::TimedOut => Verdict::Failed(failure_text(error)),
        _ => Verdict::NotSent(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::http::RunOptions;
    use std::net::SocketAddr;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    async fn probe_at(address: SocketAddr, limit: Duration) -> Verdict {
        let prober = Prober::new("ba".into(), address, RunOptions::default());
        probe(&prober, &AtomicUsize::new(0), "/", limit, &ProbeLog::default()).await
    }

    fn failed(problem: &str) -> Verdict {
        Verdict::Failed(problem.to_owned())
    }

    #[tokio::test]
    async fn only_failures_in_a_row_end_a_backend() {
        let not_sent = |errno| of_error(&io::Error::from_raw_os_error(errno));
        let mut verdicts = [failed("a"), failed("b"), Verdict::Passed, failed("c")]
            .into_iter()
            .chain(
                [libc::EMFILE, libc::ENFILE, libc::ENOBUFS, libc::ENOMEM, libc::EADDRNOTAVAIL].map(not_sent),
            )
            .chain([failed("d"), failed("e"), failed("f")]);
        let probe = || std::future::ready(verdicts.next().unwrap());
        assert_eq!(repeat("ba", Duration::from_millis(1), 3, probe).await, "e");
    }

    #[tokio::test]
    async fn a_probe_passes_on_any_status_below_500() {
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\n\r\n", Verdict::Passed),
            ("HTTP/1.0 404 Not Found\r\n\r\n", Verdict::Passed),
            ("HTTP/1.1 503 Service Unavailable\r\n\r\n", failed("status 503")),
            ("SSH-2.0-OpenSSH_200\r\n", failed("the response is not HTTP/1")),
            ("", failed("connection closed without a response")),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            tokio::spawn(async move {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
                stream.write_all(response.as_bytes()).await.unwrap();
            });
            assert_eq!(probe_at(address, Duration::from_secs(20)).await, expected);
        }
    }

    #[tokio::test]
    async fn a_stall_of_the_drone_does_not_use_up_the_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, limit) = (listener.local_addr().unwrap(), Duration::from_secs(1));
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            // It blocks the only thread, and with it the probe.
            std::thread::sleep(limit + TIMEOUT_STEP);
            sleep(TIMEOUT_STEP).await;
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            std::future::pending::<()>().await;
        });
        assert_eq!(probe_at(address, limit).await, Verdict::Passed);
    }
}
