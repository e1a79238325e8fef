//! A cluster with its default settings on hosts of its own: the controllers, then the drones, then empty hosts, then a client.

use crate::problem::{During, Result};
use holdfast_tests::harness::{binary, target_tmp};
use holdfast_tests::hosts::{Host, HostThreads, Network, find_leader, form_cluster, make_hosts, wait_whole};
use tempfile::TempDir;

/// The cluster.
pub struct Hosted {
    pub controllers: Vec<Host>,
    /// `dr-0`, `dr-1`, …
    pub drones: Vec<Host>,
    /// Threads on the last host, which no fault hits.
    pub client: HostThreads,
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
        let (mut controllers, mut drones) = make_hosts(&net, members, pools.len(), dir.path());
        controllers.iter_mut().for_each(|host| host.process.unset_flag("--election-timeout"));
        for (host, pool) in drones.iter_mut().zip(pools) {
            host.process.set_flag("--pool", pool.as_ref());
        }
        form_cluster(&mut controllers, &mut drones, init).await;
        let client = HostThreads::start(&net, client_at);
        Ok(Self { controllers, drones, client, net, _dir: dir })
    }

    /// Returns the index of the leader.
    pub async fn leader(&self) -> usize {
        find_leader(&self.controllers).await
    }

    /// Waits until every controller serves and every drone takes backends.
    pub async fn wait_whole(&self) {
        wait_whole(&self.controllers, &self.drones).await;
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
