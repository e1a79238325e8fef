//! The flags of `holdfast-controller`, and the settings that follow from them.

use crate::server::tls::{Tls, TlsFlags};
use crate::settings::addresses::{ListenFlag, advertise_url, check_specified};
use crate::settings::expected::{BootstrapFlags, Members};
use clap::{Parser, ValueEnum};
use holdfast_api::address::check_host_port;
use holdfast_api::key_url::check_key_domain;
use holdfast_api::names::check_cluster;
use holdfast_api::{ControllerUrl, FieldError, LeaseConfig};
use holdfast_client::{ClientTls, URLS_MAX};
use holdfast_copies::ReplicaSettings;
use holdfast_keys::KEY_EVENTS_KEPT_DEFAULT;
use holdfast_logging::{Filter, Format};
use holdfast_raft_store::disk::{DISK_RESERVE_BYTES_DEFAULT, has_log};
use holdfast_raft_store::{CHOSEN_IDS, StateMemory, StoreConfig};
use holdfast_settings::{
    ControllerAccess, checked, duration_ms, duration_text, number, size_bytes, size_text,
};
use holdfast_state::backends::TERMINATED_KEEP_MS_DEFAULT;
use reqwest::Url;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

const CONFIG_VARIABLE: &str = "HOLDFAST_CONTROLLER_CONFIG";
/// A file that marks a data directory as first used with `--auth owner`, which then stays the default. An
/// existing directory without it defaults to `none`, so that an upgrade does not lock out other users.
pub const OWNER_MARK: &str = "auth-owner";
/// Allowed election timeouts. With a shorter one, a slow disk would look like a dead leader.
const ELECTION_TIMEOUT_MS: RangeInclusive<u64> = 50..=60_000;
const SNAPSHOT_EVERY: RangeInclusive<u64> = 100..=10_000_000;
/// Allowed number of key events kept for watches: at most 1 GB with the longest names.
const KEY_HISTORY: RangeInclusive<u32> = 16..=500_000;
const TERMINATED_KEEP_MS: RangeInclusive<u64> = 1_000..=7 * 24 * 60 * 60 * 1000;
const CONNECTS_PER_CLIENT: RangeInclusive<usize> = 1..=1_000_000;
const FILES_KEEP_MS: RangeInclusive<u64> = 0..=315_360_000_000;
const FILES_SCRUB_MS: RangeInclusive<u64> = 1_000..=315_360_000_000;
const DISK_RESERVE_BYTES_MAX: u64 = 1 << 40;

/// One replica of Holdfast: a Raft member, the key state machine, and the HTTP API.
#[derive(Debug, Clone, Parser)]
#[command(name = "holdfast-controller")]
pub struct Flags {
    /// Directory for this replica's log and state; must not be shared
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Directory for this controller's copy of keys' files, for drones with --files-store cluster://; must be
    /// outside --data-dir
    #[arg(long, value_name = "DIR")]
    files_dir: Option<PathBuf>,
    /// With --files-dir: keep one save a day of each key for this time; give the drones the same value
    #[arg(
        long = "files-keep",
        value_name = "DURATION",
        default_value = "7d",
        value_parser = duration_ms("files-keep", FILES_KEEP_MS)
    )]
    files_keep_ms: u64,
    /// With --files-dir: how often the whole copy is read, and damage repaired
    #[arg(
        long = "files-scrub-every",
        value_name = "DURATION",
        default_value = "7d",
        value_parser = duration_ms("files-scrub-every", FILES_SCRUB_MS)
    )]
    files_scrub_every_ms: u64,
    /// Address to serve HTTP on
    #[arg(long, value_name = "HOST:PORT", value_parser = ListenFlag::parser("listen"))]
    listen: ListenFlag,
    /// Additional address that serves only /pub, for clients on the internet
    #[arg(long, value_name = "HOST:PORT", value_parser = ListenFlag::parser("pub-listen"))]
    pub_listen: Option<ListenFlag>,
    /// Address to listen on for the other controllers
    #[arg(long, value_name = "HOST:PORT", value_parser = ListenFlag::parser("peer-listen"))]
    peer_listen: ListenFlag,
    /// URL at which clients, drones and the other controllers reach this one [default: http(s):// and --listen]
    #[arg(long, value_name = "URL", value_parser = advertise_url)]
    advertise_url: Option<String>,
    /// Address at which the other controllers reach --peer-listen; --join sends it to them [default: --peer-listen]
    #[arg(long, value_name = "HOST:PORT", value_parser = checked("advertise-peer", check_host_port))]
    advertise_peer: Option<String>,
    /// Member id for --initial-cluster or --join; the controller refuses to start on another member's data directory
    #[arg(long, value_name = "ID", value_parser = number("id", CHOSEN_IDS))]
    id: Option<u64>,
    /// Members of a new cluster with their peer addresses. The one with the lowest id runs `cluster init` once all are waiting
    #[arg(long, value_name = "ID=HOST:PORT,...", value_parser = Members::parse)]
    initial_cluster: Option<Members>,
    /// Lease durations for --initial-cluster; the controller refuses a cluster that was formed with different ones
    #[arg(long, value_name = LeaseConfig::OMITTED.to_string(), value_parser = holdfast_settings::lease)]
    lease: Option<LeaseConfig>,
    /// Controllers of a running cluster to join, if this controller is not a member of a cluster yet
    #[arg(
        long,
        value_name = "URL,...",
        value_delimiter = ',',
        value_parser = |url: &str| ControllerUrl::parse("join", url)
    )]
    join: Vec<ControllerUrl>,
    /// Cluster for requests whose spawn_config does not specify one
    #[arg(long, value_name = "HOST:PORT", value_parser = checked("default-cluster", check_cluster))]
    default_cluster: Option<String>,
    /// Domain of key URLs for templates that do not specify a key_domain
    #[arg(long, value_name = "HOST[:PORT]", value_parser = checked("default-key-domain", check_key_domain))]
    default_key_domain: Option<String>,
    /// Who may use /ctrl [default: forward with --forward-auth, tokens with --bootstrap-token-file, none with
    /// --insecure or on data from before 0.8, otherwise owner]
    #[arg(long, value_name = "MODE")]
    auth: Option<AuthMode>,
    /// HTTP service that authorizes each request to /ctrl from its headers; a 2xx response allows it. With https:// its
    /// certificate is verified like a controller's: see --ca
    #[arg(long, value_name = "URL", value_parser = forward_url)]
    forward_auth: Option<Url>,
    /// File with the access token that may form a cluster here and becomes its first token: at least 43 random characters
    #[arg(long, value_name = "FILE")]
    bootstrap_token_file: Option<PathBuf>,
    /// Directory with the CAs and shared settings that `holdfast init` has made; with it, machines can join at this controller
    #[arg(long, value_name = "DIR")]
    authority_dir: Option<PathBuf>,
    /// Require an access token for /metrics too
    #[arg(long, value_name = "BOOL")]
    protect_metrics: bool,
    /// Append a line of JSON to this file for each administrative action; by default they go to the regular log
    #[arg(long, value_name = "FILE")]
    audit_log: Option<PathBuf>,
    /// Maximum number of concurrent connect requests per access token or client address at this controller.
    /// The same limit applies separately to status streams and to watches
    #[arg(
        long,
        value_name = "NUMBER",
        default_value = "5000",
        value_parser = number("connects-per-client", CONNECTS_PER_CLIENT)
    )]
    connects_per_client: usize,
    /// Serve without authentication even though other machines can reach --listen: anyone there can then run commands on all
    /// drones
    #[arg(long, value_name = "BOOL")]
    insecure: bool,
    /// Serve without TLS beyond loopback, as behind a proxy that ends TLS. --auth still applies to the API, but without peer TLS
    /// anyone who can reach --peer-listen is an administrator
    #[arg(long, value_name = "BOOL")]
    plain_text: bool,
    /// Origins whose web pages may use /ctrl, and additional names of this controller [always: --advertise-url]
    #[arg(long, value_name = "URL,...", value_delimiter = ',', value_parser = origin_url)]
    allowed_origin: Vec<Url>,
    /// How long the leader may be silent before another one is elected
    #[arg(
        long = "election-timeout",
        value_name = "DURATION",
        default_value = "200ms",
        value_parser = duration_ms("election-timeout", ELECTION_TIMEOUT_MS)
    )]
    election_timeout_ms: u64,
    /// How long terminated backends stay listed; applies only when this controller forms the cluster
    #[arg(
        long = "terminated-keep",
        value_name = "DURATION",
        default_value = duration_text(TERMINATED_KEEP_MS_DEFAULT),
        value_parser = duration_ms("terminated-keep", TERMINATED_KEEP_MS)
    )]
    terminated_keep_ms: u64,
    /// Number of key acquisitions and releases to keep so that an interrupted watch can resume; applies only when this
    /// controller forms the cluster
    #[arg(
        long = "key-history",
        value_name = "EVENTS",
        default_value_t = KEY_EVENTS_KEPT_DEFAULT,
        value_parser = number("key-history", KEY_HISTORY)
    )]
    key_events_kept: u32,
    /// Number of log entries between snapshots
    #[arg(
        long,
        value_name = "ENTRIES",
        default_value = "200000",
        value_parser = number("snapshot-every", SNAPSHOT_EVERY)
    )]
    snapshot_every: u64,
    /// Disk space to keep free in the data directory, in bytes or as in 500MB or 2GiB; below it, this controller does not lead
    #[arg(
        long = "disk-reserve",
        value_name = "SIZE",
        default_value = size_text(DISK_RESERVE_BYTES_DEFAULT),
        value_parser = size_bytes("disk-reserve", DISK_RESERVE_BYTES_MAX)
    )]
    disk_reserve_bytes: u64,
    /// Memory for the state's cache and write buffers, allocated on demand. The default suits a few million keys
    #[arg(long, value_name = "SIZE", default_value = size_text(StateMemory::BYTES_DEFAULT), value_parser = state_memory)]
    state_memory: StateMemory,
    /// Log filter, such as debug or info,holdfast_raft_store=debug; falls back to RUST_LOG
    #[arg(long, value_name = "FILTER", env = "RUST_LOG", default_value = "info,openraft=error")]
    pub log: Filter,
    /// Log format: text, or one JSON object per line
    #[arg(long, value_name = "text|json", default_value_t)]
    pub log_format: Format,
    // These flags come last, because a help heading applies to all flags that follow.
    #[command(flatten, next_help_heading = "Options for --join")]
    join_access: ControllerAccess,
    #[command(flatten, next_help_heading = "Options for TLS")]
    tls: TlsFlags,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum AuthMode {
    /// Anyone who can reach this controller
    None,
    /// The user who runs this controller, and root, on this machine
    Owner,
    /// Holders of access tokens: see `holdfast tokens`
    Tokens,
    /// Anyone whom the --forward-auth service allows
    Forward,
}

/// The access mode of `/ctrl`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Access {
    /// Anyone may use `/ctrl`, without authentication.
    Open,
    /// Only the user who runs the controller has access, as [`holdfast_sockets::is_from_owner`] decides.
    Owner,
    /// An HTTP service at this URL is asked about each request.
    Forward(Url),
    Tokens {
        /// The file with the token that may form a cluster.
        bootstrap_file: Option<PathBuf>,
    },
}

fn forward_url(text: &str) -> Result<Url, FieldError> {
    // Keep the URL out of the error, since it may hold a secret.
    let wrong = |problem| Err(FieldError::new("forward-auth", problem));
    match Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https") && url.has_host()) {
        Some(url) if !url.username().is_empty() || url.password().is_some() => wrong(
            "must not include a user name: the service receives the Authorization header of each request",
        ),
        Some(url) => Ok(url),
        None => wrong("must be http(s)://HOST:PORT/PATH"),
    }
}

/// Determines the access mode. A mode's own flag implies that mode, and conflicts with any other.
fn access(
    mode: Option<AuthMode>,
    default: AuthMode,
    forward_url: Option<Url>,
    bootstrap_file: Option<PathBuf>,
) -> Result<Access, FieldError> {
    let implied = match (&forward_url, &bootstrap_file) {
        (Some(_), _) => AuthMode::Forward,
        (None, Some(_)) => AuthMode::Tokens,
        (None, None) => default,
    };
    let mode = mode.unwrap_or(implied);
    let value = mode.to_possible_value().unwrap_or_default();
    let name = value.get_name();
    let unused = |flag| Err(FieldError::new(flag, format!("can't be given together with --auth {name}")));
    match (mode, forward_url, bootstrap_file) {
        (AuthMode::None | AuthMode::Owner | AuthMode::Tokens, Some(_), _) => unused("forward-auth"),
        (AuthMode::None | AuthMode::Owner | AuthMode::Forward, _, Some(_)) => unused("bootstrap-token-file"),
        (AuthMode::None, None, None) => Ok(Access::Open),
        (AuthMode::Owner, None, None) => Ok(Access::Owner),
        (AuthMode::Tokens, None, bootstrap_file) => Ok(Access::Tokens { bootstrap_file }),
        (AuthMode::Forward, Some(url), None) => Ok(Access::Forward(url)),
        (AuthMode::Forward, None, None) => {
            Err(FieldError::new("forward-auth", "must be given with --auth forward"))
        }
    }
}

/// Resolves `--files-dir` to an absolute path outside `data_dir`, which a restore needs to be empty.
fn files_dir(dir: &Path, data_dir: &Path) -> Result<PathBuf, FieldError> {
    let resolve = |path: &Path| {
        let path = std::path::absolute(path)
            .map_err(|error| FieldError::new("files-dir", format!("is not usable: {error}")))?;
        let resolved = path
            .ancestors()
            .find_map(|above| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?)));
        Ok::<PathBuf, FieldError>(resolved.unwrap_or(path).components().collect())
    };
    let dir = resolve(dir)?;
    let data_dir = resolve(data_dir)?;
    if dir.starts_with(&data_dir) || data_dir.starts_with(&dir) {
        let problem = format!(
            "must neither be in --data-dir {} nor contain it, got {}",
            data_dir.display(),
            dir.display()
        );
        return Err(FieldError::new("files-dir", problem));
    }
    Ok(dir)
}

fn origin_url(text: &str) -> Result<Url, FieldError> {
    let is_origin = |url: &Url| {
        matches!(url.scheme(), "http" | "https") && url.path() == "/" && !text.contains(['?', '#', '@'])
    };
    let url = Url::parse(text.trim()).ok().filter(is_origin);
    url.ok_or_else(|| FieldError::new("allowed-origin", format!("must be http://HOST:PORT, got {text:?}")))
}

#[derive(Debug, Clone)]
pub struct Settings {
    pub store: StoreConfig,
    /// Settings of this controller's replica of the built-in store, if it keeps one.
    pub files: Option<ReplicaSettings>,
    pub listen: SocketAddr,
    pub pub_listen: Option<SocketAddr>,
    /// The URL at which clients and drones reach this controller, without a trailing slash.
    pub advertise_url: String,
    /// Controllers to ask for membership. Empty if an operator adds this controller.
    pub join: Vec<ControllerUrl>,
    pub expected: BootstrapFlags,
    /// TLS settings for connections to other controllers' APIs. By default, the system's.
    pub controllers_tls: Option<ClientTls>,
    pub tls: Tls,
    /// Where the other replicas reach this one, `HOST:PORT`.
    pub advertise_peer: String,
    pub default_cluster: Option<String>,
    pub default_key_domain: Option<String>,
    pub access: Access,
    /// The directory with the CAs, read whenever a machine joins or renews its certificate.
    pub authority_dir: Option<PathBuf>,
    /// Origins whose pages may use `/ctrl`, besides the advertised URL.
    pub allowed_origins: Vec<Url>,
    /// Whether `/metrics` needs the permission that `/ctrl` needs.
    pub protects_metrics: bool,
    /// The file for the audit log. Without it, audit lines go to the regular log.
    pub audit_log: Option<PathBuf>,
    /// Each client's limit on concurrent connects, and separately on status streams and on watches.
    pub connects_per_client: usize,
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

impl Flags {
    pub fn read(
        args: impl IntoIterator<Item = impl Into<OsString>>,
        env: impl Fn(&str) -> Option<OsString>,
    ) -> Result<Self, clap::Error> {
        holdfast_settings::read(CONFIG_VARIABLE, args, env)
    }

    /// Derives defaults from other flags, and checks that the flags are consistent.
    pub fn settle(self) -> Result<Settings, FieldError> {
        // Refuse loopback host names and wildcard advertised addresses only on the first start, so that an
        // existing one-machine cluster that uses them can still restart.
        if !has_log(&self.data_dir) {
            let mut listeners = [&self.listen, &self.peer_listen].into_iter().chain(&self.pub_listen);
            listeners.try_for_each(ListenFlag::check_name)?;
            check_specified(self.advertise_url.as_deref(), self.advertise_peer.as_deref())?;
        }
        let listen = self.listen.addr;
        let peer_listen = self.peer_listen.addr;
        let pub_listen = self.pub_listen.map(|public| public.addr);
        if listen == peer_listen && listen.port() != 0 {
            return Err(FieldError::new(
                "peer-listen",
                format!("must differ from --listen, got {listen} for both"),
            ));
        }
        if let Some(public) = pub_listen.filter(|own| own.port() != 0)
            && [listen, peer_listen].contains(&public)
        {
            let problem = format!("must differ from --listen and --peer-listen, got {public} again");
            return Err(FieldError::new("pub-listen", problem));
        }
        if self.join.len() > URLS_MAX {
            return Err(FieldError::new(
                "join",
                format!("must list at most {URLS_MAX} URLs, got {}", self.join.len()),
            ));
        }
        let says_where = |address: SocketAddr| !address.ip().is_unspecified() && address.port() != 0;
        let missing = |flag, other, address| {
            FieldError::new(
                flag,
                format!("is required: others cannot reach this controller at --{other} {address}"),
            )
        };
        let tls = self.tls.settle()?;
        let advertise_url = match self.advertise_url {
            Some(url) if tls.api.is_some() && url.starts_with("http://") => {
                let problem = format!("must begin with https://, since --tls-cert is set, got {url}");
                return Err(FieldError::new("advertise-url", problem));
            }
            Some(url) => url,
            None if says_where(listen) => {
                format!("{}://{listen}", if tls.api.is_some() { "https" } else { "http" })
            }
            None => return Err(missing("advertise-url", "listen", listen)),
        };
        let advertise_peer = match self.advertise_peer {
            Some(address) => address,
            // A wildcard `--peer-listen` is an error only with `--join`, which sends it to the cluster.
            None if self.join.is_empty() || says_where(peer_listen) => peer_listen.to_string(),
            None => return Err(missing("advertise-peer", "peer-listen", peer_listen)),
        };
        // Ignore `--initial-cluster` with `--join`, since a joining controller must never form a cluster.
        let members = if self.join.is_empty() { self.initial_cluster } else { None };
        members.as_ref().map(|members| members.address_of(self.id)).transpose()?;
        let was_open = has_log(&self.data_dir) && !self.data_dir.join(OWNER_MARK).exists();
        let default = if self.insecure || was_open { AuthMode::None } else { AuthMode::Owner };
        let access = access(self.auth, default, self.forward_auth, self.bootstrap_token_file)?;
        if self.protect_metrics && access == Access::Open {
            return Err(FieldError::new("protect-metrics", "can't be given together with --auth none"));
        }
        if self.authority_dir.is_some() && !matches!(access, Access::Tokens { .. }) {
            return Err(FieldError::new("authority-dir", "needs --auth tokens"));
        }
        if self.authority_dir.is_some() && tls.api.is_none() {
            return Err(FieldError::new(
                "authority-dir",
                "needs --tls-cert: joiners get secrets, and recognise the cluster by its CA",
            ));
        }
        let needs_loopback = access == Access::Owner || (access == Access::Open && !self.insecure);
        if needs_loopback && !is_loopback(listen) {
            let problem = format!(
                "must be a loopback address, got {listen}: without authentication anyone who can reach it can run commands \
                 on all drones. Use --auth tokens, or --insecure if only trusted clients can reach it"
            );
            return Err(FieldError::new("listen", problem));
        }
        for (flag, address, has_tls) in [
            ("listen", Some(listen), tls.api.is_some()),
            ("pub-listen", pub_listen, tls.api.is_some()),
            ("peer-listen", Some(peer_listen), tls.peers.is_some()),
        ] {
            if let Some(address) = address.filter(|it| !has_tls && !self.plain_text && !is_loopback(*it)) {
                let problem = format!(
                    "{address} needs TLS, since other machines can reach it. Set --tls-cert and --tls-key for the API, and \
                     --peer-tls-cert, --peer-tls-key and --peer-ca for the peers; `holdfast certs` makes the files. To upgrade \
                     a cluster that runs without TLS, or behind a proxy that ends TLS, set HOLDFAST_PLAIN_TEXT=true on every \
                     controller"
                );
                return Err(FieldError::new(flag, problem));
            }
        }
        let files = self.files_dir.map(|dir| {
            Ok::<_, FieldError>(ReplicaSettings {
                dir: files_dir(&dir, &self.data_dir)?,
                last_opened: self.data_dir.join("files-dir.json"),
                reserve_bytes_min: 2 * self.disk_reserve_bytes,
                keep_ms: self.files_keep_ms,
                scrub_every_ms: self.files_scrub_every_ms,
            })
        });
        Ok(Settings {
            files: files.transpose()?,
            store: StoreConfig {
                data_dir: self.data_dir,
                peer_listen,
                advertise_url: advertise_url.clone(),
                terminated_keep_ms: self.terminated_keep_ms,
                key_events_kept: self.key_events_kept,
                election_timeout_ms: self.election_timeout_ms,
                snapshot_every: self.snapshot_every,
                disk_reserve_bytes: self.disk_reserve_bytes,
                state_memory: self.state_memory,
                peer_tls: tls.peers.clone(),
                owner_only: access == Access::Owner && is_loopback(peer_listen),
            },
            listen,
            pub_listen,
            advertise_url,
            controllers_tls: Some(self.join_access.tls()?),
            join: self.join_access.authorise(self.join)?,
            expected: BootstrapFlags { id: self.id, members, lease: self.lease },
            tls,
            advertise_peer,
            default_cluster: self.default_cluster,
            default_key_domain: self.default_key_domain,
            access,
            authority_dir: self.authority_dir,
            allowed_origins: self.allowed_origin,
            protects_metrics: self.protect_metrics,
            audit_log: self.audit_log,
            connects_per_client: self.connects_per_client,
        })
    }
}

fn state_memory(text: &str) -> Result<StateMemory, FieldError> {
    StateMemory::new(size_bytes("state-memory", StateMemory::BYTES_MAX)(text)?).ok_or_else(|| {
        FieldError::new(
            "state-memory",
            format!("must be at least {}, got {text}", size_text(StateMemory::BYTES_MIN)),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tls_flags_are_listed_under_their_heading() {
        let command = holdfast_settings::command::<Flags>(CONFIG_VARIABLE);
        let under_tls =
            command.get_arguments().filter(|arg| arg.get_help_heading() == Some("Options for TLS"));
        let mut flags: Vec<_> = under_tls.filter_map(clap::Arg::get_long).collect();
        assert!(flags.contains(&"tls-cert"));
        flags.retain(|flag| !flag.contains("tls") && !flag.ends_with("-ca"));
        assert_eq!(flags, [""; 0]);
    }

    const COMPLETE: [&str; 4] =
        ["holdfast-controller", "--data-dir=/d", "--listen=127.0.0.1:7101", "--peer-listen=127.0.0.1:7201"];

    fn read(args: &[&str], env: &[(&str, &str)]) -> Result<Settings, String> {
        let env = |name: &str| env.iter().find(|(n, _)| *n == name).map(|(_, value)| value.into());
        let flags = Flags::read(args, env).map_err(|error| error.to_string())?;
        flags.settle().map_err(|error| error.to_string())
    }

    /// With `more` in place of the flags of the same names.
    fn complete(more: &[&str]) -> Result<Settings, String> {
        let name = |flag: &str| flag.split('=').next().unwrap().to_owned();
        let kept = COMPLETE.iter().filter(|flag| !more.iter().any(|m| name(m) == name(flag)));
        read(&kept.chain(more).copied().collect::<Vec<_>>(), &[])
    }

    #[test]
    fn three_flags_are_enough() {
        let settings = complete(&[]).unwrap();
        assert_eq!(settings.advertise_url, "http://127.0.0.1:7101");
        assert_eq!(settings.advertise_peer, "127.0.0.1:7201");
        assert!(settings.join.is_empty());
        let behind_a_proxy = complete(&["--advertise-url=https://a.example/"]).unwrap();
        assert_eq!(behind_a_proxy.advertise_url, "https://a.example");
        let joining = complete(&["--join=http://a:1/, https://secret@b:2"]).unwrap();
        assert_eq!(format!("{:?}", joining.join), "[\"http://a:1\", \"https://b:2\"]");
    }

    #[test]
    fn an_advertised_url_becomes_ascii() {
        let url = |flag| complete(&[flag]).unwrap().store.advertise_url;
        assert_eq!(
            url("--advertise-url=http://bücher.test:7101/ä/"),
            "http://xn--bcher-kva.test:7101/%C3%A4"
        );
        assert_eq!(url("--advertise-url=http://A.test:80"), "http://A.test:80");
    }

    #[test]
    fn an_unspecified_address_is_not_advertised_but_a_member_still_starts() {
        let member = tempfile::tempdir().unwrap();
        std::fs::create_dir(member.path().join("log")).unwrap();
        let data_dir = format!("--data-dir={}", member.path().display());
        for flag in
            ["--advertise-url=http://0.0.0.0:1", "--advertise-url=http://[::]", "--advertise-peer=[::]:1"]
        {
            let error = complete(&[flag]).unwrap_err();
            assert!(error.contains("must have an address at which others reach"), "{error}");
            complete(&[flag, &data_dir]).unwrap();
        }
    }

    #[test]
    fn only_the_owner_is_served_by_default_unless_the_data_was_open_to_all() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = format!("--data-dir={}", dir.path().display());
        let served = |flags: &[&str]| {
            let settings = complete(&[flags, &[&data_dir]].concat()).unwrap();
            (settings.access, settings.store.owner_only)
        };
        assert_eq!(served(&[]), (Access::Owner, true));
        assert_eq!(served(&["--insecure"]), (Access::Open, false));
        std::fs::create_dir(dir.path().join("log")).unwrap();
        assert_eq!(served(&[]), (Access::Open, false));
        assert_eq!(served(&["--auth=owner"]), (Access::Owner, true));
        std::fs::write(dir.path().join(OWNER_MARK), "").unwrap();
        assert_eq!(served(&[]), (Access::Owner, true));
    }

    #[test]
    fn the_flag_of_a_mode_stands_for_that_mode() {
        assert_eq!(complete(&["--auth=none"]).unwrap().access, Access::Open);
        let url = "http://127.0.0.1:9/auth/?x=1";
        let forward = Access::Forward(url.parse().unwrap());
        let flag = format!("--forward-auth={url}");
        assert_eq!(complete(&[&flag]).unwrap().access, forward);
        assert!(complete(&["--forward-auth=https://a.example/auth"]).is_ok());
        assert_eq!(complete(&["--auth=forward", &flag]).unwrap().access, forward);
        let tokens = |file: Option<&str>| Access::Tokens { bootstrap_file: file.map(Into::into) };
        assert_eq!(complete(&["--auth=tokens"]).unwrap().access, tokens(None));
        for args in [&["--bootstrap-token-file=/f"][..], &["--bootstrap-token-file=/f", "--auth=tokens"]] {
            assert_eq!(complete(args).unwrap().access, tokens(Some("/f")));
        }
    }

    #[test]
    fn other_machines_reach_a_controller_without_authentication_only_if_asked() {
        let listen = "--listen=10.0.0.1:1";
        let forward = "--forward-auth=http://127.0.0.1:9/";
        for fine in [
            &[listen, "--insecure"][..],
            &[listen, forward],
            &[listen, "--auth=tokens"],
            &["--listen=[::1]:1"],
        ] {
            assert!(complete(&[fine, &["--plain-text"]].concat()).is_ok(), "{fine:?}");
        }
        let error = complete(&[listen, "--plain-text", "--insecure=false"]).unwrap_err();
        assert!(error.contains("Use --auth tokens"), "{error}");
        let settings = complete(&["--allowed-origin=https://a.example,http://b:80/"]).unwrap();
        assert_eq!(settings.allowed_origins.len(), 2);
    }

    #[test]
    fn the_help_shows_the_defaults_in_force() {
        let help = read(&["holdfast-controller", "--help"], &[]).unwrap_err();
        let store = complete(&[]).unwrap().store;
        for (flag, shown, value) in [
            ("election-timeout", "200ms", store.election_timeout_ms == 200),
            ("terminated-keep", "1h", store.terminated_keep_ms == 3_600_000),
            ("key-history", "65536", store.key_events_kept == 65_536),
            ("snapshot-every", "200000", store.snapshot_every == 200_000),
            ("disk-reserve", "64MiB", store.disk_reserve_bytes == 64 << 20),
        ] {
            let (_, rest) = help.split_once(&format!("--{flag} <")).unwrap();
            let (_, rest) = rest.split_once("[default: ").unwrap();
            assert!(rest.starts_with(&format!("{shown}]")) && value, "{flag}: {help}");
        }
    }

    #[test]
    fn flags_come_before_the_environment_and_that_before_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "data-dir = \"/file\"\nlisten = \"127.0.0.1:1\"\npeer-listen = \"127.0.0.1:2\"\nsnapshot-every = 300";
        std::fs::write(&file, text).unwrap();
        let env = [
            ("HOLDFAST_CONTROLLER_CONFIG", file.path().to_str().unwrap()),
            ("HOLDFAST_LISTEN", "127.0.0.1:3"),
            ("HOLDFAST_DATA_DIR", "/env"),
            ("HOLDFAST_PEER_LISTEN", ""),
        ];
        let settings = read(&["holdfast-controller", "--data-dir=/flag"], &env).unwrap();
        assert_eq!(settings.store.data_dir, PathBuf::from("/flag"));
        assert_eq!((settings.listen.port(), settings.store.peer_listen.port()), (3, 2));
        assert_eq!((settings.store.snapshot_every, settings.store.election_timeout_ms), (300, 200));
    }

    #[test]
    fn an_error_names_the_flag_what_is_allowed_and_what_was_given() {
        for (args, message) in [
            (&["--election-timeout=20ms"][..], "election-timeout must be 50..=60000 ms, got 20 ms"),
            (&["--election-timeout=1"], "election-timeout has \"1\", which is not a duration"),
            (&["--terminated-keep=1ms"], "terminated-keep must be 1000..=604800000 ms, got 1 ms"),
            (&["--snapshot-every=1"], "snapshot-every must be 100..=10000000, got 1"),
            (&["--state-memory=1MiB"], "state-memory must be at least 128MiB, got 1MiB"),
            (&["--disk-reserve=64M"], "disk-reserve must be a number of bytes or a size like 64MiB"),
            (&["--disk-reserve=1025GiB"], "at most 1024GiB, got 1025GiB"),
            (&["--listen=::1"], "listen must be HOST:PORT with an IPv6 address in brackets ([::1]:PORT)"),
            (&["--peer-listen=127.0.0.1:7101"], "peer-listen must differ from --listen"),
            (&["--pub-listen=127.0.0.1:7101"], "pub-listen must differ from --listen"),
            (&["--listen=0.0.0.0:1"], "advertise-url is required"),
            (&["--join=http://a:1", "--peer-listen=0.0.0.0:7201"], "advertise-peer is required"),
            (&["--join=nonsense"], "join must be http://HOST:PORT"),
            (&["--join=,"], "join must be http://HOST:PORT"),
            (&["--advertise-peer=a"], "advertise-peer must be HOST:PORT"),
            (&["--default-cluster=a b"], "default-cluster must be HOST or HOST:PORT"),
            (&["--listen=10.0.0.1:1"], "listen must be a loopback address, got 10.0.0.1:1"),
            (&["--listen=[::]:1", "--advertise-url=a:1", "--auth=none"], "or --insecure"),
            (&["--allowed-origin=https://a/b"], "allowed-origin must be http://HOST:PORT"),
            (&["--allowed-origin=file:///"], "allowed-origin must be http://HOST:PORT"),
            (&["--auth=forward"], "forward-auth must be given"),
            (
                &["--auth=none", "--forward-auth=http://a/"],
                "forward-auth can't be given together with --auth none",
            ),
            (&["--auth=tokens", "--forward-auth=http://a/"], "with --auth tokens"),
            (&["--auth=none", "--bootstrap-token-file=f"], "bootstrap-token-file can't be given together"),
            (&["--forward-auth=http://a/", "--bootstrap-token-file=f"], "with --auth forward"),
            (
                &["--auth=none", "--protect-metrics"],
                "protect-metrics can't be given together with --auth none",
            ),
            (&["--connects-per-client=0"], "connects-per-client must be 1..=1000000, got 0"),
            (&["--forward-auth=ftp://a/"], "forward-auth must be http(s)://HOST:PORT/PATH"),
            (&["--forward-auth=http://u@a/"], "forward-auth must not include a user name"),
            (&["--forward-auth=a"], "forward-auth must be http(s)://HOST:PORT/PATH"),
        ] {
            let error = complete(args).unwrap_err();
            assert!(error.contains(message), "{args:?}: {error}");
        }
        assert!(read(&COMPLETE[..3], &[]).unwrap_err().contains("--peer-listen"));
    }

    #[test]
    fn each_listener_beyond_loopback_needs_its_own_tls_or_the_choice_of_plain_text() {
        let dir = tempfile::tempdir().unwrap();
        let until = std::time::SystemTime::now() + std::time::Duration::from_secs(600);
        let (authority, ca) = holdfast_tls::authority::Authority::create(until).unwrap();
        let issued = authority.issue(&["10.0.0.1"], until).unwrap();
        let file = |flag: &str, text: &str| {
            let path = dir.path().join(flag);
            std::fs::write(&path, text).unwrap();
            format!("--{flag}={}", path.display())
        };
        let api = vec![file("tls-cert", &issued.certificate), file("tls-key", &issued.key)];
        let peers = vec![
            file("peer-tls-cert", &issued.certificate),
            file("peer-tls-key", &issued.key),
            file("peer-ca", &ca.certificate),
        ];
        for (name, address, own, other) in [
            ("listen", "10.0.0.1:1", &api, &peers),
            ("pub-listen", "[::]:1", &api, &peers),
            ("peer-listen", "0.0.0.0:1", &peers, &api),
        ] {
            let listener = format!("--{name}={address}");
            let with = |more: &[String]| {
                let flags = [listener.as_str(), "--auth=tokens"];
                complete(&Vec::from_iter(flags.into_iter().chain(more.iter().map(String::as_str))))
            };
            for lacking in [&[][..], other, &["--insecure".to_owned()]] {
                let error = with(lacking).unwrap_err();
                assert!(error.starts_with(&format!("{name} {address} needs TLS")), "{error}");
                assert!(error.contains("HOLDFAST_PLAIN_TEXT=true"), "{error}");
            }
            with(own).unwrap();
            with(&["--plain-text".to_owned()]).unwrap();
        }
        complete(&["--peer-listen=[::ffff:127.0.0.1]:1", "--pub-listen=[::1]:2"]).unwrap();
    }
}
