//! The drone's handle on its network.

use crate::attachment::Attachment;
use crate::backends::Backends;
use crate::config::{BackendKind, ClusterAddresses, NetworkConfig, Outbound, RunCommand};
use crate::kernel::{namespace, nftables};
use crate::layout::{Layout, NAME_PREFIX, Trunk, machine_name};
use crate::machine::{self, Machine};
use crate::monitor::Monitor;
use crate::router::{self, Router};
use crate::rules::listing;
use crate::survey;
use crate::worker::Worker;
use crate::{firewall_probe, firewalls};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

const RULESET_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The poll interval for legacy iptables. It has no generation number, so each poll must run a program.
const LEGACY_POLL_INTERVAL: Duration = Duration::from_secs(5);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// Checks that isolation works, by setting it up in a scratch namespace. Changes nothing on the machine.
pub fn check(config: &NetworkConfig) -> io::Result<()> {
    survey::layout(config, None, NAME_PREFIX)?;
    namespace::run_in_new(|| {
        let network = Network::open(config.clone(), None)?;
        let address = SocketAddr::new(config.ip, 1);
        match config.backends {
            BackendKind::Processes => network.attach(address, 1, &Outbound::Nothing).map(drop),
            BackendKind::Containers => network.attach_container(address, 1, &Outbound::Nothing).map(drop),
        }
    })
}

/// Returns which firewall would block backends from the internet, and how to fix it. Leaves no changes.
pub fn check_firewall(config: &NetworkConfig) -> io::Result<Option<String>> {
    let [_, source] = survey::layout(config, None, NAME_PREFIX)?.probe_sources();
    let text = nftables::list(config.run)?;
    let tables = listing::parse(&text);
    let names = Vec::from_iter(firewalls::refusing(config.run, &tables).iter().map(|table| table.name));
    firewall_probe::problem(config.run, &names, config.id, source)
}

/// A drone's network. Dropping it leaves the attached backends connected, for the next drone. Methods that
/// return a `Result` block, and must be called in the network namespace in which it was opened.
#[derive(Debug)]
pub struct Network {
    layout: Layout,
    run: RunCommand,
    router: Arc<Router>,
    backends: Arc<Backends>,
    monitor: Arc<Monitor>,
    machine: Arc<Machine>,
    /// The thread that detaches released backends and prepares spare network namespaces.
    turnover: Worker,
    maintenance: [Worker; 4],
}

impl Network {
    /// Sets up the network. `earlier` is the namespace that routed the backends' traffic before the drone
    /// restarted, if a guard process has kept it open. That namespace is then reused.
    pub fn open(config: NetworkConfig, earlier: Option<OwnedFd>) -> io::Result<Self> {
        let _lock = namespace::lock()?;
        let kept_subnet = earlier.as_ref().map(router::subnet_of).transpose()?;
        let layout = survey::layout(&config, kept_subnet, &machine_name(config.id))?;
        let router = Arc::new(Router::open(&config, layout, earlier)?);
        let found = router.recover()?;
        let attachments: Vec<Attachment> = found.values().flatten().copied().collect();
        let machine = Arc::new(Machine::new(&config, layout, &attachments)?);
        let monitor = Arc::new(Monitor::new(config.clone(), Arc::clone(&router), Arc::clone(&machine)));
        monitor.poll()?;
        machine.repair_ruleset()?;
        machine.repair_legacy_firewall();
        let backends = Arc::new(Backends::new(layout, Arc::clone(&router), Arc::clone(&machine), &found)?);

        let turnover = Worker::start("net-turnover", MAINTENANCE_INTERVAL, &backends, move |backends| {
            backends.detach_released();
            if config.backends == BackendKind::Processes { backends.prepare_spares() } else { Ok(()) }
        })?;
        let maintenance = [
            Worker::start("net-ruleset", RULESET_POLL_INTERVAL, &machine, Machine::repair_ruleset)?,
            Worker::start("net-monitor", MAINTENANCE_INTERVAL, &monitor, Monitor::poll)?,
            Worker::start("net-removal", MAINTENANCE_INTERVAL, &backends, Backends::remove_retired)?,
            Worker::start("net-legacy", LEGACY_POLL_INTERVAL, &machine, |machine| {
                machine.repair_legacy_firewall();
                Ok(())
            })?,
        ];
        Ok(Self { layout, run: config.run, router, backends, monitor, machine, turnover, maintenance })
    }

    /// Returns the router namespace, which each backend's guard process holds open to outlast the drone.
    pub fn router(&self) -> BorrowedFd<'_> {
        self.router.namespace.as_fd()
    }

    /// Returns a fresh network namespace in which connections to `address` arrive at `inner_port`.
    pub fn attach(
        &self,
        address: SocketAddr,
        inner_port: u16,
        outbound: &Outbound,
    ) -> io::Result<(Attachment, OwnedFd)> {
        let (link, namespace) = self.backends.take_namespace()?;
        let attachment = self.backends.attach(link, address, inner_port, outbound)?;
        // Refill the spare namespaces only when few are left, since that competes with the backend's start.
        if self.backends.is_short_of_spares() {
            self.turnover.wake();
        }
        Ok((attachment, namespace))
    }

    /// Attaches a container through the containers' [macvlan network](Self::trunk). The container must use
    /// the returned IP addresses, and a MAC address of `02:42` followed by its IPv4 address.
    pub fn attach_container(
        &self,
        address: SocketAddr,
        inner_port: u16,
        outbound: &Outbound,
    ) -> io::Result<Attachment> {
        self.backends.attach(self.backends.new_container_link()?, address, inner_port, outbound)
    }

    /// Returns all attachments, including the previous drone's. The caller must adopt or release each one.
    pub fn attachments(&self) -> Vec<Attachment> {
        self.backends.attachments()
    }

    /// Closes the port and removes the link in the background. Releasing twice does nothing.
    pub fn release(&self, attachment: Attachment) {
        self.backends.release(attachment);
        self.turnover.wake();
    }

    /// Sets the cluster's addresses for new connections. A failure is retried in the background.
    pub fn set_cluster(&self, cluster: ClusterAddresses) -> io::Result<()> {
        self.monitor.set_cluster(cluster)
    }

    /// Returns why the network is failing or blocks backends. The text is stable while the failure lasts.
    pub fn problem(&self) -> Option<String> {
        self.workers().find_map(Worker::problem).or_else(|| self.machine.firewall_problem())
    }

    pub fn resolv_conf(&self) -> String {
        self.monitor.resolvers().resolv_conf(&self.layout)
    }

    pub fn nameservers(&self) -> Vec<IpAddr> {
        self.monitor.resolvers().nameservers(&self.layout)
    }

    pub fn trunk(&self) -> Trunk {
        self.layout.trunk()
    }

    /// Removes the network from the machine, after the last backend has ended.
    pub fn close(&self) -> io::Result<()> {
        self.workers().for_each(Worker::stop);
        machine::remove(self.layout.id, self.run)
    }

    fn workers(&self) -> impl Iterator<Item = &Worker> {
        self.maintenance.iter().chain([&self.turnover])
    }
}
