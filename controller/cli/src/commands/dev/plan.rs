//! Computes the names, ports, directories and flags of the processes that `dev` starts, without IO.

use super::DevArgs;
use crate::common::{CliError, usage};
use holdfast_api::LeaseConfig;
use holdfast_api::files_record::CLUSTER_STORE;
use holdfast_api::http::InitCluster;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

const BASE_PORT_DEFAULT: u16 = 7100;
const PEER_PORT_OFFSET: u16 = 100;
/// Directory of the `file://` store in data directories of version 0.4. Existing keys still refer to it.
pub(crate) const DIRECTORY_STORE: &str = "files-store";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) label: String,
    pub(crate) args: Vec<String>,
    pub(crate) log: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Controller {
    pub(crate) id: u16,
    pub(crate) url: String,
    pub(crate) listen: SocketAddr,
    pub(crate) peer_listen: SocketAddr,
    pub(crate) process: Process,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Drone {
    pub(crate) name: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) process: Process,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Proxy {
    pub(crate) url: String,
    pub(crate) listen: SocketAddr,
    pub(crate) process: Process,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) cluster: String,
    pub(crate) controllers: Vec<Controller>,
    pub(crate) drones: Vec<Drone>,
    pub(crate) proxy: Proxy,
    /// The drones' `--mount-base`, which `dev` must create for them.
    pub(crate) mount_base: PathBuf,
    pub(crate) store_url: String,
    lease: Option<LeaseConfig>,
    max_ttl_ms: Option<u64>,
}

impl Plan {
    /// Plans the cluster that `args` describe, with all its data below `dir`. Keys' files are saved in the
    /// controllers' built-in store or, if `has_directory_store`, in the subdirectory [`DIRECTORY_STORE`].
    pub(crate) fn new(args: &DevArgs, dir: &Path, has_directory_store: bool) -> Result<Self, CliError> {
        let base_port = args.base_port.unwrap_or(BASE_PORT_DEFAULT);
        let address = |offset: u16| match base_port.checked_add(offset) {
            Some(port) if base_port > 0 => Ok(SocketAddr::from((Ipv4Addr::LOCALHOST, port))),
            _ => Err(usage!(
                "base-port must be {:?} for {} controllers, got {base_port}",
                1..=u16::MAX - PEER_PORT_OFFSET - args.controllers,
                args.controllers
            )),
        };
        let cluster = format!("localhost:{base_port}");
        let proxy_listen = address(0)?;
        let path = |name: &str| dir.join(name).display().to_string();
        let mut controllers = Vec::new();
        for id in 1..=args.controllers {
            let listen = address(id)?;
            let peer_listen = address(PEER_PORT_OFFSET + id)?;
            let name = format!("controller-{id}");
            let url = format!("http://{listen}");
            let mut flags = vec![
                ("--data-dir", path(&name)),
                ("--listen", listen.to_string()),
                ("--peer-listen", peer_listen.to_string()),
                ("--advertise-url", url.clone()),
                ("--default-cluster", cluster.clone()),
                ("--default-key-domain", format!("keys.{cluster}")),
                ("--auth", "owner".to_owned()),
            ];
            if !has_directory_store {
                flags.push(("--files-dir", path(&format!("files-{id}"))));
            }
            let log = dir.join(format!("{name}.log"));
            let process = Process { label: format!("controller {id}"), args: words(flags), log };
            controllers.push(Controller { id, url, listen, peer_listen, process });
        }
        let urls = controllers.iter().map(|c| c.url.as_str()).collect::<Vec<_>>().join(",");
        let mount_base = dir.join("mounts");
        let store_url =
            if has_directory_store { file_url(&dir.join(DIRECTORY_STORE)) } else { CLUSTER_STORE.to_owned() };
        let mut drones = Vec::new();
        for (number, letter) in (1..=args.drones).zip('a'..='z') {
            let name = format!("dr-{letter}");
            let directory = format!("drone-{number}");
            let flags = vec![
                ("--name", name.clone()),
                ("--controller", urls.clone()),
                ("--cluster", cluster.clone()),
                ("--data-dir", path(&directory)),
                ("--mount-base", mount_base.display().to_string()),
                ("--files-store", store_url.clone()),
                ("--runtime", "process".to_owned()),
                ("--ip", Ipv4Addr::LOCALHOST.to_string()),
                // `root` means that backends keep the user of `dev`. Switching users needs privileges.
                ("--backend-user", "root".to_owned()),
                ("--isolate-backends", args.isolate_backends.to_string()),
                ("--shared-user", (!args.isolate_backends).to_string()),
            ];
            let log = dir.join(format!("{directory}.log"));
            let process = Process { label: format!("drone {name}"), args: words(flags), log };
            drones.push(Drone { name, data_dir: dir.join(directory), process });
        }
        let flags = vec![
            ("--controller", urls),
            ("--cluster", cluster.clone()),
            ("--listen", proxy_listen.to_string()),
        ];
        let process = Process { label: "proxy".to_owned(), args: words(flags), log: dir.join("proxy.log") };
        let proxy = Proxy { url: format!("http://{cluster}"), listen: proxy_listen, process };
        let lease = args.lease;
        let max_ttl_ms = args.max_ttl_ms;
        Ok(Self { cluster, controllers, drones, proxy, mount_base, store_url, lease, max_ttl_ms })
    }

    pub(crate) fn init(&self) -> InitCluster {
        let members = self.controllers.iter().map(|controller| controller.peer_listen.to_string()).collect();
        let mut init = InitCluster::new(members);
        (init.lease, init.max_ttl_ms) = (self.lease, self.max_ttl_ms);
        init
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        self.controllers.iter().map(|controller| controller.url.clone()).collect()
    }
}

pub(crate) fn are_default(urls: &[String]) -> bool {
    urls == ["http://127.0.0.1:7101", "http://127.0.0.1:7102", "http://127.0.0.1:7103"]
}

fn file_url(path: &Path) -> String {
    let escaped = path.as_os_str().as_encoded_bytes().iter().map(|&byte| match byte {
        b'/' | b'-' | b'_' | b'.' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    });
    format!("file://{}", escaped.collect::<String>())
}

fn words(flags: Vec<(&str, String)>) -> Vec<String> {
    flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(base_port: u16) -> DevArgs {
        DevArgs {
            controllers: 3,
            drones: 2,
            base_port: Some(base_port),
            data_dir: None,
            lease: None,
            max_ttl_ms: None,
            isolate_backends: false,
            command: None,
        }
    }

    #[test]
    fn the_default_ports_are_those_of_the_documentation() {
        let plan = Plan::new(&args(7100), Path::new("/d"), false).unwrap();
        let first = &plan.controllers[0];
        assert_eq!(
            first.process.args.join(" "),
            "--data-dir /d/controller-1 --listen 127.0.0.1:7101 --peer-listen 127.0.0.1:7201 \
             --advertise-url http://127.0.0.1:7101 --default-cluster localhost:7100 \
             --default-key-domain keys.localhost:7100 --auth owner --files-dir /d/files-1"
        );
        assert_eq!(plan.init().members, ["127.0.0.1:7201", "127.0.0.1:7202", "127.0.0.1:7203"]);
        assert_eq!(
            plan.drones[1].process.args.join(" "),
            "--name dr-b --controller http://127.0.0.1:7101,http://127.0.0.1:7102,http://127.0.0.1:7103 \
             --cluster localhost:7100 --data-dir /d/drone-2 --mount-base /d/mounts \
             --files-store cluster:// --runtime process --ip 127.0.0.1 --backend-user root \
             --isolate-backends false --shared-user true"
        );
        assert_eq!(plan.drones[1].process.log, Path::new("/d/drone-2.log"));
        assert_eq!(
            plan.proxy.process.args.join(" "),
            "--controller http://127.0.0.1:7101,http://127.0.0.1:7102,http://127.0.0.1:7103 \
             --cluster localhost:7100 --listen 127.0.0.1:7100"
        );
    }

    #[test]
    fn a_directory_store_is_kept_and_has_a_valid_url() {
        let plan = Plan::new(&args(7100), Path::new("/a b#1"), true).unwrap();
        assert_eq!(plan.store_url, "file:///a%20b%231/files-store");
        holdfast_files::Store::open(&plan.store_url).unwrap();
        assert!(!plan.controllers[0].process.args.contains(&"--files-dir".to_owned()));
    }

    #[test]
    fn drones_that_isolate_get_no_permission_to_share_their_user() {
        let plan =
            Plan::new(&DevArgs { isolate_backends: true, ..args(7100) }, Path::new("/d"), false).unwrap();
        let flags = plan.drones[1].process.args.join(" ");
        assert!(flags.ends_with("--isolate-backends true --shared-user false"), "{flags}");
    }

    #[test]
    fn the_lease_is_part_of_the_request() {
        let lease = "renew=1s,soft=2s,hard=3s,expiry=4s".parse().unwrap();
        let plan = Plan::new(&DevArgs { lease: Some(lease), ..args(7100) }, Path::new("/d"), false).unwrap();
        assert_eq!(plan.init().lease, Some(lease));
    }

    #[test]
    fn a_base_port_without_room_for_all_ports_is_refused() {
        assert!(Plan::new(&args(65_432), Path::new("/d"), false).is_ok());
        assert!(matches!(Plan::new(&args(65_433), Path::new("/d"), false), Err(CliError::Usage(_))));
        assert!(matches!(Plan::new(&args(0), Path::new("/d"), false), Err(CliError::Usage(_))));
    }
}
