use crate::commands::backends::BackendsCommand;
use crate::commands::certs::CertsArgs;
use crate::commands::cluster::args::ClusterCommand;
use crate::commands::connect::ConnectArgs;
use crate::commands::dev::DevArgs;
use crate::commands::doctor::DoctorArgs;
use crate::commands::drones::DronesCommand;
use crate::commands::files::args::FilesCommand;
use crate::commands::hosts::HostsCommand;
use crate::commands::init::InitArgs;
use crate::commands::join::JoinArgs;
use crate::commands::join_tokens::JoinTokensCommand;
use crate::commands::keys::args::KeysCommand;
use crate::commands::leave::LeaveArgs;
use crate::commands::lock::LockCommand;
use crate::commands::machines::MachinesCommand;
use crate::commands::restore::RestoreArgs;
use crate::commands::run::RunArgs;
use crate::commands::snapshot::SnapshotCommand;
use crate::commands::templates::TemplatesCommand;
use crate::commands::tokens::TokensCommand;
use crate::commands::upgrade::UpgradeArgs;
use crate::common::{ANY_MS, MACHINE_CONFIG};
use crate::help::{GLOBAL, HelpLayout};
use crate::{guesses, spellings};
use clap::{CommandFactory, Parser, Subcommand};
use holdfast_api::{ControllerUrl, request_id};
use holdfast_logging::{Filter, Format};
use holdfast_settings::{ControllerAccess, checked, duration_ms};
use std::ffi::OsString;
use std::path::PathBuf;

pub(crate) const CONFIG_VARIABLE: &str = "HOLDFAST_CLI_CONFIG";

const AFTER_HELP: &str = "\
A subcommand's flags are prefixed with its name: HOLDFAST_KEYS_LIST_LIMIT, or [keys.list] limit = 10 in the file.
If neither controllers nor a file are given, /etc/holdfast/cli.toml is used by those who can read it.

Exit codes: 0 success, 1 refused by the service or failed, 2 usage error, 3 no controller reachable.

Examples:
  holdfast dev --drones 2 &                  # a cluster on this machine
  holdfast cluster ready
  holdfast run nightly --wait -- ./job.sh    # a command under a lock
  holdfast connect room-1 --wait -- sh -c 'exec python3 -m http.server --bind $HOST $PORT'    # a backend, and its URL
  holdfast keys list
  holdfast dev kill leader                   # a failover";

/// Holdfast gives each key at most one holder: your own program, as a lock, or a backend that it starts.
#[derive(Debug, Parser)]
#[command(name = "holdfast", after_help = AFTER_HELP, with_help_layout())]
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
    #[command(after_help = "\
Example:
  holdfast join \"$token\" --roles drone")]
    Join(JoinArgs),
    /// Drain this machine and take it out of its cluster
    Leave(LeaveArgs),
    /// Restart this machine's programs after a new package was installed, without ending a backend
    Upgrade(UpgradeArgs),
    /// Restore the whole cluster and all files, after most or all of its controllers are lost
    Restore(RestoreArgs),
    /// List and remove machines, or change their domain, CAs or credentials
    #[command(
        subcommand,
        after_help = "\
Example:
  holdfast machines list"
    )]
    Machines(MachinesCommand),
    /// Create, list and revoke the tokens with which machines join
    #[command(
        subcommand,
        after_help = "\
Example:
  holdfast join-tokens create --roles drone"
    )]
    JoinTokens(JoinTokensCommand),
    /// Run a whole cluster on this machine until Ctrl-C; `dev kill` shows a failover
    Dev(DevArgs),
    /// Get the backend that holds a key; start one if the key is free
    Connect(Box<ConnectArgs>),
    /// List, show, watch and stop keys; read their logs, keep them running, or run a command in one
    #[command(
        subcommand,
        after_help = "\
Examples:
  holdfast keys list --all
  holdfast keys show room-1
  holdfast keys logs room-1 --follow"
    )]
    Keys(KeysCommand),
    /// Give keys host names, and get certificates for them
    #[command(
        subcommand,
        after_help = "\
Examples:
  holdfast hosts add acme.example.net acme --template app --public
  holdfast hosts list"
    )]
    Hosts(HostsCommand),
    /// Write and store the templates from which keys start, and deploy new code or versions
    #[command(subcommand)]
    Templates(TemplatesCommand),
    /// Show, export and import one key's files or restore an earlier save; back up or move all files
    #[command(
        subcommand,
        after_help = "\
Examples:
  holdfast files history notes
  holdfast files export notes -o notes.tar"
    )]
    Files(FilesCommand),
    /// Hold a key as a lock while a command runs on this machine
    Run(RunArgs),
    /// Acquire, renew and release a lock step by step; `run` does all three
    #[command(subcommand)]
    Lock(LockCommand),
    /// List backends, read their output, or terminate them
    #[command(
        subcommand,
        after_help = "\
Examples:
  holdfast backends list room-1
  holdfast backends logs ba-1 --follow"
    )]
    Backends(BackendsCommand),
    /// List and drain drones, which run the backends
    #[command(
        subcommand,
        after_help = "\
Examples:
  holdfast drones list
  holdfast drones drain dr-1 --wait"
    )]
    Drones(DronesCommand),
    /// Form a cluster of controllers, show its status, or change its members
    #[command(
        subcommand,
        after_help = "\
Examples:
  holdfast cluster status
  holdfast cluster ready    # waits until the cluster serves requests
  holdfast cluster drill    # tests failover"
    )]
    Cluster(ClusterCommand),
    /// Back up the controllers' state, check a backup, or restore one controller by hand
    #[command(
        subcommand,
        after_help = "\
Examples:
  holdfast snapshot save cluster.backup
  holdfast snapshot inspect cluster.backup"
    )]
    Snapshot(SnapshotCommand),
    /// Create a CA, and a certificate for each controller
    Certs(CertsArgs),
    /// Check this machine, and follow one request through each proxy to a backend and its save
    Doctor(DoctorArgs),
    /// Create, list and revoke access tokens
    #[command(
        subcommand,
        after_help = "\
Example:
  holdfast tokens create web --role connect"
    )]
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

pub(crate) fn read(
    args: impl IntoIterator<Item = impl Into<OsString>>,
    env: impl Fn(&str) -> Option<OsString>,
) -> Result<Cli, clap::Error> {
    let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
    let texts: Vec<_> =
        args.iter().skip(1).take_while(|arg| *arg != "--").map(|arg| arg.to_string_lossy()).collect();
    let words: Vec<&str> = texts.iter().map(AsRef::as_ref).collect();
    holdfast_settings::read_adapted(CONFIG_VARIABLE, &args, env, |command| spellings::adapt(command, &words))
        .map_err(|error| guesses::with_tips(error, &Cli::command(), &words))
}

/// Parses this process's arguments and environment, falling back to the machine's settings file.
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

/// Returns true for the commands that set up or maintain this machine. They ignore its settings file, so that
/// an error in that file cannot block them, least of all the renewal of certificates.
fn manages_this_machine(args: &[OsString]) -> bool {
    let word = |at: usize| args.get(at).and_then(|arg| arg.to_str()).unwrap_or_default();
    matches!(
        (word(1), word(2)),
        ("init" | "join" | "leave" | "restore", _) | ("machines", "renew" | "save-settings")
    )
}

/// Returns true if the user gave controllers or a settings file. The machine's token is then not used.
fn names_a_cluster(args: &[OsString], env: impl Fn(&str) -> Option<OsString>) -> bool {
    let mut flags =
        args.iter().take_while(|arg| *arg != "--").filter_map(|arg| arg.to_str()?.split('=').next());
    flags.any(|flag| flag == "--controller" || flag == "--config")
        || ["HOLDFAST_CONTROLLER", CONFIG_VARIABLE].into_iter().any(|name| env(name).is_some())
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
        read(argv, |_| None).map(|cli| match cli.command {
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
            &["k", "stray"],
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
        for (args, default, variable) in [
            (&["--help"][..], "[default: 30s]", "HOLDFAST_TIMEOUT"),
            (&["connect", "--help"], "[default: 60s]", "HOLDFAST_CONNECT_WAIT_TIMEOUT"),
        ] {
            let help = parse(args, &[]).unwrap_err();
            assert!(help.contains(default), "{help}");
            let help = parse(args, &[(variable, "7s")]).unwrap_err();
            assert!(help.contains("[default: 7s]"), "{help}");
        }
    }

    #[test]
    fn the_help_of_a_subcommand_names_the_global_options_in_one_line() {
        for args in [&["dev", "--help"][..], &["keys", "list", "-h"], &["help", "keys", "url"]] {
            let help = parse(args, &[]).unwrap_err();
            let lines: Vec<&str> = help.lines().filter(|line| line.contains("--log-format")).collect();
            assert_eq!(lines.len(), 1, "{help}");
            assert!(lines[0].starts_with("Global options: --controller, "), "{help}");
            assert!(lines[0].ends_with("--config; see `holdfast --help`."), "{help}");
        }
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
