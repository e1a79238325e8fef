//! Keeps floods of requests, reads too, out of the run queue in which the drones' sessions wait: see [`Pace`].

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use holdfast_raft_store::Pace;
use std::sync::Arc;

/// One pace each for lock renewals, for the other requests of clients, and for the rest. A flood delays only its own kind.
pub type Paces = Arc<[Pace; 3]>;

pub fn paces() -> Paces {
    Arc::new([(); 3].map(|()| Pace::of_this_runtime()))
}

fn kind(path: &str) -> usize {
    match path {
        "/ctrl/key/renew" => 0,
        _ if ["/ctrl/connect", "/ctrl/key", "/ctrl/b", "/pub/b"].iter().any(|it| path.starts_with(it)) => 1,
        _ => 2,
    }
}

/// A layer for all paths.
pub async fn keep_pace(State(paces): State<Paces>, request: Request, next: Next) -> Response {
    paces[kind(request.uri().path())].begin().await;
    next.run(request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_and_drones_do_not_wait_behind_clients() {
        let clients = ["/ctrl/connect", "/ctrl/key/acquire", "/ctrl/keys", "/ctrl/b/ba-1/hard-terminate"];
        assert_eq!(clients.map(kind), [1; 4]);
        assert_eq!(["/ctrl/key/renew", "/ctrl/c/web/drone-socket", "/ctrl/cluster"].map(kind), [0, 2, 2]);
    }
}
