//! Keeps floods of requests, reads too, out of the run queue that the drones' sessions use: see [`Pace`].

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use holdfast_raft_store::Pace;
use std::sync::Arc;

/// One pace each for lock renewals, for the other requests of clients, for the sockets of drones and proxies, and for the rest.
/// A flood delays only its own kind.
pub type Paces = Arc<[Pace; 4]>;

pub fn paces() -> Paces {
    Arc::new([(); 4].map(|()| Pace::of_this_runtime()))
}

/// `None` for the health check, which is as cheap as pacing it, and which drones need to find a controller.
fn kind(path: &str) -> Option<usize> {
    Some(match path {
        "/pub/health" => return None,
        "/ctrl/key/renew" | "/ctrl/key/renew-round" => 0,
        _ if ["/ctrl/connect", "/ctrl/key", "/ctrl/b", "/pub/b"].iter().any(|it| path.starts_with(it)) => 1,
        _ if path.ends_with("-socket") => 2,
        _ => 3,
    })
}

/// A layer for all paths.
pub async fn keep_pace(State(paces): State<Paces>, request: Request, next: Next) -> Response {
    if let Some(kind) = kind(request.uri().path()) {
        paces[kind].begin().await;
    }
    next.run(request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_and_drones_do_not_wait_behind_clients() {
        let clients = ["/ctrl/connect", "/ctrl/key/acquire", "/ctrl/keys", "/ctrl/b/ba-1/hard-terminate"];
        assert_eq!(clients.map(kind), [Some(1); 4]);
        let others = ["/ctrl/key/renew", "/ctrl/c/web/drone-socket", "/metrics", "/pub/health"];
        assert_eq!(others.map(kind), [Some(0), Some(2), Some(3), None]);
    }
}
