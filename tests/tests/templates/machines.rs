//! A cluster whose drones can be powered off.
//!
//! Unlike `Hosts` it does not scan the process table, which would take a whole core with a thousand backends. The backends' own
//! locks and journal show an overlap.

use super::admin::Admin;
use holdfast_tests::harness::{FileSystem, Journal, LONG, Machine, PowerCut, target_tmp, wait_until};
use holdfast_tests::hosts::{Host, HostThreads, LOCAL_PROXY, Network, form_cluster, make_hosts};
use parking_lot::{Mutex, MutexGuard};
use tempfile::TempDir;

/// The disk of a drone.
const DISK_MIB: u32 = 1_024;

/// Controllers, drones, and a host for the proxy and the clients. Fields are dropped in this order.
pub struct Machines {
    pub admin: Admin,
    pub journal: Journal,
    controllers: Vec<Host>,
    drones: Vec<Mutex<Host>>,
    _front: HostThreads,
    net: Network,
    pub dir: TempDir,
}

impl Machines {
    pub async fn start(controller_count: usize, drone_count: usize) -> Self {
        let dir = tempfile::Builder::new().prefix("machines-").tempdir_in(target_tmp()).unwrap();
        let net = Network::make(controller_count + drone_count + 1);
        let front = HostThreads::start(&net, controller_count + drone_count);
        let (mut controllers, mut drones) = make_hosts(&net, controller_count, drone_count, dir.path());
        for (host, file_system) in drones.iter_mut().zip(FileSystem::ALL.into_iter().cycle()) {
            host.process.set_machine(Machine::new(&host.data_dir, file_system, DISK_MIB));
        }
        form_cluster(&mut controllers, &mut drones, &[]).await;
        let urls: Vec<_> = controllers.iter().map(Host::url).collect();
        let proxy = front.start_proxy("proxy", &urls, dir.path());
        let admin = Admin::new(front.client(), urls, vec![(proxy, LOCAL_PROXY)]).await;
        let journal = Journal::new(dir.path().join("journal"));
        let drones = drones.into_iter().map(Mutex::new).collect();
        Self { admin, journal, controllers, drones, _front: front, net, dir }
    }

    fn drone(&self, name: &str) -> MutexGuard<'_, Host> {
        self.drones.iter().map(Mutex::lock).find(|host| host.process.label == name).unwrap()
    }

    pub fn power_off(&self, drone: &str) {
        // A machine without power closes no connection.
        let mut host = self.drone(drone);
        self.net.cut_off(host.at);
        host.process.power_off(PowerCut::AfterCommit);
    }

    /// Boots a drone's machine again, and waits until it can be scheduled to.
    pub async fn power_on(&self, drone: &str) {
        self.net.heal();
        self.drone(drone).process.start();
        let controller = self.controllers.iter().find(|host| host.process.pid().is_some()).unwrap();
        controller.wait_drone(drone).await;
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
                .chain(self.drones.iter_mut().map(|host| &*host.get_mut()))
                .for_each(|host| eprint!("{}", host.process.log_tail()));
        }
    }
}
