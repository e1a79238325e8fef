//! A cluster whose drones can be powered off.
//!
//! Unlike `Hosts` it does not scan the process table, which would take a whole core with a thousand backends. The backends' own
//! locks and journal show an overlap.

use super::admin::Admin;
use holdfast_tests::harness::{Journal, LONG, target_tmp, wait_until};
use holdfast_tests::hosts::{Host, HostThreads, LOCAL_PROXY, Network};
use tempfile::TempDir;

/// Controllers, drones, and a host for the proxy and the clients. Fields are dropped in this order.
pub struct Machines {
    pub admin: Admin,
    pub journal: Journal,
    controllers: Vec<Host>,
    drones: Vec<Host>,
    _front: HostThreads,
    net: Network,
    pub dir: TempDir,
}

impl Machines {
    pub async fn start(controller_count: usize, drone_count: usize) -> Self {
        let dir = tempfile::Builder::new().prefix("machines-").tempdir_in(target_tmp()).unwrap();
        let net = Network::make(controller_count + drone_count + 1);
        let front = HostThreads::start(&net, controller_count + drone_count);
        let mut controllers: Vec<_> =
            (0..controller_count).map(|at| Host::controller(&net, at, dir.path())).collect();
        controllers.iter_mut().for_each(|host| host.process.start());
        let (http, urls) = (front.client(), controllers.iter().map(Host::url).collect::<Vec<_>>());
        let members = || controllers.iter().map(Host::peer_addr).collect();
        wait_until("the cluster is formed", LONG, async || http.init(&urls[0], members(), None).await).await;

        let drone =
            |number| Host::drone(&net, controller_count + number, &format!("dr-{number}"), &urls, dir.path());
        let mut drones: Vec<_> = (0..drone_count).map(drone).collect();
        drones.iter_mut().for_each(|host| host.process.start());
        let proxy = front.start_proxy("proxy", &urls, dir.path());
        for drone in &drones {
            wait_until("a drone is ready", LONG, async || {
                http.is_drone_ready(&urls[0], &drone.process.label).await
            })
            .await;
        }
        let admin = Admin::new(http, urls, vec![(proxy, LOCAL_PROXY)]).await;
        let journal = Journal::new(dir.path().join("journal"));
        Self { admin, journal, controllers, drones, _front: front, net, dir }
    }

    pub fn power_off(&self, drone: &str) {
        self.net.power_off(self.drones.iter().find(|host| host.process.label == drone).unwrap().at);
    }

    pub async fn kill_leader(&mut self) {
        let id = wait_until("a controller leads", LONG, async || {
            self.controllers[0].local_view().await?.leader.ok_or_else(|| "none does".to_owned())
        })
        .await;
        // Founding members are numbered from 1.
        self.controllers[id as usize - 1].process.kill9();
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.controllers
                .iter()
                .chain(&self.drones)
                .for_each(|host| eprint!("{}", host.process.log_tail()));
        }
    }
}
