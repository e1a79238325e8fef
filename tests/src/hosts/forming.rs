//! The steps that start a cluster on hosts.

use super::host::{Host, Said};
use super::net::Network;
use crate::harness::{LONG, wait_until};
use futures::future::join_all;
use holdfast_api::http::ClusterInfo;
use std::path::Path;

/// Makes the network's first hosts: the controllers, then the drones `dr-0`, `dr-1`, … Nothing runs yet.
pub fn make_hosts(net: &Network, members: usize, drones: usize, dir: &Path) -> (Vec<Host>, Vec<Host>) {
    let controllers: Vec<Host> = (0..members).map(|at| Host::controller(net, at, dir)).collect();
    let urls: Vec<String> = controllers.iter().map(Host::url).collect();
    let drones = (0..drones).map(|n| Host::drone(net, members + n, &format!("dr-{n}"), &urls, dir));
    (controllers, drones.collect())
}

/// Starts the controllers, runs `holdfast cluster init` with these flags, and starts the drones. Returns when
/// all are ready.
pub async fn form_cluster(controllers: &mut [Host], drones: &mut [Host], flags: &[&str]) {
    controllers.iter_mut().for_each(|host| host.process.start());
    join_all(controllers.iter().map(Host::wait_answers)).await;
    let peers: Vec<String> = controllers.iter().map(Host::peer_addr).collect();
    init_cluster(&controllers[0], &peers.join(","), flags).await.ok();
    join_all(controllers.iter().map(Host::wait_ready)).await;
    drones.iter_mut().for_each(|host| host.process.start());
    wait_whole(controllers, drones).await;
}

pub(super) async fn init_cluster(host: &Host, peers: &str, flags: &[&str]) -> Said {
    host.cli(&[&["cluster", "init", "--members", peers], flags].concat()).await
}

/// Waits until every controller serves and every drone can be scheduled to.
pub async fn wait_whole(controllers: &[Host], drones: &[Host]) {
    join_all(controllers.iter().map(Host::wait_ready)).await;
    for drone in drones {
        controllers[0].wait_drone(&drone.process.label).await;
    }
}

/// Waits until one of these leads by its own linearizable read, and returns its place in the network.
pub async fn find_leader(controllers: impl IntoIterator<Item = &Host>) -> usize {
    let controllers = Vec::from_iter(controllers);
    wait_until("one of the controllers leads", LONG, async || {
        let answers = join_all(controllers.iter().copied().map(place_if_leader)).await;
        answers.iter().flatten().next().copied().ok_or(answers)
    })
    .await
}

async fn place_if_leader(host: &Host) -> Result<usize, String> {
    let info: ClusterInfo = host.get("/ctrl/cluster").await?.success()?;
    let own =
        info.members.iter().find(|member| member.peer_addr.starts_with(&format!("{}:", host.peer_host)));
    let leads = own.is_some_and(|member| member.role.as_str() == "leader");
    if leads { Ok(host.at) } else { Err(format!("{}: {info:?}", host.process.label)) }
}
