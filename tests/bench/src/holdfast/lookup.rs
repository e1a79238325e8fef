//! Clients that connect to held keys, as users do who return to a running backend.

use super::http::HttpClient;
use super::{Cluster, Connected};
use crate::load::{self, Client};
use crate::locks::post;
use crate::place::NodeChoice;
use crate::problem::{During, Result, problem};

/// The idle limit of the backends. A connect writes a log entry only after a tenth of it has passed, so none in a run does.
const MAX_IDLE_SECONDS: u32 = 3600;

/// Connects to its keys in turn. The first connect to each key starts its backend.
pub struct Finder {
    http: HttpClient,
    /// The body of a connect to each key.
    bodies: Vec<String>,
    sent: usize,
}

fn connect_body(cluster: &str, key: &str) -> String {
    format!(
        r#"{{"key":{{"name":"{key}"}},"spawn_config":{{"cluster":"{cluster}","max_idle_seconds":{MAX_IDLE_SECONDS},"executable":{{"command":["true"]}}}}}}"#
    )
}

impl Finder {
    /// Returns `count` clients that have started `keys` backends each. `keys` must not be 0.
    pub async fn prepare(
        cluster: &Cluster,
        count: usize,
        place: NodeChoice,
        keys: usize,
    ) -> Result<Vec<Self>> {
        let mut clients = Vec::with_capacity(count);
        for client in 0..count {
            let http = HttpClient::open(cluster.addr(client, place)).await?;
            let bodies = (0..keys)
                .map(|number| connect_body(&cluster.inner.name, &format!("load-{client}-{number}")))
                .collect();
            clients.push(Self { http, bodies, sent: 0 });
        }
        load::prepare(clients, keys).await
    }
}

impl Client for Finder {
    async fn once(&mut self) -> Result<u64> {
        let at = self.sent % self.bodies.len();
        let is_first = self.sent < self.bodies.len();
        self.sent += 1;
        let response = post(&mut self.http, "/ctrl/connect", "", &self.bodies[at]).await?;
        let connected: Connected<'_> = serde_json::from_slice(response).during("a response to connect")?;
        if connected.spawned != is_first {
            return problem(format!("only the first connect to a key must start a backend: {connected:?}"));
        }
        Ok(1)
    }
}
