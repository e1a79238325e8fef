//! Keeps floods of requests, reads too, out of the run queue that the drones' sessions use: see [`Pace`].

use holdfast_raft_store::Pace;

/// One pace each for lock renewals, for the other requests of clients, for the sockets of drones and proxies, and for the rest.
/// A flood delays only its own kind.
pub struct Paces([Pace; 4]);

impl Paces {
    pub fn of_this_runtime() -> Self {
        Self([(); 4].map(|()| Pace::of_this_runtime()))
    }

    /// Completes when a request for this path may begin.
    pub async fn begin(&self, path: &str) {
        if let Some(kind) = kind(path) {
            self.0[kind].begin().await;
        }
    }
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
