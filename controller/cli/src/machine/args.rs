//! The flags of these commands.

use clap::{Args, Subcommand};
use holdfast_api::machine::{MachineRole, check_machine_name};
use holdfast_api::machines::{JOIN_TOKEN_CONTROLLERS, JOIN_TOKEN_LIFETIME_MS, check_address};
use holdfast_api::names::{check_cluster, check_name};
use holdfast_api::{FieldError, LeaseConfig};
use holdfast_settings::{checked, duration_ms, listen_addr, number};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

/// Lifetimes of certificates, in milliseconds: up to ten years. Programs take five seconds to notice a new one.
const CERTIFICATE_LIFETIME_MS: RangeInclusive<u64> = 30_000..=315_360_000_000;

#[derive(Debug, Args)]
pub(crate) struct DirArgs {
    /// For trials: keep settings and data in this directory, run as the current user, and do not use systemd
    #[arg(long, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,
}

/// What `init` and `join` ask about this machine.
#[derive(Debug, Args)]
pub(crate) struct MachineArgs {
    /// IP address at which the other machines reach this one; by default the one that it uses to reach them
    #[arg(long, value_name = "IP", value_parser = address)]
    pub(super) address: Option<IpAddr>,
    /// Name of this machine; by default its host name. Its drone is called dr-NAME
    #[arg(long, value_parser = checked("name", check_machine_name))]
    pub(super) name: Option<String>,
    /// Programs to run here: controller, drone, proxy. By default all, or only a drone if the join token admits no more controllers
    #[arg(long, value_name = "ROLE,...", value_delimiter = ',')]
    pub(super) roles: Vec<MachineRole>,
    /// Whether the drone runs backends as processes or as containers
    #[arg(long, value_name = "process|docker", default_value = "process", value_parser = ["process", "docker"], hide_possible_values = true)]
    pub(super) runtime: String,
    /// Address on which the proxy serves HTTPS
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:443", value_parser = listen_addr("proxy-listen"))]
    pub(super) proxy_listen: SocketAddr,
    #[command(flatten)]
    pub(super) place: DirArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  holdfast init --domain example.net --files-store s3://BUCKET/holdfast")]
pub(crate) struct InitArgs {
    /// Domain of the cluster's URLs; point *.DOMAIN at the proxies
    #[arg(long, value_parser = domain)]
    pub(super) domain: String,
    /// Store for keys' files: s3://BUCKET/PREFIX with the AWS_* variables, or file:///PATH on storage that all drones share. Drones
    /// that join get the URL and the variables
    #[arg(long, value_name = "URL")]
    pub(super) files_store: Option<String>,
    /// How long the machines' certificates are valid; they are renewed after a third of that
    #[arg(
        long = "certificate-lifetime",
        value_name = "DURATION",
        default_value = "90d",
        value_parser = duration_ms("certificate-lifetime", CERTIFICATE_LIFETIME_MS)
    )]
    pub(super) certificate_lifetime_ms: u64,
    /// Lease durations of keys without a --ttl; by default these. If given without renew, that is 30s
    #[arg(long, value_name = LeaseConfig::default().to_string(), value_parser = holdfast_settings::lease)]
    pub(super) lease: Option<LeaseConfig>,
    /// Longest --ttl of a key; by default the lease's expiry
    #[arg(long = "max-ttl", value_name = "DURATION", value_parser = duration_ms("max-ttl", 0..=u64::MAX))]
    pub(super) max_ttl_ms: Option<u64>,
    #[command(flatten)]
    pub(super) machine: MachineArgs,
}

#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// Join token from `holdfast init` or `holdfast join-tokens create`; - reads it from standard input, which hides it from other
    /// users of this machine
    #[arg(id = "join_token", value_name = "TOKEN")]
    pub(super) token: String,
    #[command(flatten)]
    pub(super) machine: MachineArgs,
}

#[derive(Debug, Args)]
pub(crate) struct LeaveArgs {
    /// How long this machine's backends may keep running before they are terminated
    #[arg(long = "deadline", value_name = "DURATION", default_value = "0s", value_parser = duration_ms("deadline", 0..=u64::MAX))]
    pub(super) deadline_ms: u64,
    /// Only stop the programs and set their settings and data aside, without telling the cluster
    #[arg(long)]
    pub(super) force: bool,
    #[command(flatten)]
    pub(super) place: DirArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MachinesCommand {
    /// List the machines that have joined
    List,
    /// Remove a dead machine, and revoke its tokens; a working one runs `holdfast leave`
    Remove {
        /// Name of the machine
        #[arg(value_parser = checked("name", check_machine_name))]
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Renew this machine's certificates if they are due, and update the controllers' URLs in its settings
    Renew {
        /// Keep doing so, as holdfast-renew.service does
        #[arg(long)]
        watch: bool,
        #[command(flatten)]
        place: DirArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum JoinTokensCommand {
    /// Create a join token, and print it, which happens only once
    #[command(
        after_help = "Example:\n  holdfast join-tokens create --roles controller,drone,proxy    # to replace a controller's machine"
    )]
    Create {
        /// Name of the token, shown in listings and the audit log; by default a random one
        #[arg(value_parser = checked("name", check_name))]
        name: Option<String>,
        /// Roles that machines may take: controller, drone, proxy. Whoever joins as a controller is an administrator
        #[arg(long, value_name = "ROLE,...", value_delimiter = ',', default_value = "drone")]
        roles: Vec<MachineRole>,
        /// With the role controller: how many machines may take it; by default one
        #[arg(long, value_name = "NUMBER", value_parser = number("controllers", JOIN_TOKEN_CONTROLLERS))]
        controllers: Option<u32>,
        /// How long the token is valid, at most 365d
        #[arg(long = "expires-in", value_name = "DURATION", default_value = "1h", value_parser = duration_ms("expires-in", JOIN_TOKEN_LIFETIME_MS))]
        expires_in_ms: u64,
    },
    /// List the join tokens that have not expired
    List,
    /// Revoke a join token; machines that have joined with it stay
    Revoke {
        /// Name of the token
        #[arg(value_parser = checked("name", check_name))]
        name: String,
    },
}

fn address(text: &str) -> Result<IpAddr, FieldError> {
    let address = text.trim().trim_matches(['[', ']']).parse();
    let address =
        address.map_err(|_| FieldError::new("address", format!("must be an IP address, got {text:?}")))?;
    check_address(address).map(|()| address)
}

/// Takes the domain also as it stands in a DNS record.
fn domain(text: &str) -> Result<String, FieldError> {
    let domain = text.trim().trim_start_matches("*.").trim_end_matches('.').to_ascii_lowercase();
    // No client accepts a wildcard certificate for a single label.
    let is_sound = domain.contains('.')
        && !domain.contains(':')
        && holdfast_api::key_url::check_key_domain("domain", &domain).is_ok()
        && check_cluster("domain", &format!("connect.{domain}")).is_ok();
    if is_sound {
        return Ok(domain);
    }
    Err(FieldError::new(
        "domain",
        format!("must be a DNS name such as example.net, without scheme or port, got {text:?}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_is_read_as_dns_records_show_it() {
        for text in ["example.net", "*.Example.NET.", " example.net\r"] {
            assert_eq!(domain(text).unwrap(), "example.net");
        }
        for text in
            ["", "localhost", "https://example.net", "example.net:443", "10.0.0.1", "a b.net", "a..net"]
        {
            assert!(domain(text).is_err(), "{text}");
        }
    }
}
