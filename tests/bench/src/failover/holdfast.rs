//! Three controllers with their default settings and two drones.

use super::{DRONES, HOSTS, NODES, System};
use crate::problem::{During, Result};
use futures::future::join_all;
use holdfast_api::http::ClusterInfo;
use holdfast_tests::harness::{LONG, Process, target_tmp, wait_until};
use holdfast_tests::hosts::{CLUSTER, Host, HostClient, HostThreads, Network};
use serde_json::{Value, json};
use tempfile::TempDir;

/// The cluster.
pub struct Nodes {
    controllers: Vec<Host>,
    drones: Vec<Host>,
    client: HostThreads,
    net: Network,
    _dir: TempDir,
}

impl Nodes {
    /// Forms it.
    pub async fn start() -> Result<Self> {
        let dir =
            tempfile::Builder::new().prefix("failover-").tempdir_in(target_tmp()).during("a directory")?;
        let net = Network::make(HOSTS);
        let mut controllers: Vec<Host> =
            (0..NODES).map(|at| Host::controller(&net, at, dir.path())).collect();
        let urls: Vec<String> = controllers.iter().map(Host::url).collect();
        let drone =
            |number: usize| Host::drone(&net, NODES + number, &format!("dr-{number}"), &urls, dir.path());
        let mut drones: Vec<Host> = (0..DRONES).map(drone).collect();
        for host in &mut controllers {
            host.process.unset_flag("--election-timeout");
            host.process.start();
        }
        drones.iter_mut().for_each(|host| host.process.start());
        let (first, members) = (&controllers[0], || controllers.iter().map(Host::peer_addr).collect());
        wait_until("the cluster is formed", LONG, async || {
            first.client().init(&first.url(), members(), None).await
        })
        .await;
        let client = HostThreads::start(&net, HOSTS - 1);
        Ok(Self { controllers, drones, client, net, _dir: dir })
    }
}

impl System for Nodes {
    fn net(&self) -> &Network {
        &self.net
    }

    fn node(&mut self, at: usize) -> &mut Process {
        &mut self.controllers[at].process
    }

    fn drone(&mut self) -> Option<&mut Host> {
        self.drones.first_mut()
    }

    fn client(&self) -> HostClient {
        self.client.client()
    }

    fn write(&self, node: usize, key: &str) -> (String, Value) {
        let spawn = json!({"cluster": CLUSTER, "executable": {"command": ["true"]}});
        let body = json!({"key": {"name": key}, "spawn_config": spawn});
        (format!("{}/ctrl/connect", self.controllers[node].url()), body)
    }

    async fn leader(&self) -> usize {
        wait_until("a leader", LONG, async || {
            let answer = self.controllers[0].get("/ctrl/cluster").await?;
            let info: ClusterInfo = answer.success()?;
            let member = info.members.iter().find(|member| Some(member.id) == info.leader);
            let at = member
                .and_then(|one| self.controllers.iter().position(|host| host.peer_addr() == one.peer_addr));
            at.ok_or(answer.text)
        })
        .await
    }

    async fn wait_whole(&self) {
        join_all(self.controllers.iter().map(Host::wait_ready)).await;
        let (client, url) = (self.client(), self.controllers[0].url());
        for name in self.drones.iter().map(|drone| &drone.process.label) {
            wait_until(&format!("{name} is ready"), LONG, async || client.is_drone_ready(&url, name).await)
                .await;
        }
    }
}
