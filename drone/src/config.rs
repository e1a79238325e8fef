//! The flags of `holdfast-drone`.

use crate::disk::data_dir::OUTPUT_BYTES_MAX;
use clap::{Parser, ValueEnum};
use holdfast_api::names::{check_cluster, check_drone_name, check_pool};
use holdfast_api::{ControllerUrl, FieldError};
use holdfast_link::discovery::CONTROLLERS_MAX;
use holdfast_logging::{Filter, Format};
use holdfast_network::{IpNet, Ipv4Net};
use holdfast_settings::{ControllerAccess, checked, duration_ms, listen_addr, number, size_bytes, size_text};
use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

const CONFIG_VARIABLE: &str = "HOLDFAST_DRONE_CONFIG";

/// Valid values of `--prune-after`, in milliseconds: an hour to a year.
const PRUNE_AFTER_MS: RangeInclusive<u64> = 3_600_000..=31_536_000_000;

/// Valid values of `--files-keep`, in milliseconds: up to ten years.
const FILES_KEEP_MS: RangeInclusive<u64> = 0..=315_360_000_000;
pub const FILES_OVERDUE_MS: RangeInclusive<u64> = 1_000..=600_000;

const MAX_BACKENDS: RangeInclusive<u32> = 1..=20_000;

/// Runs backends on this machine and renews the leases of their keys.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "holdfast-drone",
    after_help = "With --check-settings as the first argument, it only checks whether a drone with these settings would start\n\
                  and keep the running backends. The exit code is 2 if not."
)]
pub struct Config {
    /// Name of this drone, unique in its cluster: begins with "dr"; a-z, 0-9 and '-'. By default one is generated for the data
    /// directory
    #[arg(long, value_parser = checked("name", check_drone_name))]
    pub name: Option<String>,
    /// Controllers; the leader is found through any of them
    #[arg(
        long = "controller",
        value_name = "URL,...",
        required = true,
        value_delimiter = ',',
        value_parser = |url: &str| ControllerUrl::parse_socket("controller", url)
    )]
    pub controllers: Vec<ControllerUrl>,
    #[command(flatten)]
    pub(crate) access: ControllerAccess,
    /// Cluster that this drone serves
    #[arg(long, value_name = "HOST:PORT", value_parser = checked("cluster", check_cluster))]
    pub cluster: String,
    /// Pool of this drone; requests that specify no pool go to drones without one
    #[arg(long, default_value = "", hide_default_value = true, value_parser = checked("pool", check_pool))]
    pub pool: String,
    /// Labels of this drone; a request can require a drone with certain labels
    #[arg(long, value_name = "NAME=VALUE,...", value_delimiter = ',', value_parser = name_and_value("labels"))]
    pub labels: Vec<(String, String)>,
    /// Maximum number of backends that this drone runs at a time
    #[arg(long, value_name = "NUMBER", value_parser = number("max-backends", MAX_BACKENDS))]
    pub max_backends: Option<u32>,
    /// Maximum sum of the memory limits of this drone's backends, in bytes or as in 500MB or 2GiB
    #[arg(long, value_name = "SIZE", value_parser = size_bytes("max-memory", u64::MAX))]
    pub max_memory: Option<u64>,
    /// Directory for this drone's journal and its backends' files and output; must not be shared
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Address at which backends listen and can be reached
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1", value_parser = backend_ip)]
    pub ip: IpAddr,
    /// Never assume NAT: report a problem whenever this machine lacks the address of --ip. By default the
    /// drone assumes NAT if that address is missing at startup
    #[arg(long)]
    pub ip_is_local: bool,
    /// Whether backends run as processes or as containers
    #[arg(long, value_name = "process|docker", default_value = "process", hide_possible_values = true)]
    pub runtime: RuntimeKind,
    /// With --runtime docker: Unix socket of the container engine
    #[arg(
        long,
        value_name = "PATH",
        default_value = "/var/run/docker.sock",
        value_parser = |path: &str| absolute("docker-socket", path)
    )]
    pub docker_socket: PathBuf,
    /// Directory below which backends get their `mount`; must be the same storage on all drones of a pool. By default mounts are
    /// disabled
    #[arg(long, value_name = "DIR", value_parser = |path: &str| absolute("mount-base", path))]
    pub mount_base: Option<PathBuf>,
    /// Store in which keys' `files` are saved: cluster:// for the controllers' --files-dir,
    /// s3://BUCKET/PREFIX with the AWS_* variables, or file:///PATH on storage that all drones share. By
    /// default this drone gets no keys with files
    #[arg(long, value_name = "URL")]
    pub files_store: Option<String>,
    /// With --files-store: how long to keep one save per day of each key; the last save is always kept
    #[arg(
        long = "files-keep",
        value_name = "DURATION",
        default_value = "7d",
        value_parser = duration_ms("files-keep", FILES_KEEP_MS)
    )]
    pub files_keep_ms: u64,
    /// With --files-store: report a save as overdue once it has taken longer than both this time and its
    /// key's save interval
    #[arg(
        long = "files-overdue-after",
        value_name = "DURATION",
        default_value = "30s",
        value_parser = duration_ms("files-overdue-after", FILES_OVERDUE_MS)
    )]
    pub files_overdue_after_ms: u64,
    /// Run every backend as this local user, by name or number; a request cannot choose another. The default
    /// of a drone that runs as root is holdfast-backend if that user exists, and otherwise nobody. The value
    /// root forces no user: a process then runs as the drone's user or the one that its request names, and a
    /// container as its image's user
    #[arg(long, value_name = "USER[:GROUP]")]
    pub backend_user: Option<String>,
    /// Give each backend its own network, /tmp, terminals and IPC. An isolated backend can connect only to
    /// DNS, the internet, the proxies and the addresses in its `egress`. Its port accepts connections only
    /// from the proxies, its drone and --allow-inbound. Enabled unless set to false
    #[arg(long, value_name = "BOOL")]
    pub isolate_backends: Option<bool>,
    /// With --isolate-backends: addresses or networks that may connect to backends' ports without a proxy
    #[arg(long, value_name = "CIDR,...", value_delimiter = ',', value_parser = inbound_network)]
    pub allow_inbound: Vec<IpNet>,
    /// With --isolate-backends: IPv4 subnet for backends' own addresses, /16 to /24. By default a free one is
    /// chosen
    #[arg(long, value_name = "CIDR", value_parser = backend_subnet)]
    pub backend_subnet: Option<Ipv4Net>,
    /// With --runtime docker and --isolate-backends=false: keep containers from reaching each other
    #[arg(long, value_name = "BOOL")]
    pub isolate_containers: bool,
    /// With --runtime docker: OCI runtime for containers, such as runsc; if omitted, the engine's default
    #[arg(long, value_name = "NAME")]
    pub docker_runtime: Option<String>,
    /// With --runtime docker: the engine's logging driver; by default json-file, with a share of --output-bytes-max
    #[arg(long, value_name = "NAME")]
    pub log_driver: Option<String>,
    /// Option for --log-driver; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = name_and_value("log-opt"), requires = "log_driver")]
    pub log_opt: Vec<(String, String)>,
    /// With --runtime docker: remove this drone's exited containers, and all images that no container uses, after this time
    #[arg(long = "prune-after", value_name = "DURATION", value_parser = duration_ms("prune-after", PRUNE_AFTER_MS))]
    pub prune_after_ms: Option<u64>,
    /// With --isolate-backends=false: start even if backends can access the drone's files and guards, which is
    /// the case without root
    #[arg(long, value_name = "BOOL")]
    pub shared_user: bool,
    /// Refuse to run commands in backends for `holdfast keys exec`
    #[arg(long, value_name = "BOOL")]
    pub no_exec: bool,
    /// With cgroup v2: allow resource_limits for process backends. A backend with limits gets a cgroup beside
    /// the drone's, so the restrictions of the drone's systemd unit do not apply to it. Implied by
    /// --isolate-backends
    #[arg(long, value_name = "BOOL")]
    pub sibling_cgroups: bool,
    /// With --runtime docker: start even if only the engine can kill containers, which is the case without root or CAP_KILL
    #[arg(long, value_name = "BOOL")]
    pub engine_kills: bool,
    /// Maximum total size of the backends' output on disk, in bytes or as in 500MB or 2GiB; the archive of
    /// the last week's output may use an additional quarter of this size
    #[arg(
        long,
        value_name = "SIZE",
        default_value = size_text(OUTPUT_BYTES_MAX),
        value_parser = size_bytes("output-bytes-max", u64::MAX)
    )]
    pub output_bytes_max: u64,
    /// Address to serve /metrics and /ready on; disabled by default
    #[arg(long, value_name = "HOST:PORT", value_parser = listen_addr("metrics-listen"))]
    pub metrics_listen: Option<SocketAddr>,
    /// Log filter, such as debug or info,holdfast_drone=debug; falls back to RUST_LOG
    #[arg(long, value_name = "FILTER", env = "RUST_LOG", default_value = "info")]
    pub log: Filter,
    /// Log format: text, or one JSON object per line
    #[arg(long, value_name = "text|json", default_value_t)]
    pub log_format: Format,
}

/// The runtime that runs this drone's backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RuntimeKind {
    /// Processes on this machine.
    Process,
    /// Containers of this machine's container engine.
    Docker,
}

impl Config {
    /// Reads the configuration from the command line, the environment and the settings file.
    pub fn read(
        args: impl IntoIterator<Item = impl Into<OsString>>,
        env: impl Fn(&str) -> Option<OsString>,
    ) -> Result<Self, clap::Error> {
        let config: Self = holdfast_settings::read(CONFIG_VARIABLE, args, env)?;
        match config.controllers.len() {
            0..=CONTROLLERS_MAX => Ok(config),
            count => Err(holdfast_settings::usage_error(&format!(
                "controller must list at most {CONTROLLERS_MAX} URLs, got {count}"
            ))),
        }
    }

    pub fn isolates_backends(&self) -> bool {
        self.isolate_backends.unwrap_or(true)
    }
}

fn name_and_value(flag: &'static str) -> impl Fn(&str) -> Result<(String, String), FieldError> + Clone {
    move |text| match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err(FieldError::new(flag, format!("must be NAME=VALUE, got {text:?}"))),
    }
}

fn backend_ip(text: &str) -> Result<IpAddr, FieldError> {
    match text.parse::<IpAddr>() {
        Ok(ip) if !ip.is_unspecified() && !ip.is_multicast() => Ok(ip),
        _ => Err(FieldError::new(
            "ip",
            format!("must be an IP address at which backends can be reached, got {text:?}"),
        )),
    }
}

/// Turns `010.000.0.0/8` into `10.0.0.0/8`. Stored settings may have that form, which `IpNet` refuses.
fn without_leading_zeros(network: &str) -> String {
    let Some((address, prefix)) = network.split_once('/') else { return network.to_owned() };
    let octet = |text: &str| match text.parse::<u8>() {
        Ok(number) if text.starts_with('0') => number.to_string(),
        _ => text.to_owned(),
    };
    format!("{}/{prefix}", address.split('.').map(octet).collect::<Vec<_>>().join("."))
}

fn inbound_network(text: &str) -> Result<IpNet, FieldError> {
    let network =
        without_leading_zeros(text).parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map(|network| network.trunc()).map_err(|_| {
        let problem = format!("must be an IP address or a network such as 10.0.0.0/24, got {text:?}");
        FieldError::new("allow-inbound", problem)
    })
}

fn backend_subnet(text: &str) -> Result<Ipv4Net, FieldError> {
    match without_leading_zeros(text).parse::<Ipv4Net>() {
        Ok(subnet) if (16..=24).contains(&subnet.prefix_len()) => Ok(subnet.trunc()),
        _ => Err(FieldError::new(
            "backend-subnet",
            format!("must be an IPv4 network of /16 to /24, such as 10.99.0.0/17, got {text:?}"),
        )),
    }
}

/// Rejects a relative path, which the container engine would resolve against its own working directory.
fn absolute(flag: &'static str, text: &str) -> Result<PathBuf, FieldError> {
    let path = PathBuf::from(text);
    if path.is_absolute() {
        return Ok(path);
    }
    Err(FieldError::new(flag, format!("must be an absolute path, got {text:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMPLETE: [&str; 5] = [
        "holdfast-drone",
        "--name=dr-a",
        "--controller=http://h:1,http://h:2/",
        "--cluster=c:1",
        "--data-dir=/tmp/d",
    ];

    fn read(args: &[&str], env: &[(&str, &str)]) -> Result<Config, String> {
        let env = |name: &str| env.iter().find(|(n, _)| *n == name).map(|(_, value)| value.into());
        Config::read(args, env).map_err(|error| error.to_string())
    }

    /// With `more` in place of the flags of the same names.
    fn complete(more: &[&str]) -> Result<Config, String> {
        let name = |flag: &str| flag.split('=').next().unwrap().to_owned();
        let kept = COMPLETE.iter().filter(|flag| !more.iter().any(|m| name(m) == name(flag)));
        read(&kept.chain(more).copied().collect::<Vec<_>>(), &[])
    }

    fn urls(config: &Config) -> Vec<&str> {
        config.controllers.iter().map(ControllerUrl::as_str).collect()
    }

    #[test]
    fn a_network_may_have_leading_zeros() {
        assert_eq!(inbound_network("192.168.010.000/24").unwrap().to_string(), "192.168.10.0/24");
        assert_eq!(backend_subnet("010.099.0.0/17").unwrap().to_string(), "10.99.0.0/17");
        assert_eq!(inbound_network("fd00::/8").unwrap().to_string(), "fd00::/8");
    }

    #[test]
    fn an_engine_has_its_own_flags() {
        let config = complete(&[
            "--docker-runtime=runsc",
            "--log-driver=journald",
            "--log-opt=tag=a=b",
            "--log-opt=labels=x",
            "--prune-after=2h",
        ])
        .unwrap();
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(config.log_opt, [pair("tag", "a=b"), pair("labels", "x")]);
        assert_eq!(
            (config.docker_runtime.as_deref(), config.prune_after_ms),
            (Some("runsc"), Some(7_200_000))
        );
        assert!(complete(&["--log-opt=a=b"]).unwrap_err().contains("--log-driver"));
        assert!(complete(&["--log-driver=x", "--log-opt=a"]).unwrap_err().contains("NAME=VALUE"));
        assert!(complete(&["--prune-after=1m"]).unwrap_err().contains("prune-after"));
    }

    #[test]
    fn four_flags_are_enough() {
        let config = complete(&[]).unwrap();
        assert_eq!(urls(&config), ["http://h:1", "http://h:2"]);
        assert_eq!(config.name.as_deref(), Some("dr-a"));
        assert_eq!((config.ip.to_string().as_str(), config.pool.as_str()), ("127.0.0.1", ""));
        assert_eq!((config.runtime, config.mount_base), (RuntimeKind::Process, None));
        assert_eq!(urls(&complete(&["--controller=wss://h:1"]).unwrap()), ["https://h:1"]);
    }

    #[test]
    fn the_help_shows_the_defaults_in_force() {
        let help = read(&["holdfast-drone", "--help"], &[]).unwrap_err();
        let config = complete(&[]).unwrap();
        for (flag, shown, value) in [
            ("ip", "127.0.0.1", config.ip.is_loopback()),
            ("runtime", "process", config.runtime == RuntimeKind::Process),
            ("docker-socket", "/var/run/docker.sock", config.docker_socket.ends_with("docker.sock")),
            ("shared-user", "false", !config.shared_user),
            ("engine-kills", "false", !config.engine_kills),
            ("files-keep", "7d", config.files_keep_ms == holdfast_files::KEEP_MS_DEFAULT),
            ("files-overdue-after", "30s", config.files_overdue_after_ms == 30_000),
            ("output-bytes-max", "4GiB", config.output_bytes_max == 4 << 30),
        ] {
            let (_, rest) = help.split_once(&format!("--{flag} ")).unwrap();
            let (_, rest) = rest.split_once("[default: ").unwrap();
            assert!(rest.starts_with(&format!("{shown}]")) && value, "{flag}: {help}");
        }
    }

    #[test]
    fn flags_come_before_the_environment_and_that_before_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "name = \"dr-file\"\ncontroller = [\"http://f:1\", \"http://f:2\"]\npool = \"gpu\"\nshared-user = true";
        std::fs::write(&file, text).unwrap();
        let env = [
            ("HOLDFAST_DRONE_CONFIG", file.path().to_str().unwrap()),
            ("HOLDFAST_NAME", "dr-env"),
            ("HOLDFAST_CLUSTER", "env"),
            ("HOLDFAST_DATA_DIR", "/env"),
            ("HOLDFAST_POOL", ""),
            ("HOLDFAST_ENGINE_KILLS", "true"),
        ];
        let config = read(&["holdfast-drone", "--cluster=flag", "--shared-user=false"], &env).unwrap();
        assert_eq!(
            (config.cluster.as_str(), config.name.as_deref(), config.pool.as_str()),
            ("flag", Some("dr-env"), "gpu")
        );
        assert_eq!(urls(&config), ["http://f:1", "http://f:2"]);
        assert!(!config.shared_user && config.engine_kills);
    }

    #[test]
    fn a_switch_may_have_a_value_or_none() {
        for on in [&["--shared-user"][..], &["--shared-user", "true"], &["--shared-user=yes"]] {
            assert!(complete(on).unwrap().shared_user, "{on:?}");
        }
    }

    #[test]
    fn an_error_names_the_flag_what_is_allowed_and_what_was_given() {
        for (args, message) in [
            (&["--name=a"][..], "name must begin with 'dr'"),
            (&["--controller=h"], "controller must be http://HOST:PORT, got \"h\""),
            (&["--cluster=c d"], "cluster must be HOST or HOST:PORT"),
            (&["--docker-socket=docker.sock"], "docker-socket must be an absolute path, got \"docker.sock\""),
            (&["--mount-base=../data"], "mount-base must be an absolute path"),
            (&["--pool=a\n"], "pool must not contain control characters"),
            (&["--ip=0.0.0.0"], "ip must be an IP address at which backends can be reached, got \"0.0.0.0\""),
            (&["--allow-inbound=10.0.0.1,office"], "a network such as 10.0.0.0/24, got \"office\""),
            (&["--backend-subnet=10.0.0.0/8"], "backend-subnet must be an IPv4 network of /16 to /24"),
            (&["--config=/nonexistent"], "/nonexistent: No such file"),
        ] {
            let error = complete(args).unwrap_err();
            assert!(error.contains(message), "{args:?}: {error}");
        }
        let many = format!("--controller={}", vec!["http://h:1"; CONTROLLERS_MAX + 1].join(","));
        assert!(complete(&[&many]).unwrap_err().contains("at most 32 URLs, got 33"));
        assert!(read(&COMPLETE[..4], &[]).unwrap_err().contains("--data-dir"));
    }
}
