//! Clients that connect to free or to held keys, through the Rust client or by raw HTTP with its headers and body.

use super::http::{HttpClient, post};
use super::{Cluster, Connected};
use crate::load::Client;
use crate::place::{Connections, NodeChoice};
use crate::problem::{During, Result, problem};
use holdfast_api::AccessRole;
use holdfast_api::http::{ConnectRequest, WAITED_HEADER};
use serde_json::{Value, json};

/// A connect writes a log entry only after a tenth of this idle limit has passed, so none in a run does.
const MAX_IDLE_SECONDS: u32 = 3600;
const TEMPLATE: &str = "bench";
/// Stands for the key's name while a body is built.
const PLACEHOLDER: &str = "KEY_NAME";

/// A connect, without the name of its key.
#[derive(Clone)]
pub struct Connect {
    access_token: Option<String>,
    request: ConnectRequest,
    /// The body before the name.
    before: String,
    /// The body after the name.
    after: String,
}

fn spawn_config(cluster: &Cluster, max_idle_seconds: Option<u32>) -> Value {
    json!({
        "cluster": cluster.inner.name,
        "max_idle_seconds": max_idle_seconds,
        "executable": {"command": ["true"]},
    })
}

impl Connect {
    fn new(request: ConnectRequest, access_token: Option<String>) -> Result<Self> {
        let body = serde_json::to_value(&request).during("a connect")?.to_string();
        let (before, after) = body.split_once(PLACEHOLDER).during("a connect without a key")?;
        Ok(Self { access_token, request, before: before.to_owned(), after: after.to_owned() })
    }

    fn spawning(config: Value) -> Result<Self> {
        let config = serde_json::from_value(config).during("a spawn config")?;
        Self::new(ConnectRequest::new(PLACEHOLDER).with_spawn_config(config), None)
    }

    /// With a spawn config whose backend has no limits.
    pub fn plain(cluster: &Cluster) -> Result<Self> {
        Self::spawning(spawn_config(cluster, None))
    }

    /// With a spawn config whose backend has an idle limit, which each connect must check.
    pub fn with_idle_limit(cluster: &Cluster) -> Result<Self> {
        Self::spawning(spawn_config(cluster, Some(MAX_IDLE_SECONDS)))
    }

    /// Stores that spawn config as a template, and creates an access token of the role `connect`.
    pub async fn by_template(cluster: &Cluster) -> Result<Self> {
        let config = spawn_config(cluster, Some(MAX_IDLE_SECONDS));
        cluster.inner.client().put_template(TEMPLATE, &config).await.during("storing the template")?;
        let access_token = cluster.inner.create_token("bench", AccessRole::Connect, None).await;
        Self::new(ConnectRequest::new(PLACEHOLDER).with_template(TEMPLATE), Some(access_token))
    }

    /// Returns `count` clients. `keys` gets the number of a client, and returns the keys that it connects to.
    pub async fn clients<K: Iterator<Item = Key>>(
        &self,
        cluster: &Cluster,
        count: usize,
        place: NodeChoice,
        connections: Connections,
        keys: impl Fn(usize) -> K,
    ) -> Result<Vec<Connector<K>>> {
        let shared = cluster.rust_client(self.access_token.as_deref())?;
        let mut clients = Vec::with_capacity(count);
        for client in 0..count {
            let sender = match connections {
                Connections::Shared => Sender::RustClient(shared.clone()),
                Connections::PerClient => {
                    let mut http = cluster.open(client, place, self.access_token.as_deref()).await?;
                    http.add_header(WAITED_HEADER, "0");
                    Sender::Raw(http)
                }
            };
            clients.push(Connector { sender, connect: self.clone(), keys: keys(client) });
        }
        Ok(clients)
    }
}

/// The name of a key, and the state in which a connect must find it.
#[derive(Debug, PartialEq)]
pub enum Key {
    Free(String),
    Held(String),
}

/// Returns a client's endless series of free keys.
pub fn free_keys(client: usize) -> impl Iterator<Item = Key> {
    (0_u64..).map(move |number| Key::Free(format!("load-{client}-{number}")))
}

/// Returns the first `count` of those, and then the same keys again and again.
pub fn revisited_keys(client: usize, count: usize) -> impl Iterator<Item = Key> {
    let held = (0..count).cycle().map(move |number| Key::Held(format!("load-{client}-{number}")));
    free_keys(client).take(count).chain(held)
}

enum Sender {
    Raw(HttpClient),
    RustClient(holdfast_client::Client),
}

/// Connects to one key after another.
pub struct Connector<K> {
    sender: Sender,
    connect: Connect,
    keys: K,
}

impl<K: Iterator<Item = Key> + Send + 'static> Client for Connector<K> {
    async fn once(&mut self) -> Result<u64> {
        let key = self.keys.next().during("no key is left")?;
        let (Key::Free(name) | Key::Held(name)) = &key;
        let spawned = match &mut self.sender {
            Sender::Raw(http) => {
                let body = [self.connect.before.as_str(), name, &self.connect.after].concat();
                let response = post(http, "/ctrl/connect", "", &body).await?;
                serde_json::from_slice::<Connected>(response).during("a response to connect")?.spawned
            }
            Sender::RustClient(client) => {
                let request = &mut self.connect.request;
                request.key.as_mut().during("a connect without a key")?.name.clone_from(name);
                client.connect_key(request).await.during("a connect")?.spawned
            }
        };
        if spawned != matches!(key, Key::Free(_)) {
            return problem(format!("expected {key:?}, but the response has spawned = {spawned}"));
        }
        Ok(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_free_only_at_its_first_connect() {
        let free = |name: &str| Key::Free(name.to_owned());
        let held = |name: &str| Key::Held(name.to_owned());
        assert_eq!(
            revisited_keys(7, 2).take(5).collect::<Vec<_>>(),
            [free("load-7-0"), free("load-7-1"), held("load-7-0"), held("load-7-1"), held("load-7-0")]
        );
    }
}
