//! The command line.

use crate::certs::CertsArgs;
use crate::doctor::DoctorArgs;
use crate::error::MACHINE_CONFIG;
use crate::key_args::{KeyArgs, json_object};
use crate::listing::Limit;
use crate::machine::{InitArgs, JoinArgs, JoinTokensCommand, LeaveArgs, MachinesCommand};
use crate::snapshot::SnapshotCommand;
use crate::spawn_args::SpawnArgs;
use crate::templates::TemplatesCommand;
use crate::tokens::TokensCommand;
use clap::{Args, Parser, Subcommand};
use holdfast_api::address::check_host_port;
use holdfast_api::http::{KEY_URL_TTL_MS, TOKEN_TTL_MS};
use holdfast_api::names::check_cluster;
use holdfast_api::watch::KeyPosition;
use holdfast_api::{ControllerUrl, LeaseConfig, request_id};
use holdfast_logging::{Filter, Format};
use holdfast_settings::{ControllerAccess, checked, duration_ms, number};
use serde_json::{Map, Value};
use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::path::PathBuf;

/// The variable that names the settings file.
pub(crate) const CONFIG_VARIABLE: &str = "HOLDFAST_CLI_CONFIG";
/// For durations that have no bounds of their own.
const ANY_MS: RangeInclusive<u64> = 0..=u64::MAX;
/// Lines that `backends logs` prints unless `--tail` says otherwise.
const LOG_LINES_DEFAULT: usize = 100;
/// Controllers that `dev` can start.
const DEV_CONTROLLERS: RangeInclusive<u16> = 1..=9;
/// Drones that `dev` can start: their names end in one letter.
const DEV_DRONES: RangeInclusive<u16> = 0..=26;

/// Heading of the flags that all commands have.
const GLOBAL: &str = "Global options";

const AFTER_HELP: &str = "\
A subcommand's flags are prefixed with its name: HOLDFAST_KEYS_LIST_LIMIT, or [keys.list] limit = 10 in the file.
If neither controllers nor a file are given, /etc/holdfast/cli.toml is used by those who can read it.

Exit codes: 0 success, 1 refused by the service or failed, 2 usage error, 3 no controller reachable.";

/// Holdfast keeps at most one running backend per key.
#[derive(Debug, Parser)]
#[command(name = "holdfast", after_help = AFTER_HELP)]
pub(crate) struct Cli {
    /// Controllers to connect to; the leader is found through any of them
    #[arg(
        long,
        global = true,
        help_heading = GLOBAL,
        value_name = "URL,...",
        value_delimiter = ',',
        default_value = "http://127.0.0.1:7101,http://127.0.0.1:7102,http://127.0.0.1:7103",
        value_parser = |url: &str| ControllerUrl::parse("controller", url)
    )]
    pub(crate) controller: Vec<ControllerUrl>,

    #[command(flatten, next_help_heading = GLOBAL)]
    pub(crate) access: ControllerAccess,

    /// Print JSON instead of text
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub(crate) json: bool,

    /// How long to retry while there is no leader
    #[arg(
        long = "timeout",
        global = true,
        help_heading = GLOBAL,
        value_name = "DURATION",
        default_value = "30s",
        value_parser = duration_ms("timeout", ANY_MS)
    )]
    pub(crate) timeout_ms: u64,

    /// Id that identifies this command's requests in the logs of controllers and drones
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "ID", value_parser = checked("request-id", request_id::check))]
    pub(crate) request_id: Option<String>,

    /// Log filter for standard error, such as info or holdfast_client=debug
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "FILTER", default_value = "off")]
    pub(crate) log: Filter,

    /// Log format: text, or one JSON object per line
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "text|json", default_value_t)]
    pub(crate) log_format: Format,

    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a new cluster on this machine, with TLS, access tokens and backups
    Init(InitArgs),
    /// Make this machine part of a cluster
    Join(JoinArgs),
    /// Drain this machine and take it out of its cluster
    Leave(LeaveArgs),
    /// List the machines that have joined, remove a dead one, or renew this one's certificates
    #[command(subcommand)]
    Machines(MachinesCommand),
    /// Create, list and revoke the tokens with which machines join
    #[command(subcommand)]
    JoinTokens(JoinTokensCommand),
    /// Run a whole cluster on this machine until Ctrl-C
    Dev(DevArgs),
    /// Get the backend that holds a key; start one if the key is free
    Connect(Box<ConnectArgs>),
    /// List and watch held keys, keep them running, prevent their renewal, or revoke their URLs
    #[command(subcommand)]
    Keys(KeysCommand),
    /// Store the templates from which keys start, and roll out new versions
    #[command(subcommand)]
    Templates(TemplatesCommand),
    /// Show, restore, export and import the files that follow a key
    #[command(subcommand)]
    Files(crate::files::args::FilesCommand),
    /// Hold a key while a command runs on this machine, without a drone
    Run(crate::run::RunArgs),
    /// Hold keys from scripts, without a drone
    #[command(subcommand)]
    Lock(crate::lock::LockCommand),
    /// List backends, read their output, or terminate them
    #[command(subcommand)]
    Backends(BackendsCommand),
    /// List and drain drones, which run the backends
    #[command(subcommand)]
    Drones(DronesCommand),
    /// Form a cluster of controllers, show its status, or change its members
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Save, check and restore backups
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Create test certificates: a CA, and a certificate for each controller
    Certs(CertsArgs),
    /// Check this machine and its connection to the cluster
    Doctor(DoctorArgs),
    /// Create, list and revoke access tokens
    #[command(subcommand)]
    Tokens(TokensCommand),
    /// Print a completion script for a shell
    #[command(after_help = "Example:\n  source <(holdfast completions bash)")]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write the man pages into a directory, one per command
    #[command(hide = true)]
    ManPages {
        /// The directory, which must exist
        dir: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Number of controllers
    #[arg(long, value_name = "NUMBER", default_value = "3", value_parser = number("controllers", DEV_CONTROLLERS))]
    pub(crate) controllers: u16,
    /// Number of drones
    #[arg(long, value_name = "NUMBER", default_value = "1", value_parser = number("drones", DEV_DRONES))]
    pub(crate) drones: u16,
    /// Port of the proxy. The controllers serve HTTP on the following ports, and replicate on ports 100 higher
    #[arg(long, default_value_t = 7100, value_name = "PORT")]
    pub(crate) base_port: u16,
    /// Directory for data and logs; by default they are removed on exit
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Lease durations of a new cluster; by default these. If given without renew, that is 30s
    #[arg(long, value_name = LeaseConfig::default().to_string(), value_parser = holdfast_settings::lease)]
    pub(crate) lease: Option<LeaseConfig>,
    /// Longest --ttl of a key in a new cluster; by default the lease's expiry
    #[arg(long = "max-ttl", value_name = "DURATION", value_parser = duration_ms("max-ttl", ANY_MS))]
    pub(crate) max_ttl_ms: Option<u64>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast connect --key notes --wait -- python3 server.py    # the backend of notes; started if the key is free
  holdfast connect --key notes                                # only if a backend is running
  holdfast connect --key notes --template app --key-url 1d    # a URL that starts the key whenever it is free")]
pub(crate) struct ConnectArgs {
    /// Name of the key; by default a new key with a random name
    #[arg(long, value_name = "NAME")]
    pub(crate) key: Option<String>,
    /// Namespace of the key
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) namespace: String,
    /// Tag of the key; if the key is held, its tag must match
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) tag: String,
    /// Pool of drones to start the backend in
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) pool: String,
    /// Template to start if the key is free, in place of an --image or a command
    #[arg(long, value_name = "NAME", conflicts_with_all = ["executable", "How", "pool"])]
    pub(crate) template: Option<String>,
    /// With --template: also get a URL that outlasts the key's backends and is valid this long, at most 30d
    #[arg(long = "key-url", value_name = "DURATION", value_parser = duration_ms("key-url", KEY_URL_TTL_MS))]
    pub(crate) key_url_ttl_ms: Option<u64>,
    /// User to issue the connection token to
    #[arg(long)]
    pub(crate) user: Option<String>,
    /// Data about the user that proxies pass to the backend with each request
    #[arg(long, value_name = "JSON", value_parser = json_object)]
    pub(crate) auth: Option<Map<String, Value>>,
    /// How long the URL is valid; by default 1h
    #[arg(long = "token-ttl", value_name = "DURATION", value_parser = duration_ms("token-ttl", TOKEN_TTL_MS))]
    pub(crate) token_ttl_ms: Option<u64>,
    /// Wait until the backend is ready, and print its address
    #[arg(long)]
    pub(crate) wait: bool,
    /// Timeout for --wait
    #[arg(
        long = "wait-timeout",
        value_name = "DURATION",
        default_value = "60s",
        value_parser = duration_ms("wait-timeout", ANY_MS)
    )]
    pub(crate) wait_timeout_ms: u64,
    /// Wait up to --timeout for a drone that can accept the backend
    #[arg(long)]
    pub(crate) wait_for_drone: bool,
    /// How long to wait for a key whose backend is terminating; if omitted, the controllers' default
    #[arg(long = "wait-for-key", value_name = "DURATION", value_parser = duration_ms("wait-for-key", ANY_MS))]
    pub(crate) wait_for_key_ms: Option<u64>,
    #[command(flatten)]
    pub(crate) spawn: SpawnArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// List the held keys
    List {
        /// Only this namespace
        #[arg(long)]
        namespace: Option<String>,
        /// Only names with this prefix
        #[arg(long)]
        prefix: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Print acquisitions and releases of keys until Ctrl-C
    #[command(after_help = "\
With --json each event is one line of JSON, whose `id` can be passed to --from. A key's fencing token is also a log index.

Example:
  holdfast keys watch --prefix room- --from 4711    # everything since the acquisition with token 4711")]
    Watch {
        /// Only this namespace
        #[arg(long)]
        namespace: Option<String>,
        /// Only names with this prefix
        #[arg(long)]
        prefix: Option<String>,
        /// Start after this event or log index; by default only new events are printed
        #[arg(long, value_name = "INDEX[.SUB]")]
        from: Option<KeyPosition>,
        /// Print renewals too
        #[arg(long)]
        renewals: bool,
    },
    /// Show a key: its holder or why it is not running, its alarm, and how its last backends ended
    #[command(after_help = "The exit code is 1 if the key is free. With --json only a held key is printed.")]
    Show(KeyArgs),
    /// Print the output of a key's last backend
    Logs {
        #[command(flatten)]
        key: KeyArgs,
        /// Number of lines to print from the end of the existing output
        #[arg(long, value_name = "LINES", default_value_t = LOG_LINES_DEFAULT)]
        tail: usize,
        /// Keep printing new output, also that of the key's later backends, until Ctrl-C
        #[arg(long, short)]
        follow: bool,
    },
    /// Stop renewing a key: its backend is terminated when the lease runs out. Until allow-renewal, neither keep nor a key URL
    /// starts it again
    PreventRenewal(KeyArgs),
    /// Undo prevent-renewal: let keep and key URLs start the key, and renew it unless a renewal that was due has been refused
    AllowRenewal(KeyArgs),
    /// Terminate the backend of a template's key, start the next one, and wait until that is ready
    Restart(crate::restart::RestartArgs),
    /// Free a key that has expired
    Revoke(KeyArgs),
    /// Print a key URL without starting the key; the first request to it does that
    Url(crate::key_url::UrlArgs),
    /// Revoke the key URLs and connection tokens that were issued for a key; a connect token revokes only those that it has issued
    RevokeTokens {
        #[command(flatten)]
        key: KeyArgs,
        /// Only those of this user; by default everyone's
        #[arg(long)]
        user: Option<String>,
        /// Also close the WebSockets and streams that were opened with them; by default those continue
        #[arg(long)]
        close_connections: bool,
    },
    /// Keep a key running: the cluster starts it whenever it is free
    Keep {
        #[command(flatten)]
        key: KeyArgs,
        /// Template to start
        #[arg(long, value_name = "NAME")]
        template: String,
        /// Tag with which the key is acquired
        #[arg(long, default_value = "", hide_default_value = true)]
        tag: String,
    },
    /// Undo keep: the key's backend keeps running, but is not restarted. An alarm that is due is deleted
    Unkeep(KeyArgs),
    /// Set or cancel a key's alarm, which starts the key at a given time
    Wake(crate::wake::WakeArgs),
    /// Show a key's alarm, whether the key is held or free
    Alarm(KeyArgs),
    /// List the keys that are kept or suspended, or whose alarm is due, with their state
    Kept {
        /// Only keys that are kept with this template
        #[arg(long, value_name = "NAME")]
        template: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum BackendsCommand {
    /// List the backends, including recently terminated ones, newest first
    List {
        /// Only those of this key
        #[arg(long, value_name = "NAME")]
        key: Option<String>,
        /// Only this namespace
        #[arg(long)]
        namespace: Option<String>,
        /// Only those that were started from this template
        #[arg(long, value_name = "NAME")]
        template: Option<String>,
        /// Only ids with this prefix
        #[arg(long)]
        prefix: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Show one backend
    Show {
        /// Id of the backend
        id: String,
    },
    /// Print the output of a backend
    Logs(LogsArgs),
    /// Terminate a backend: SIGTERM, then SIGKILL after its grace period
    Terminate {
        /// Id of the backend
        id: String,
        /// Send SIGKILL immediately
        #[arg(long)]
        hard: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    /// Id of the backend
    pub(crate) id: String,
    /// Number of lines to print from the end of the existing output
    #[arg(long, value_name = "LINES", default_value_t = LOG_LINES_DEFAULT)]
    pub(crate) tail: usize,
    /// Deprecated: requests as many lines as the API allows
    #[arg(long, hide = true)]
    pub(crate) data_dir: Vec<PathBuf>,
    /// Keep printing new output until the backend terminates
    #[arg(long, short)]
    pub(crate) follow: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DronesCommand {
    /// List the drones
    List {
        /// Only this cluster
        #[arg(long, value_name = "HOST:PORT", value_parser = checked("cluster", check_cluster))]
        cluster: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Stop starting backends on a drone, for example before maintenance
    Drain(DrainArgs),
    /// Undo drain: the drone accepts new backends again
    Undrain(DroneArgs),
    /// Declare a drone's machine dead, which frees its keys immediately
    Lost(LostArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
Only you can know that a machine is dead. If it is still running, each of its keys can end up with two backends.
A drone that is restarted later registers as usual. A Plane drone needs `holdfast drones lost NAME --undo` first.")]
pub(crate) struct LostArgs {
    #[command(flatten)]
    pub(crate) drone: DroneArgs,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(crate) yes: bool,
    /// Allow Plane drones to use the name again
    #[arg(long, conflicts_with = "yes")]
    pub(crate) undo: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DroneArgs {
    /// Name of the drone
    pub(crate) name: String,
    /// Its cluster; needed only if several clusters have a drone of that name
    #[arg(long, value_name = "HOST:PORT", value_parser = checked("cluster", check_cluster))]
    pub(crate) cluster: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  holdfast drones drain dr-a --deadline 10m --wait    # returns when no backend is left on dr-a")]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    pub(crate) drone: DroneArgs,
    /// Terminate the remaining backends after this time; by default they keep running
    #[arg(long = "deadline", value_name = "DURATION", value_parser = duration_ms("deadline", ANY_MS))]
    pub(crate) deadline_ms: Option<u64>,
    /// Wait until no backend is left on the drone, and the files of its keys are saved
    #[arg(long)]
    pub(crate) wait: bool,
    /// Timeout for --wait, counted from the deadline if there is one
    #[arg(
        long = "wait-timeout",
        value_name = "DURATION",
        default_value = "10m",
        value_parser = duration_ms("wait-timeout", ANY_MS)
    )]
    pub(crate) wait_timeout_ms: u64,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show whether the cluster is healthy, and what to do if it is not
    Status {
        /// Exit with 1 unless the cluster is healthy.
        #[arg(long, conflicts_with = "watch")]
        check: bool,
        /// Refresh every two seconds until Ctrl-C
        #[arg(long)]
        watch: bool,
    },
    /// Wait up to --timeout until every --controller can serve requests; for scripts and health checks
    Ready,
    /// List the controllers
    Members,
    /// Form a new cluster from waiting controllers
    #[command(after_help = "\
The request goes to the first --controller that responds, which must be a member. Repeat an interrupted init at
the same controller.

Example:
  holdfast --controller http://10.0.0.1:7101 cluster init --members 10.0.0.1:7201,10.0.0.2:7201,10.0.0.3:7201")]
    Init {
        /// Peer addresses at which the members reach each other; they get the ids 1, 2, 3 in this order
        #[arg(
            long,
            value_name = "HOST:PORT,...",
            required = true,
            value_delimiter = ',',
            value_parser = checked("members", check_host_port)
        )]
        members: Vec<String>,
        /// Lease durations of keys without a --ttl; by default these. If given without renew, that is 30s
        #[arg(long, value_name = LeaseConfig::default().to_string(), value_parser = holdfast_settings::lease)]
        lease: Option<LeaseConfig>,
        /// Longest --ttl of a key; by default the lease's expiry. It never changes, and a restored cluster acquires no key for
        /// this long
        #[arg(long = "max-ttl", value_name = "DURATION", value_parser = duration_ms("max-ttl", ANY_MS))]
        max_ttl_ms: Option<u64>,
    },
    /// Add a waiting controller to the cluster; it gets a new id
    #[command(
        after_help = "Example:\n  holdfast cluster add 10.0.0.4:7201 --wait",
        allow_missing_positional = true
    )]
    Add {
        /// Deprecated: id of the new member
        #[arg(hide = true)]
        id: Option<u64>,
        /// Peer address at which the members reach the controller
        #[arg(value_name = "HOST:PORT", value_parser = checked("the address", check_host_port))]
        peer_addr: String,
        /// Wait until the controller is a voter
        #[arg(long)]
        wait: bool,
        /// Timeout for --wait
        #[arg(
            long = "wait-timeout",
            value_name = "DURATION",
            default_value = "60s",
            value_parser = duration_ms("wait-timeout", ANY_MS)
        )]
        wait_timeout_ms: u64,
    },
    /// Change the peer address of a controller, which keeps its id and its data
    Move {
        /// Id of the member
        id: u64,
        /// New peer address at which the other members reach it
        #[arg(value_name = "HOST:PORT", value_parser = checked("the address", check_host_port))]
        peer_addr: String,
    },
    /// Remove a controller permanently; its id is never reused
    Remove {
        /// Id of the member
        id: u64,
    },
    /// Choose the correct state when the controllers' checksums differ and no majority agrees
    #[command(after_help = "\
Controllers with a different checksum at that index are removed from the cluster and stop permanently. `holdfast cluster status`
shows the index and the checksums.")]
    AcceptChecksum {
        /// Log index at which the checksums differ
        index: u64,
        /// The correct checksum
        value: String,
    },
    /// Show the format level, or raise it once every controller runs a version that supports the new one
    #[command(after_help = "\
The format level determines which commands and records all controllers understand. After it is raised, no earlier version can be
started on the cluster's data directories.")]
    FormatLevel {
        /// The new level; if omitted, shows the current level and what each controller supports
        level: Option<u32>,
    },
    /// Transfer leadership to another member
    TransferLeader {
        /// Id of the new leader; by default the current leader chooses
        #[arg(long, value_name = "ID")]
        to: Option<u64>,
    },
}

/// Reads the command line, the environment, and the settings file.
pub(crate) fn read(
    args: impl IntoIterator<Item = impl Into<OsString>>,
    env: impl Fn(&str) -> Option<OsString>,
) -> Result<Cli, clap::Error> {
    holdfast_settings::read(
        CONFIG_VARIABLE,
        args,
        holdfast_settings::with_shared_config(CONFIG_VARIABLE, env),
    )
}

/// Reads the arguments and the environment of this process.
pub(crate) fn read_on_this_machine() -> Result<Cli, clap::Error> {
    let args: Vec<OsString> = std::env::args_os().collect();
    let env = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let uses_machine = !names_a_cluster(&args, env)
        && !manages_this_machine(&args)
        && std::fs::File::open(MACHINE_CONFIG).is_ok();
    read(
        args,
        |name| if uses_machine && name == CONFIG_VARIABLE { Some(MACHINE_CONFIG.into()) } else { env(name) },
    )
}

/// These commands need nothing of the machine's file, so a mistake in it must not stop them, least of all the renewal.
fn manages_this_machine(args: &[OsString]) -> bool {
    let word = |at: usize| args.get(at).and_then(|arg| arg.to_str()).unwrap_or_default();
    matches!((word(1), word(2)), ("init" | "join" | "leave", _) | ("machines", "renew"))
}

/// Whether controllers or a settings file are given. The machine's own token must then stay out of it.
fn names_a_cluster(args: &[OsString], env: impl Fn(&str) -> Option<OsString>) -> bool {
    let mut flags =
        args.iter().take_while(|arg| *arg != "--").filter_map(|arg| arg.to_str()?.split('=').next());
    flags.any(|flag| flag == "--controller" || flag == "--config")
        || ["HOLDFAST_CONTROLLER", "HOLDFAST_CONFIG", CONFIG_VARIABLE]
            .into_iter()
            .any(|name| env(name).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str], env: &[(&str, &str)]) -> Result<Cli, String> {
        let env = |name: &str| env.iter().find(|(n, _)| *n == name).map(|(_, value)| value.into());
        read(["holdfast"].iter().chain(args), env).map_err(|error| error.to_string())
    }

    fn connect(argv: &[&str]) -> Result<ConnectArgs, clap::Error> {
        let argv = ["holdfast", "connect"].iter().chain(argv);
        Cli::try_parse_from(argv).map(|cli| match cli.command {
            Command::Connect(args) => *args,
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn clap_accepts_the_command_line() {
        holdfast_settings::command::<Cli>(CONFIG_VARIABLE).debug_assert();
    }

    #[test]
    fn arguments_after_two_dashes_belong_to_the_backend() {
        let args = connect(&["--key", "k", "--env", "A=b=c", "--", "sh", "-c", "--wait"]).unwrap();
        let executable = args.spawn.config("").unwrap().unwrap().executable;
        assert_eq!(executable, serde_json::json!({"command": ["sh", "-c", "--wait"], "env": {"A": "b=c"}}));
        assert!(!args.wait);
    }

    #[test]
    fn wrong_use_is_refused() {
        for bad in [
            &["--image", "i", "--", "sh"][..],
            &["--env", "=x"],
            &["--env", "x"],
            &["--wait-timeout", "60"],
            &["stray"],
        ] {
            assert_eq!(connect(bad).unwrap_err().exit_code(), 2, "{bad:?}");
        }
    }

    #[test]
    fn controllers_are_separated_by_commas() {
        let cli = Cli::try_parse_from(["holdfast", "keys", "list", "--json", "--controller", "http://a,b:1"])
            .unwrap();
        let urls: Vec<&str> = cli.controller.iter().map(ControllerUrl::as_str).collect();
        assert_eq!(urls, ["http://a", "http://b:1"]);
        assert!(cli.json);
        assert_eq!(Cli::try_parse_from(["holdfast", "keys", "list"]).unwrap().controller.len(), 3);
    }

    #[test]
    fn unsafe_leases_are_refused_before_anything_starts() {
        assert!(Cli::try_parse_from(["holdfast", "dev", "--lease", "hard=59s"]).is_err());
        assert!(
            Cli::try_parse_from(["holdfast", "dev", "--lease", "renew=1s,soft=2s,hard=3s,expiry=4s"]).is_ok()
        );
    }

    #[test]
    fn flags_come_before_the_environment_and_that_before_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "json = true\ntimeout = \"5s\"\n[keys.list]\nlimit = 7\nprefix = \"file\"\n\
                    [cluster.init]\nmembers = [\"a:1\", \"b:2\"]";
        std::fs::write(&file, text).unwrap();
        let env = [
            ("HOLDFAST_CLI_CONFIG", file.path().to_str().unwrap()),
            ("HOLDFAST_TIMEOUT", "6s"),
            ("HOLDFAST_KEYS_LIST_LIMIT", "8"),
            ("HOLDFAST_KEYS_LIST_PREFIX", ""),
        ];
        let cli = parse(&["keys", "list", "--limit", "9"], &env).unwrap();
        assert_eq!((cli.json, cli.timeout_ms, cli.controller.len()), (true, 6_000, 3));
        let Command::Keys(KeysCommand::List { limit, prefix, .. }) = cli.command else { panic!("{cli:?}") };
        assert_eq!((limit.rows, prefix.as_deref()), (9, Some("file")));
        // A required flag may stand in the file.
        let cli = parse(&["cluster", "init"], &env).unwrap();
        let Command::Cluster(ClusterCommand::Init { members, .. }) = cli.command else { panic!("{cli:?}") };
        assert_eq!(members, ["a:1", "b:2"]);
    }

    #[test]
    fn the_machines_token_is_not_sent_to_other_controllers() {
        let names = |args: &str, variable: &str| {
            let args: Vec<OsString> = args.split(' ').map(Into::into).collect();
            names_a_cluster(&args, |name| (name == variable).then(|| "x".into()))
        };
        assert!(names("keys list --controller=a:1", "") && names("--controller a:1 keys list", ""));
        assert!(names("keys list", "HOLDFAST_CONTROLLER") && names("keys list", CONFIG_VARIABLE));
        assert!(
            !names("join-tokens create --controllers 2", "")
                && !names("run k -- x --controller a", "HOLDFAST_LOG")
        );
    }

    #[test]
    fn the_help_shows_the_defaults_in_force() {
        let help = parse(&["connect", "--help"], &[]).unwrap_err();
        assert!(help.contains("[default: 30s]") && help.contains("[default: 60s]"), "{help}");
        let help = parse(&["connect", "--help"], &[("HOLDFAST_TIMEOUT", "5s")]).unwrap_err();
        assert!(help.contains("[default: 5s]"), "{help}");
    }

    #[test]
    fn an_error_names_the_flag_what_is_allowed_and_what_was_given() {
        for (args, message) in [
            (&["--controller=a", "dev"][..], "controller must be http://HOST:PORT, got \"a\""),
            (&["--timeout=5", "dev"], "timeout has \"5\", which is not a duration"),
            (
                &["cluster", "init", "--members=::1:7201"],
                "members must be HOST:PORT with an IPv6 address in brackets",
            ),
            (&["cluster", "add", "a"], "the address must be HOST:PORT, got \"a\""),
            (&["dev", "--lease=hard=59s"], "lease leaves no margin"),
        ] {
            let error = parse(args, &[]).unwrap_err();
            assert!(error.contains(message), "{args:?}: {error}");
        }
    }
}
