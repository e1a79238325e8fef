//! Creates containers. Starting them is left to their guards.

use super::engine::{ENGINE_MAX, Engine, is_not_found};
use super::fields::{ContainerFields, Limits, PullPolicy};
use super::labels::Owner;
use super::{DockerConfig, enforcement, init, isolated, macvlan, network};
use crate::backend_socket::{ENV_SOCKET, SOCKET_NAME};
use crate::isolation::{Attached, Isolation};
use crate::runtime::{BackendSpec, ENV_CODE_DIR, own_ip, permit};
use bollard::Docker;
use bollard::errors::Error as EngineError;
use bollard::models::{
    ContainerCreateBody, HostConfig, HostConfigLogConfig, Mount, MountType, PortBinding, ResourcesUlimits,
    RestartPolicy, RestartPolicyNameEnum, SystemInfo,
};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, CreateImageOptionsBuilder, InspectImageOptions,
};
use futures::StreamExt;
use holdfast_api::FieldError;
use holdfast_api::code::CODE_DIR;
use holdfast_api::drone::CONTAINER_PORT;
use holdfast_guard::precedence::BACKEND_OOM_SCORE_ADJ;
use holdfast_guard::{machine_has_swap, machine_tasks_max};
use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;
use tracing::{info, warn};

/// The mount point of a backend's `mount`, the same as in Plane.
const MOUNT_TARGET: &str = "/plane-data";
const FILES_TARGET: &str = "/data";
/// The host name of containers with files. It is fixed, since programs record the host name in lock files.
const FILES_HOST_NAME: &str = "holdfast";
/// The mount point of the socket's directory. A mount of the socket alone would go stale at a drone restart.
const SOCKET_TARGET: &str = "/.holdfast";
/// The mount point of the permit, a file without which the container cannot start: see `permit.rs`.
const PERMIT_TARGET: &str = "/.holdfast-permit";
/// Timeout for an image pull. The key is renewed meanwhile.
pub(super) const PULL_MAX: Duration = Duration::from_secs(600);
const LOG_FILES_MAX: u64 = 2;
/// Divides `--output-bytes-max` into one log budget per container. A bridge has at most this many containers.
const LOG_SHARES: u64 = 1_024;
const LOG_BYTES_MIN: u64 = 16 * 1024;
/// Size of the engine's log buffer. When it is full, output is dropped instead of blocking the container.
const LOG_BUFFER: &str = "1m";
/// A container's CPU weight, a sixteenth of the default. The engine may put containers beside the drone's cgroup, where a few
/// hundred busy ones would otherwise leave the drone and the guards almost no CPU time.
const CPU_SHARES: i64 = 64;
const DISK_LIMIT: &str = "executable.resource_limits.disk_limit_bytes";

#[derive(Debug, thiserror::Error)]
pub(super) enum CreateError {
    /// The request asks for something invalid or unsupported.
    #[error(transparent)]
    Field(#[from] FieldError),
    #[error("the engine cannot {what}: {source}")]
    Engine { what: String, source: EngineError },
    #[error("the engine did not {what} within {within:?}")]
    TooLong { what: String, within: Duration },
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Awaits the engine's `answer` with the timeout `within`. `what` names the action in errors.
async fn ask<T>(
    what: &str,
    within: Duration,
    answer: impl Future<Output = Result<T, EngineError>>,
) -> Result<T, CreateError> {
    let what = what.to_owned();
    match timeout(within, answer).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(source)) => Err(CreateError::Engine { what, source }),
        Err(_) => Err(CreateError::TooLong { what, within }),
    }
}

/// Waits until the engine can start containers. Times out, or a starting backend would hold its key forever.
pub(super) async fn usable(engine: &Engine) -> Result<Docker, CreateError> {
    let too_long = |_| CreateError::TooLong { what: "answer".to_owned(), within: ENGINE_MAX };
    Ok(timeout(ENGINE_MAX, engine.usable()).await.map_err(too_long)??)
}

/// Checks that the engine will enforce the container's disk limit, and that the container's network exists.
/// With `isolate`, creates the network of `--isolate-containers` if it is missing.
pub(super) async fn check_engine(
    docker: &Docker,
    fields: &ContainerFields,
    isolate: bool,
) -> Result<(), CreateError> {
    if fields.limits.disk_bytes.is_some()
        && has_containerd_store(&ask("describe itself", ENGINE_MAX, docker.info()).await?)
    {
        let why = "its engine's containerd image store ignores disk limits";
        return Err(enforcement::refusal(DISK_LIMIT, why).into());
    }
    let Some(name) = &fields.network else { return Ok(()) };
    if isolate {
        if !ask(&format!("create network {name}"), ENGINE_MAX, network::ensure_isolated(docker)).await? {
            let problem = format!(
                "--isolate-containers: network {name} lets its containers reach each other; remove it, and the drone \
                 creates it again"
            );
            return Err(io::Error::other(problem).into());
        }
    } else if ask(&format!("look for network {name}"), ENGINE_MAX, network::options_of(docker, name))
        .await?
        .is_none()
    {
        let problem = format!("names {name}, which is no network of this drone's engine");
        return Err(FieldError::new("executable.network_name", problem).into());
    }
    Ok(())
}

/// Ensures that the engine has the macvlan network that connects containers to the drone's router.
pub(super) async fn isolated_network(engine: &Engine, isolation: &Isolation) -> Result<(), CreateError> {
    let docker = usable(engine).await?;
    isolated::require_docker(engine).await?;
    let trunk = isolation.network().await?.trunk();
    let what = format!("create the macvlan network {} for --isolate-backends", trunk.parent);
    ask(&what, ENGINE_MAX, macvlan::ensure(&docker, &trunk)).await
}

/// Returns true if the engine uses the containerd image store, the default for new installs of Docker 29.
fn has_containerd_store(engine: &SystemInfo) -> bool {
    engine
        .driver_status
        .iter()
        .flatten()
        .flatten()
        .any(|status| status.starts_with("io.containerd.snapshotter."))
}

pub(super) async fn image(docker: &Docker, fields: &ContainerFields) -> Result<(), CreateError> {
    let image = fields.image.as_str();
    if fields.pull_policy != PullPolicy::Always {
        let look = async {
            match docker.inspect_image(image, None::<InspectImageOptions>).await {
                Ok(_) => Ok(true),
                Err(e) if is_not_found(&e) => Ok(false),
                Err(e) => Err(e),
            }
        };
        if ask(&format!("look for image {image}"), ENGINE_MAX, look).await? {
            return Ok(());
        }
        if fields.pull_policy == PullPolicy::Never {
            let problem = format!("names {image}, which is not here, and executable.pull_policy is Never");
            return Err(FieldError::new("executable.image", problem).into());
        }
    }
    info!(image, "pulling");
    let pull = async {
        let options = CreateImageOptionsBuilder::new().from_image(image).build();
        let mut progress = docker.create_image(Some(options), None, fields.credentials.clone());
        while let Some(step) = progress.next().await {
            step?;
        }
        Ok(())
    };
    ask(&format!("pull image {image}"), PULL_MAX, pull).await
}

pub(super) fn common(config: &DockerConfig, output_bytes_max: u64) -> ContainerCreateBody {
    let list = |item: &str| Some(vec![item.to_owned()]);
    let mut host = HostConfig {
        runtime: config.runtime.clone(),
        log_config: Some(log_config(config.log.as_ref(), output_bytes_max)),
        cpu_shares: Some(CPU_SHARES),
        oom_score_adj: Some(BACKEND_OOM_SCORE_ADJ),
        pids_limit: machine_tasks_max().and_then(|tasks| i64::try_from(tasks).ok()),
        ..HostConfig::default()
    };
    if config.backend_user.is_some() {
        // Block privilege escalation through the image's setuid programs and file capabilities.
        host.security_opt = list("no-new-privileges");
        host.cap_drop = list("ALL");
        // Keep `NET_BIND_SERVICE`: many web servers have it as a file capability and fail to exec without it.
        host.cap_add = list("NET_BIND_SERVICE");
    } else if config.isolate || config.isolation.is_some() {
        // With raw sockets, a container could spoof another's address and receive its traffic.
        host.cap_drop = list("NET_RAW");
    }
    ContainerCreateBody {
        user: config.backend_user.clone(),
        host_config: Some(host),
        ..ContainerCreateBody::default()
    }
}

/// The host directories and the network that a container is given.
#[derive(Default)]
pub(super) struct HostMounts<'a> {
    pub(super) mount: Option<&'a Path>,
    pub(super) socket_dir: Option<&'a Path>,
    /// The container's link to the drone's router, with `--isolate-backends`.
    pub(super) attached: Option<&'a Attached>,
}

/// Creates the container without starting it, and returns its id. Its start permit file must exist.
pub(super) async fn container(
    docker: &Docker,
    owner: &Owner,
    spec: &BackendSpec,
    fields: &ContainerFields,
    shown: HostMounts<'_>,
    dir: &Path,
    common: ContainerCreateBody,
) -> Result<String, CreateError> {
    let mut mounts = vec![bind_read_only(&permit::mount(dir), PERMIT_TARGET)?];
    if let Some(socket_dir) = shown.socket_dir {
        mounts.push(bind_read_only(socket_dir, SOCKET_TARGET)?);
    }
    if let Some(mount) = shown.mount {
        mounts.push(bind(mount, MOUNT_TARGET)?);
    }
    if let Some(code) = &spec.code_dir {
        mounts.push(bind_read_only(code, CODE_DIR)?);
    }
    if let Some(files) = &spec.files {
        mounts.push(bind(&files.path, FILES_TARGET)?);
    }
    if let Some(attached) = shown.attached {
        mounts.push(bind_read_only(&isolated::write_resolv_conf(attached, dir).await?, "/etc/resolv.conf")?);
    }
    let port = format!("{CONTAINER_PORT}/tcp");
    let binding = PortBinding {
        host_ip: Some(own_ip(spec.address.ip()).to_string()),
        host_port: Some(spec.address.port().to_string()),
    };
    let init = match fields.init {
        None => ask("inspect the image", ENGINE_MAX, init::is_needed(docker, &fields.image))
            .await?
            .then_some(true),
        chosen => chosen,
    };
    let mut body = ContainerCreateBody {
        image: Some(fields.image.clone()),
        hostname: spec.files.as_ref().map(|_| FILES_HOST_NAME.to_owned()),
        env: Some(environment(spec, fields, &shown)),
        labels: Some(owner.labels(spec, dir)),
        exposed_ports: Some(vec![port.clone()]),
        host_config: Some(HostConfig {
            port_bindings: Some(HashMap::from([(port, Some(vec![binding]))])),
            mounts: Some(mounts),
            init,
            devices: Some(vec![permit::device(dir)]),
            network_mode: fields.network.clone(),
            // Never restart: only the guard starts the container, and only once.
            restart_policy: Some(RestartPolicy {
                name: Some(RestartPolicyNameEnum::NO),
                maximum_retry_count: None,
            }),
            ..limited(&fields.limits, common.host_config.unwrap_or_default())
        }),
        ..common
    };
    if let Some(attached) = shown.attached {
        isolated::apply(&mut body, attached);
    }
    let options = CreateContainerOptionsBuilder::new().name(&owner.container_name(&spec.id)).build();
    let asked = body.host_config.clone().unwrap_or_default();
    let created = ask("create the container", ENGINE_MAX, docker.create_container(Some(options), body)).await;
    let created = created.map_err(|e| match fields.limits.disk_bytes {
        Some(_) if e.to_string().contains("storage-opt") => enforcement::refusal(DISK_LIMIT, e).into(),
        _ => e,
    })?;
    for warning in &created.warnings {
        warn!(backend = spec.id, "the engine warns: {warning}");
    }
    let is_isolated = shown.attached.is_some();
    if is_isolated || fields.limits != Limits::default() {
        let inspected = ask("inspect the container", ENGINE_MAX, docker.inspect_container(&created.id, None));
        let applied = inspected.await?.host_config.unwrap_or_default();
        // Fail if the engine dropped a limit. A later sweep then removes the container, which never started.
        enforcement::check(&asked, &applied, is_isolated, machine_has_swap())?;
    }
    Ok(created.id)
}

/// Configures a container's log: the operator's driver, or else a share of the drone's output budget.
fn log_config(
    driver: Option<&(String, Vec<(String, String)>)>,
    output_bytes_max: u64,
) -> HostConfigLogConfig {
    if let Some((driver, options)) = driver {
        let config = Some(options.iter().cloned().collect());
        return HostConfigLogConfig { typ: Some(driver.clone()), config };
    }
    let file_bytes_max = (output_bytes_max / LOG_SHARES / LOG_FILES_MAX).max(LOG_BYTES_MIN);
    let config = [
        ("max-size", file_bytes_max.to_string()),
        ("max-file", LOG_FILES_MAX.to_string()),
        ("mode", "non-blocking".to_owned()),
        ("max-buffer-size", LOG_BUFFER.to_owned()),
    ];
    HostConfigLogConfig {
        typ: Some("json-file".to_owned()),
        config: Some(config.map(|(name, value)| (name.to_owned(), value)).into()),
    }
}

fn bind_read_only(source: &Path, target: &str) -> Result<Mount, CreateError> {
    Ok(Mount { read_only: Some(true), ..bind(source, target)? })
}

fn bind(source: &Path, target: &str) -> Result<Mount, CreateError> {
    let source =
        source.to_str().ok_or_else(|| io::Error::other("a path that is not UTF-8 cannot be mounted"))?;
    Ok(Mount {
        source: Some(source.to_owned()),
        target: Some(target.to_owned()),
        typ: Some(MountType::BIND),
        read_only: Some(false),
        ..Mount::default()
    })
}

/// Builds the container's environment. Holdfast's variables override the user's, which override the image's.
fn environment(spec: &BackendSpec, fields: &ContainerFields, shown: &HostMounts<'_>) -> Vec<String> {
    let mut env = fields.env.clone();
    if let Some((name, home)) = spec.home(FILES_TARGET) {
        env.entry(name).or_insert(home);
    }
    env.extend(spec.session_env());
    env.extend(spec.files.iter().flat_map(|files| files.env(FILES_TARGET)));
    env.extend(spec.code_dir.iter().map(|_| (ENV_CODE_DIR.to_owned(), CODE_DIR.to_owned())));
    env.extend(shown.socket_dir.map(|_| (ENV_SOCKET.to_owned(), format!("{SOCKET_TARGET}/{SOCKET_NAME}"))));
    // An isolated container with an IPv6 address must listen on IPv6, as no engine proxy translates for it.
    let host = if shown.attached.is_some() && spec.address.is_ipv6() { "::" } else { "0.0.0.0" };
    env.insert("HOST".to_owned(), host.to_owned());
    env.insert("PORT".to_owned(), CONTAINER_PORT.to_string());
    env.into_iter().map(|(name, value)| format!("{name}={value}")).collect()
}

fn limited(limits: &Limits, engine: HostConfig) -> HostConfig {
    HostConfig {
        cpu_period: limits.cpu_period_us,
        cpu_quota: limits.cpu_quota_us,
        memory: limits.memory_bytes,
        // Limit memory plus swap, as for a process. The engine's default is twice the memory limit.
        memory_swap: limits.memory_bytes,
        ulimits: limits.cpu_time_s.map(|seconds| {
            vec![ResourcesUlimits { name: Some("cpu".to_owned()), soft: Some(seconds), hard: Some(seconds) }]
        }),
        storage_opt: limits.disk_bytes.map(|bytes| HashMap::from([("size".to_owned(), bytes.to_string())])),
        ..engine
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::KeyConfig;
    use holdfast_api::http::Executable;
    use serde_json::json;

    #[test]
    fn ours_override_the_users_variables_and_limits_have_the_engines_units() {
        let executable = json!({
            "image": "app",
            "env": {"PORT": "1", "SESSION_BACKEND_ID": "mine", "A": "b=c"},
            "resource_limits": {"cpu_period_percent": 50, "cpu_time_limit": 7, "memory_limit_bytes": 10_000_000,
                "disk_limit_bytes": 5},
        });
        let Executable::Docker(docker) = Executable::parse(&executable).unwrap() else {
            panic!("a container")
        };
        let fields = ContainerFields::check(&docker).unwrap();
        let spec = BackendSpec {
            id: "ba-1".to_owned(),
            executable: Executable::Docker(docker),
            key: KeyConfig { name: "room".into(), namespace: "ns".into(), tag: "t".into() },
            token: 42,
            static_token: None,
            proxy_secret: None,
            address: "127.0.0.1:23456".parse().unwrap(),
            files_config: None,
            files: None,
            code: None,
            code_dir: None,
            socket: None,
            egress: None,
        };
        let key_id = format!("HOLDFAST_KEY_ID={}", holdfast_api::key_url::label(&spec.key));
        let expected = [
            "A=b=c",
            key_id.as_str(),
            "HOST=0.0.0.0",
            "PORT=8080",
            "SESSION_BACKEND_FENCING_TOKEN=42",
            "SESSION_BACKEND_ID=ba-1",
            "SESSION_BACKEND_KEY=room",
        ];
        assert_eq!(environment(&spec, &fields, &HostMounts::default()), expected);
        let host = limited(&fields.limits, HostConfig::default());
        assert_eq!((host.cpu_quota, host.cpu_period, host.memory), (Some(50_000), None, Some(10_000_000)));
        assert_eq!(host.ulimits.unwrap()[0].soft, Some(7));
        assert_eq!(host.storage_opt.unwrap()["size"], "5");

        // The manual lists exactly the variables that a container can get from us.
        let permit = std::sync::Arc::new(tokio::sync::Mutex::new(())).try_lock_owned().unwrap();
        let files = crate::runtime::FilesDir {
            path: "/copy".into(),
            as_of: Some("then".into()),
            downloaded: None,
            _permit: permit.into(),
        };
        let proxy_secret = Some("hunter2".to_owned());
        let spec = BackendSpec {
            static_token: Some("st".to_owned()),
            proxy_secret,
            files: Some(files),
            code_dir: Some("/code".into()),
            ..spec
        };
        let shown = HostMounts { socket_dir: Some(Path::new("/socket")), ..HostMounts::default() };
        let mut ours = environment(&spec, &fields, &shown);
        assert!(ours.contains(&"HOLDFAST_FILES_DIR=/data".to_owned()), "{ours:?}");
        assert!(ours.contains(&"HOLDFAST_PROXY_SECRET=hunter2".to_owned()), "{ours:?}");
        assert!(!format!("{spec:?}").contains("hunter2"));
        ours.retain(|variable| variable != "A=b=c");
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/backend-variables.md");
        let page = std::fs::read_to_string(page).unwrap();
        let rows = page.lines().filter(|row| row.split(" | ").nth(2) == Some("yes"));
        let mut listed: Vec<&str> = rows.filter_map(|row| row.split('`').nth(1)).collect();
        listed.sort_unstable();
        let names: Vec<&str> = ours.iter().filter_map(|variable| variable.split('=').next()).collect();
        assert_eq!(listed, names, "update tests/tests/reference/backend_variables.rs");
    }

    #[test]
    fn the_containerd_store_is_told_from_a_graph_driver() {
        let has =
            |status| has_containerd_store(&serde_json::from_value(json!({"DriverStatus": status})).unwrap());
        assert!(has(json!([["driver-type", "io.containerd.snapshotter.v1"]])));
        assert!(
            !has(json!([["Backing Filesystem", "xfs"], ["Supports d_type", "true"]])) && !has(json!(null))
        );
    }

    #[test]
    fn output_has_its_share_and_never_blocks_a_container() {
        let config = |total| log_config(None, total).config.unwrap();
        let usual = config(crate::disk::data_dir::OUTPUT_BYTES_MAX);
        assert_eq!((usual["max-size"].as_str(), usual["max-file"].as_str()), ("2097152", "2"));
        assert_eq!((usual["mode"].as_str(), usual["max-buffer-size"].as_str()), ("non-blocking", "1m"));
        assert_eq!(config(1)["max-size"], "16384");
        let own = ("journald".to_owned(), vec![("tag".to_owned(), "x".to_owned())]);
        let own = log_config(Some(&own), 1);
        assert_eq!((own.typ.as_deref(), own.config.unwrap()["tag"].as_str()), (Some("journald"), "x"));
    }
}
