use clap::Args;
use clap::builder::BoolishValueParser;
use holdfast_api::FieldError;
use holdfast_api::machine::{MachineRole, check_machine_name};
use holdfast_api::machines::{check_address, connect_host};
use holdfast_api::names::{check_cluster, check_pool};
use holdfast_api::offer::check_labels;
use holdfast_settings::{checked, listen_addr};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct DirArgs {
    /// For testing: keep settings and data in this directory, run as the current user, and do not use systemd
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
}

/// The flags of `init` and `join` that describe this machine.
#[derive(Debug, Args)]
pub(crate) struct MachineArgs {
    /// IP address at which the other machines reach this one; by default the one that it uses to reach them
    #[arg(long, value_name = "IP", value_parser = address)]
    pub(crate) address: Option<IpAddr>,
    /// Let a drone or proxy have a public --address, although traffic from proxies to backends is not encrypted
    #[arg(long)]
    pub(crate) allow_public_address: bool,
    /// Name of this machine; by default its host name. Its drone is called dr-NAME
    #[arg(long, value_parser = checked("name", check_machine_name))]
    pub(crate) name: Option<String>,
    /// Programs to run here: controller, drone, proxy. By default all three for init. For join, all that the
    /// join token allows, or only a drone once the token admits no more controllers
    #[arg(long, value_name = "ROLE,...", value_delimiter = ',')]
    pub(crate) roles: Vec<MachineRole>,
    /// Whether the drone runs backends as processes or as containers
    #[arg(long, value_name = "process|docker", default_value = "process", value_parser = ["process", "docker"], hide_possible_values = true)]
    pub(crate) runtime: String,
    /// Give each backend its own /tmp, terminals and network; by default true for init, and the cluster's
    /// setting for join
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        default_missing_value = "true",
        value_parser = BoolishValueParser::new(),
        hide_possible_values = true
    )]
    pub(crate) isolate_backends: Option<bool>,
    /// Pool of the drone; requests that specify no pool go to drones without one
    #[arg(long, value_parser = checked("pool", check_pool))]
    pub(crate) pool: Option<String>,
    /// Labels of the drone; a request can require a drone with certain labels
    #[arg(long, value_name = "NAME=VALUE,...", value_delimiter = ',', value_parser = checked("labels", check_label))]
    pub(crate) labels: Vec<String>,
    /// Address on which the proxy serves HTTPS; the default includes IPv4, and works without IPv6
    #[arg(long, value_name = "HOST:PORT", default_value = "[::]:443", value_parser = listen_addr("proxy-listen"))]
    pub(crate) proxy_listen: SocketAddr,
    #[command(flatten)]
    pub(crate) place: DirArgs,
}

fn address(text: &str) -> Result<IpAddr, FieldError> {
    let address = text.trim().trim_matches(['[', ']']).parse();
    let address =
        address.map_err(|_| FieldError::new("address", format!("must be an IP address, got {text:?}")))?;
    check_address(address).map(|()| address)
}

fn check_label(field: &'static str, text: &str) -> Result<(), FieldError> {
    let (name, value) = text
        .split_once('=')
        .ok_or_else(|| FieldError::new(field, format!("must be NAME=VALUE, got {text:?}")))?;
    check_labels(field, &[(name.to_owned(), value.to_owned())].into())
}

/// Parses a domain, also in the forms of a DNS record, such as `*.example.net.`.
pub(crate) fn domain(text: &str) -> Result<String, FieldError> {
    let domain = text.trim().trim_start_matches("*.").trim_end_matches('.').to_ascii_lowercase();
    // Require a dot, because no client accepts a wildcard certificate for a single label.
    let is_sound = domain.contains('.')
        && !domain.contains(':')
        && holdfast_api::key_url::check_key_domain("domain", &domain).is_ok()
        && check_cluster("domain", &connect_host(&domain)).is_ok();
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
