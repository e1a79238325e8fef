//! Paces all requests, including reads, so that a flood cannot delay the drones' sessions: see [`Pace`].

use axum::body::HttpBody;
use axum::extract::Request;
use holdfast_api::batch;
use holdfast_raft_store::Pace;

/// A batch counts as one request per this many bytes of its body.
const BATCH_BYTES_PER_REQUEST: usize = 512;

/// Separate pacing for renewals, client requests, sockets and the rest. A flood delays only its own kind.
pub struct Paces([Pace; 4]);

impl Paces {
    pub fn of_this_runtime() -> Self {
        Self([(); 4].map(|()| Pace::of_this_runtime()))
    }

    /// Completes when the request may begin.
    pub fn begin(&self, request: &Request) -> impl Future<Output = ()> + use<'_> {
        let path = request.uri().path();
        let pace = kind(path).map(|kind| &self.0[kind]);
        let bytes = || request.body().size_hint().upper().map_or(usize::MAX, |bytes| bytes as usize);
        let batch_bytes = if path == batch::PATH { bytes() } else { 0 };
        async move {
            if let Some(pace) = pace {
                pace.begin_many(batch_bytes / BATCH_BYTES_PER_REQUEST).await;
            }
        }
    }
}

/// Returns which throttle applies to `path`. The health check has none: it is cheap, and drones need it.
fn kind(path: &str) -> Option<usize> {
    Some(match path {
        "/pub/health" => return None,
        "/ctrl/key/renew" | "/ctrl/key/renew-round" => 0,
        _ if ["/ctrl/connect", "/ctrl/key", "/ctrl/b", "/pub/b"].iter().any(|it| path.starts_with(it)) => 1,
        _ if path.ends_with("-socket") => 2,
        _ => 3,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_and_drones_do_not_wait_behind_clients() {
        let clients = [
            "/ctrl/connect",
            "/ctrl/key/acquire",
            "/ctrl/batch",
            "/ctrl/keys",
            "/ctrl/b/ba-1/hard-terminate",
        ];
        assert_eq!(clients.map(kind), [Some(1); 5]);
        let others = ["/ctrl/key/renew", "/ctrl/c/web/drone-socket", "/metrics", "/pub/health"];
        assert_eq!(others.map(kind), [Some(0), Some(2), Some(3), None]);
    }
}
