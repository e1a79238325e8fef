//! Three nodes of etcd with its default settings, on a network like Holdfast's. Requests go through its JSON gateway, so that the
//! client is the same.

use super::{HOSTS, NODES, System};
use crate::problem::{During, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use holdfast_tests::harness::{LONG, Process, target_tmp, wait_until};
use holdfast_tests::hosts::{Host, HostClient, HostThreads, Network};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// `a`, as the gateway takes keys: in base64.
const VALUE: &str = "YQ==";

/// The cluster.
pub struct Nodes {
    nodes: Vec<Process>,
    client: HostThreads,
    net: Network,
    _dir: TempDir,
}

/// Name and version of a program, as results have it.
pub fn name(program: &Path) -> Result<String> {
    let output = Command::new(program).arg("--version").output().during(program.display())?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let version = text.lines().next().and_then(|line| line.rsplit(' ').next()).during("etcd --version")?;
    Ok(format!("etcd {version}"))
}

fn client_url(net: &Network, at: usize) -> String {
    format!("http://{}:2379", net.addr(at))
}

impl Nodes {
    /// Starts it.
    pub fn start(program: &Path) -> Result<Self> {
        let dir =
            tempfile::Builder::new().prefix("failover-").tempdir_in(target_tmp()).during("a directory")?;
        let net = Network::make(HOSTS);
        let peer_url = |at: usize| format!("http://{}:2380", net.addr(at));
        let initial: Vec<String> = (0..NODES).map(|at| format!("n{at}={}", peer_url(at))).collect();
        let nodes = (0..NODES)
            .map(|at| {
                let (label, log) = (format!("n{at}"), dir.path().join(format!("n{at}.log")));
                let mut node = Process::in_namespace(&label, program.to_owned(), net.namespace(at), log);
                for (flag, value) in [
                    ("--name", label.clone()),
                    ("--data-dir", dir.path().join(&label).display().to_string()),
                    ("--listen-client-urls", client_url(&net, at)),
                    ("--advertise-client-urls", client_url(&net, at)),
                    ("--listen-peer-urls", peer_url(at)),
                    ("--initial-advertise-peer-urls", peer_url(at)),
                    ("--initial-cluster", initial.join(",")),
                ] {
                    node.set_flag(flag, &value);
                }
                node.start();
                node
            })
            .collect();
        let client = HostThreads::start(&net, HOSTS - 1);
        Ok(Self { nodes, client, net, _dir: dir })
    }

    async fn ask(&self, node: usize, path: &str, body: Value) -> std::result::Result<Value, String> {
        let url = format!("{}{path}", client_url(&self.net, node));
        let answer = self.client().post(&url, body).await?;
        if answer.status.is_success() { Ok(answer.json()) } else { Err(answer.text) }
    }
}

impl System for Nodes {
    fn net(&self) -> &Network {
        &self.net
    }

    fn node(&mut self, at: usize) -> &mut Process {
        &mut self.nodes[at]
    }

    fn drone(&mut self) -> Option<&mut Host> {
        None
    }

    fn client(&self) -> HostClient {
        self.client.client()
    }

    fn write(&self, node: usize, key: &str) -> (String, Value) {
        let key = BASE64_STANDARD.encode(key);
        let absent = json!({"key": key, "target": "CREATE", "result": "EQUAL", "create_revision": "0"});
        let put = json!({"requestPut": {"key": key, "value": VALUE}});
        (format!("{}/v3/kv/txn", client_url(&self.net, node)), json!({"compare": [absent], "success": [put]}))
    }

    async fn leader(&self) -> usize {
        wait_until("a leader", LONG, async || {
            for node in 0..NODES {
                let status = self.ask(node, "/v3/maintenance/status", json!({})).await?;
                if status["leader"].is_string() && status["leader"] == status["header"]["member_id"] {
                    return Ok(node);
                }
            }
            Err("none leads".to_owned())
        })
        .await
    }

    async fn wait_whole(&self) {
        wait_until("every node serves", LONG, async || {
            for node in 0..NODES {
                // Linearizable, so the node has a leader and has caught up.
                self.ask(node, "/v3/kv/range", json!({"key": VALUE})).await?;
            }
            Ok::<_, String>(())
        })
        .await;
    }
}
