//! The container settings that `--isolate-backends` adds to the engine's own namespaces.

use super::engine::Engine;
use super::macvlan;
use crate::isolation::Attached;
use bollard::models::{ContainerCreateBody, NetworkingConfig};
use holdfast_guard::{ISOLATED_PROCESSES_DEFAULT, ipc_limits, scratch_bytes};
use std::collections::HashMap;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The file in a backend's directory that is mounted at `/etc/resolv.conf`. The engine's default file names
/// its embedded resolver, which is down while the engine restarts and is unreachable from gVisor.
const RESOLV_CONF: &str = "resolv.conf";
/// A tmpfs gets one inode per this many bytes, since even an empty file takes memory.
const BYTES_PER_INODE: u64 = 4096;

pub(super) async fn require_docker(engine: &Engine) -> io::Result<()> {
    if engine.is_docker().await {
        return Ok(());
    }
    Err(io::Error::other(
        "--isolate-backends needs Docker, but --docker-socket leads to another engine: use Docker, or \
         --isolate-backends=false",
    ))
}

pub(super) async fn write_resolv_conf(attached: &Attached, dir: &Path) -> io::Result<PathBuf> {
    let path = dir.join(RESOLV_CONF);
    tokio::fs::write(&path, attached.network.resolv_conf()).await?;
    tokio::fs::set_permissions(&path, Permissions::from_mode(0o644)).await?;
    Ok(path)
}

/// Adds the isolated network, private temporary directories and IPC limits to a container's request.
pub(super) fn apply(body: &mut ContainerCreateBody, attached: &Attached) {
    let network = attached.network.trunk().parent;
    let endpoints = HashMap::from([(network.clone(), macvlan::endpoint(&attached.attachment))]);
    body.networking_config = Some(NetworkingConfig { endpoints_config: Some(endpoints) });
    let host = body.host_config.get_or_insert_default();
    host.network_mode = Some(network);
    // Publish no port: the router forwards it, and only for permitted clients.
    host.port_bindings = None;
    // Set name servers, or the engine would send DNS queries from the host, bypassing the backend's firewall.
    host.dns = Some(attached.network.nameservers().iter().map(ToString::to_string).collect());

    let bytes = scratch_bytes(host.memory.map(i64::unsigned_abs));
    // The engine's default is noexec, which breaks installers and programs that unpack native libraries.
    let tmpfs = format!("exec,mode=1777,size={bytes},nr_inodes={}", bytes / BYTES_PER_INODE);
    host.tmpfs = Some(["/tmp", "/var/tmp"].map(|path| (path.to_owned(), tmpfs.clone())).into());
    host.ipc_mode = Some("private".to_owned());
    host.shm_size = Some(bytes.cast_signed());
    host.sysctls = Some(ipc_limits(bytes).map(|(name, value)| (name.to_owned(), value)).into());
    host.pids_limit = host.pids_limit.into_iter().chain([ISOLATED_PROCESSES_DEFAULT.cast_signed()]).min();
}
