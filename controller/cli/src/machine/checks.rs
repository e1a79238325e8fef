//! The preflight checks that `init` and `join` run before they change this machine.

use super::args::MachineArgs;
use super::layout::{
    BACKEND_USER, CLUSTER_DATA, CONTROLLER_DATA, CONTROLLER_FILES, CONTROLLER_USER, DRONE_DATA, Layout,
    PROXY_USER, SETTINGS, own_entries,
};
use super::record::{Machine, Unfinished};
use super::services::{self, Service, has_systemd};
use super::settings_files::{DRONE_METRICS_PORT, PROXY_METRICS_PORT};
use super::variables::can_hold;
use crate::common::{CliError, Out, failed, sibling_program, usage};
use holdfast_api::limits::LABELS_MAX;
use holdfast_api::machine::{MachineRole, check_machine_name};
use holdfast_api::machines::{API_PORT, PEER_PORT, check_address};
use holdfast_api::network::is_public;
use holdfast_files::{DirectoryUse, check_directory};
use nix::unistd::Uid;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

pub(crate) const FREE_BYTES_MIN: u64 = 1 << 30;
const DOCKER_SOCKET: &str = "/var/run/docker.sock";
/// Directories that the drone's systemd unit hides or makes read-only.
const SANDBOXED: [&str; 6] = ["/home", "/root", "/run/user", "/usr", "/etc", "/boot"];
/// Directories of which the backup's systemd unit gets private copies.
const PRIVATE_TMP: [&str; 2] = ["/tmp", "/var/tmp"];

pub(crate) fn verdict(problems: &[String]) -> Result<(), CliError> {
    if problems.is_empty() { Ok(()) } else { Err(failure(problems)) }
}

pub(crate) fn failure(problems: &[String]) -> CliError {
    let list: String = problems.iter().map(|problem| format!("\n  - {problem}")).collect();
    failed!("nothing was changed, because:{list}")
}

pub(crate) fn refused(problem: impl Into<String>) -> CliError {
    failure(&[problem.into()])
}

/// Returns the record of an interrupted run, if any. Fails if the machine has any other installation.
pub(crate) fn interrupted(layout: &Layout) -> Result<Option<(Machine, Unfinished)>, CliError> {
    if let Some(machine) = Machine::read(layout)? {
        let Some(unfinished) = machine.unfinished.clone() else {
            return Err(failed!(
                "nothing was changed: this machine is already part of a cluster, as {}. `holdfast leave` takes it out, and \
                 `holdfast join-tokens create` lets others in",
                machine.name
            ));
        };
        return Ok(Some((machine, unfinished)));
    }
    let has_content = |path: &Path| own_entries(path).map_or(path.exists(), |entries| !entries.is_empty());
    let entries = layout.settings.read_dir().into_iter().flatten().flatten();
    let controllers = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let controllers = controllers.filter(|name| name.starts_with("controller-") && name.ends_with(".env"));
    let settings = SETTINGS.map(str::to_owned).into_iter().chain(controllers).map(|name| layout.path(&name));
    let found: std::collections::BTreeSet<_> = settings
        .chain(CLUSTER_DATA.map(|name| layout.data.join(name)))
        .filter(|path| has_content(path))
        .map(|path| path.display().to_string())
        .collect();
    if found.is_empty() {
        return Ok(None);
    }
    Err(failed!(
        "nothing was changed: this machine has an installation already. If it is not needed any more, stop its programs, and \
         move these away: {}",
        Vec::from_iter(found).join(" ")
    ))
}

pub(crate) fn default_name() -> Result<String, CliError> {
    let host = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let name = host.split('.').next().unwrap_or_default().replace('_', "-");
    check_machine_name("name", &name)
        .map_err(|error| usage!("the host name {host:?} will not do ({error}); choose a --name"))?;
    Ok(name)
}

/// Returns the source address of the default route, or else this machine's only address.
pub(crate) fn default_address() -> Result<IpAddr, CliError> {
    // A UDP connect sends nothing and only picks a route, so `far` is an address reserved for documentation.
    let routed = |own: IpAddr, far: IpAddr| {
        let socket = UdpSocket::bind((own, 0)).ok()?;
        socket.connect((far, 9)).and_then(|()| socket.local_addr()).ok().map(|own| own.ip())
    };
    let is_usable = |address: &IpAddr| !address.is_loopback() && check_address(*address).is_ok();
    let by_route = routed(Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(192, 0, 2, 1).into()).or_else(|| {
        routed(Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into())
    });
    if let Some(address) = by_route.filter(is_usable) {
        return Ok(address);
    }
    let all = nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|v6| v6.ip().into()))
    });
    match all.filter(is_usable).collect::<Vec<_>>()[..] {
        [only] => Ok(only),
        ref several => Err(usage!(
            "choose the --address at which other machines reach this one; it has no default route, and the addresses {several:?}"
        )),
    }
}

/// Lists the problems that would keep the programs from starting. On a rerun, ports in use are allowed.
pub(crate) async fn local_problems(
    layout: &Layout,
    args: &MachineArgs,
    machine: &Machine,
    is_resumed: bool,
) -> Vec<String> {
    let mut problems = Vec::new();
    for service in Service::of(machine) {
        problems.extend(sibling_program(service.program()).err().map(|error| error.to_string()));
        if has_systemd(layout) && !services::is_installed(service).await {
            problems
                .push(format!("systemd has no unit {}; install the package, or the units", service.unit()));
        }
    }
    let users = [
        (MachineRole::Controller, CONTROLLER_USER),
        (MachineRole::Drone, BACKEND_USER),
        (MachineRole::Proxy, PROXY_USER),
    ];
    for (_, user) in users.into_iter().filter(|(role, _)| machine.has(*role)) {
        problems.extend(layout.user(user).err().map(|error| error.to_string()));
    }
    if args.pool.iter().chain(&args.labels).any(|value| !can_hold(value)) {
        problems.push("--pool and --labels cannot have a single quote".to_owned());
    }
    if args.labels.len() >= LABELS_MAX {
        problems.push(format!("--labels must have fewer than {LABELS_MAX} labels"));
    }
    if !args.allow_public_address && (machine.has(MachineRole::Drone) || machine.has(MachineRole::Proxy)) {
        problems.extend(public_address_problem(machine.address));
    }
    problems.extend(port_problems(args, machine, is_resumed));
    problems.extend(disk_problem(&layout.data).or_else(|| file_system_problem(&layout.data, machine)));
    if machine.has(MachineRole::Drone) && args.runtime == "docker" {
        let engine = std::os::unix::net::UnixStream::connect(DOCKER_SOCKET);
        problems.extend(
            engine.err().map(|error| format!("no container engine responds at {DOCKER_SOCKET}: {error}")),
        );
    } else if machine.has(MachineRole::Drone) && Uid::effective().is_root() {
        let mut guarantees = drone_guarantees().await.unwrap_or_default().into_iter();
        let lacking = guarantees.find(|it| it.what == "processes" && !it.is_good);
        problems.extend(lacking.map(|it| format!("the drone could not isolate backends: {}", it.says)));
    }
    problems
}

/// One entry in the output of `holdfast-drone check`.
#[derive(Debug, serde::Deserialize)]
pub(crate) struct Guarantee {
    pub(crate) what: String,
    pub(crate) is_good: bool,
    pub(crate) says: String,
}

/// Runs `holdfast-drone check`, which reports what a drone can guarantee as this user on this machine.
pub(crate) async fn drone_guarantees() -> Result<Vec<Guarantee>, String> {
    let program = sibling_program("holdfast-drone").map_err(|error| error.to_string())?;
    let output = tokio::process::Command::new(program).arg("check").output().await;
    let read = output.ok().and_then(|output| serde_json::from_slice(&output.stdout).ok());
    read.ok_or_else(|| "holdfast-drone is a different version".to_owned())
}

fn port_problems(args: &MachineArgs, machine: &Machine, is_resumed: bool) -> Vec<String> {
    if let Err(error) = TcpListener::bind(machine.at(0)) {
        return vec![format!(
            "{} is not an address of this machine ({error}); choose another --address",
            machine.address
        )];
    }
    let wanted: [(MachineRole, SocketAddr); 5] = [
        (MachineRole::Controller, machine.at(API_PORT)),
        (MachineRole::Controller, machine.at(PEER_PORT)),
        (MachineRole::Drone, machine.at(DRONE_METRICS_PORT)),
        (MachineRole::Proxy, machine.at(PROXY_METRICS_PORT)),
        (MachineRole::Proxy, args.proxy_listen),
    ];
    // Keep all ports bound until the end, to detect two settings that name the same port.
    let bound: Vec<_> = wanted
        .into_iter()
        .filter(|(role, _)| machine.has(*role))
        .map(|(role, at)| (role, at, bind(at)))
        .collect();
    let problem = |(role, at, bound): &(MachineRole, SocketAddr, std::io::Result<TcpListener>)| {
        let error =
            bound.as_ref().err().filter(|error| !is_resumed || error.kind() != ErrorKind::AddrInUse)?;
        let or = if *at == args.proxy_listen { ", choose another --proxy-listen" } else { "" };
        Some(format!(
            "the {} cannot listen on {at}: {error}. Free that port{or}, or leave out the role",
            role.as_str()
        ))
    };
    bound.iter().filter_map(problem).collect()
}

/// Warns if another server has port 80 or 53, which ACME needs. Not an error: it may forward to the proxy.
pub(crate) fn warn_of_challenge_ports(args: &MachineArgs, machine: &Machine, out: &Out) {
    if !machine.has(MachineRole::Proxy) {
        return;
    }
    let is_taken =
        |error: Option<std::io::Error>| error.is_some_and(|error| error.kind() == ErrorKind::AddrInUse);
    if is_taken(bind(SocketAddr::new(args.proxy_listen.ip(), 80)).err()) {
        out.note(
            "warning: another server has port 80, so the CA cannot validate host names here, and http:// URLs lead to that server. \
             Stop it, as with `systemctl disable --now nginx apache2`; the proxy then takes the port by itself",
        );
    }
    if is_taken(UdpSocket::bind(machine.at(53)).err()) {
        out.note(
            "warning: another name server has port 53, so the CA cannot validate the wildcard here. Stop it, or let it listen \
             only on loopback",
        );
    }
}

/// Binds `address` as the proxy does, falling back from `[::]` to `0.0.0.0` if the kernel has no IPv6.
fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    match TcpListener::bind(address) {
        Err(error)
            if address.ip().is_unspecified() && error.raw_os_error() == Some(nix::libc::EAFNOSUPPORT) =>
        {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port()))
        }
        bound => bound,
    }
}

pub(crate) fn free_bytes(dir: &Path) -> nix::Result<u64> {
    nix::sys::statvfs::statvfs(dir).map(|disk| disk.blocks_available().saturating_mul(disk.fragment_size()))
}

fn disk_problem(data: &Path) -> Option<String> {
    let dir = data.ancestors().find(|dir| dir.exists())?;
    match tempfile::tempfile_in(dir).and_then(|_| Ok(free_bytes(dir)?)) {
        Ok(FREE_BYTES_MIN..) => None,
        Ok(free) => Some(format!(
            "only {} MiB are free in {}; {} are needed",
            free >> 20,
            dir.display(),
            FREE_BYTES_MIN >> 20
        )),
        Err(error) => Some(format!("{} cannot be written to: {error}", dir.display())),
    }
}

/// Checks the file system of each data directory separately, because each may be a mount point.
fn file_system_problem(data: &Path, machine: &Machine) -> Option<String> {
    let directories = [
        (MachineRole::Controller, CONTROLLER_DATA, DirectoryUse::Controller),
        (MachineRole::Controller, CONTROLLER_FILES, DirectoryUse::BuiltInStore),
        (MachineRole::Drone, DRONE_DATA, DirectoryUse::Drone),
    ];
    let mut used = directories.into_iter().filter(|(role, ..)| machine.has(*role));
    let error = used.find_map(|(_, name, purpose)| check_directory(&data.join(name), &[purpose]).err())?;
    Some(format!("{error}; use another file system, such as ext4 or XFS"))
}

/// Refuses a public `address` for a drone or a proxy, since users' requests travel between them unencrypted.
fn public_address_problem(address: IpAddr) -> Option<String> {
    is_public(address).then(|| {
        format!(
            "{address} is a public address, and traffic from proxies to backends is not encrypted. Pass the --address \
             that this machine has in a private network or a VPN, or 127.0.0.1 if the cluster will have no other \
             machine. If nobody else can read the traffic between your machines, pass --allow-public-address"
        )
    })
}

/// Refuses a loopback `address` for a machine that reaches its cluster from another address, `source`.
pub(crate) fn loopback_problem(address: IpAddr, source: IpAddr) -> Option<String> {
    (address.is_loopback() && !source.is_loopback()).then(|| {
        format!("other machines cannot reach the loopback address {address}; choose another --address, such as {source}")
    })
}

pub(crate) fn store_directory(url: &str) -> Option<PathBuf> {
    if !url.starts_with("file://") {
        return None;
    }
    holdfast_files::Store::open_with(url, []).ok()?.directory().map(Path::to_owned)
}

/// Returns the reason, if any, why a drone on this machine could not use a `file://` store.
pub(crate) fn store_problem(layout: &Layout, url: &str) -> Option<String> {
    let dir = store_directory(url)?;
    if let Some(hidden) = SANDBOXED.iter().find(|hidden| has_systemd(layout) && dir.starts_with(hidden)) {
        return Some(format!(
            "the store {url} is below {hidden}, where the drone's unit does not let it write"
        ));
    }
    (!dir.is_dir())
        .then(|| format!("the store {url} is not a directory here; mount the storage that all drones share"))
}

/// Returns the reason, if any, why this machine's hourly backup could not write to a `file://` store.
pub(crate) fn backup_problem(layout: &Layout, url: &str) -> Option<String> {
    let dir = store_directory(url)?;
    let mut sandboxed = SANDBOXED.iter().chain(&PRIVATE_TMP);
    if let Some(hidden) = sandboxed.find(|hidden| has_systemd(layout) && dir.starts_with(hidden)) {
        return Some(format!("the backup {url} is below {hidden}, where its unit does not let it write"));
    }
    // Refuse characters that would need escaping in the systemd drop-in that names the directory.
    if dir.to_string_lossy().contains(|c: char| matches!(c, '"' | '\\' | '%') || c.is_control()) {
        return Some(format!(
            "the path of the backup {url} has a double quote, a backslash, a percent sign or a control character"
        ));
    }
    if !dir.is_dir() {
        return Some(format!(
            "the backup {url} is not a directory here; mount the storage that all controllers share"
        ));
    }
    let user = layout.user(CONTROLLER_USER).ok().flatten()?;
    let mut test = std::process::Command::new("/bin/sh");
    test.args(["-c", r#"test -w "$0""#]).arg(&dir).uid(user.uid.as_raw()).gid(user.gid.as_raw());
    let can_write = test.status().is_ok_and(|status| status.success());
    (!can_write).then(|| {
        format!(
            "the user {CONTROLLER_USER} (id {}) cannot write to the backup {url}; give it that directory",
            user.uid
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_on_loopback_is_joined_with_a_loopback_address() {
        let problem =
            |address: &str, source: &str| loopback_problem(address.parse().unwrap(), source.parse().unwrap());
        assert!(problem("127.0.1.1", "10.0.0.2").unwrap().ends_with("such as 10.0.0.2"));
        assert_eq!(problem("127.0.0.2", "127.0.0.1"), None);
        assert_eq!(problem("10.0.0.3", "10.0.0.2"), None);
    }
}
