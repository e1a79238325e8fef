//! A cluster with its default settings on hosts of its own: the controllers, then the drones, then empty hosts, then a client.

use crate::problem::{During, Result};
use futures::future::join_all;
use holdfast_api::http::ClusterInfo;
use holdfast_tests::harness::{LONG, binary, target_tmp, wait_until};
use holdfast_tests::hosts::{Host, HostThreads, Network};
use tempfile::TempDir;

/// The cluster.
pub struct Hosted {
    pub controllers: Vec<Host>,
    /// `dr-0`, `dr-1`, …
    pub drones: Vec<Host>,
    /// Threads on the last host, which no fault hits.
    pub client: HostThreads,
    /// The place of that host.
    pub client_at: usize,
    pub net: Network,
    _dir: TempDir,
}

impl Hosted {
    /// Forms it with a drone for each of `pools`, `empty` more hosts, and these flags of `holdfast cluster init`.
    pub async fn start(
        members: usize,
        pools: &[impl AsRef<str>],
        empty: usize,
        init: &[&str],
    ) -> Result<Self> {
        let dir =
            tempfile::Builder::new().prefix("hosted-").tempdir_in(target_tmp()).during("a directory")?;
        let client_at = members + pools.len() + empty;
        let net = Network::make(client_at + 1);
        let mut controllers: Vec<Host> =
            (0..members).map(|at| Host::controller(&net, at, dir.path())).collect();
        controllers.iter_mut().for_each(|host| host.process.unset_flag("--election-timeout"));
        Host::form_cluster(&mut controllers, init).await;
        let urls: Vec<String> = controllers.iter().map(Host::url).collect();
        let drones = pools.iter().enumerate().map(|(number, pool)| {
            let mut host = Host::drone(&net, members + number, &format!("dr-{number}"), &urls, dir.path());
            host.process.set_flag("--pool", pool.as_ref());
            host.process.start();
            host
        });
        let (drones, client) = (drones.collect(), HostThreads::start(&net, client_at));
        let hosted = Self { controllers, drones, client, client_at, net, _dir: dir };
        hosted.wait_whole().await;
        Ok(hosted)
    }

    /// Returns the index of the leader.
    pub async fn leader(&self) -> usize {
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

    /// Waits until every controller serves and every drone takes backends.
    pub async fn wait_whole(&self) {
        join_all(self.controllers.iter().map(Host::wait_ready)).await;
        let (client, url) = (self.client.client(), self.controllers[0].url());
        for name in self.drones.iter().map(|drone| &drone.process.label) {
            wait_until(&format!("{name} is ready"), LONG, async || client.is_drone_ready(&url, name).await)
                .await;
        }
    }

    /// Returns the command line of `holdfast run`, up to the command.
    pub fn wrapper(&self, key: &str, ttl_s: Option<u64>) -> Vec<String> {
        let urls = self.controllers.iter().map(Host::url).collect::<Vec<_>>().join(",");
        let program = binary("holdfast").display().to_string();
        let words = [&program, "--controller", &urls, "run", "--wait", "--key", key].map(str::to_owned);
        words
            .into_iter()
            .chain(ttl_s.map(|ttl_s| format!("--ttl={ttl_s}s")))
            .chain(["--".to_owned()])
            .collect()
    }
}
