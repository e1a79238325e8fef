use crate::http::trusted::parse_network;
use crate::limits::Limits;
use clap::{Parser, ValueEnum};
use holdfast_api::names::{check_cluster, check_name};
use holdfast_api::proxy::SAVE_TIMEOUT_MS_MAX;
use holdfast_api::{ControllerUrl, FieldError};
use holdfast_link::discovery::CONTROLLERS_MAX;
use holdfast_logging::{Filter, Format};
use holdfast_settings::{ControllerAccess, checked, duration_ms, listen_addr, usage_error};
use hyper::Uri;
use hyper::header::HeaderValue;
use ipnet::IpNet;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

const CONFIG_VARIABLE: &str = "HOLDFAST_PROXY_CONFIG";
const NAME_PREFIX: &str = "px";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[repr(i32)]
pub(crate) enum StopSignal {
    Term = nix::libc::SIGTERM,
    Int = nix::libc::SIGINT,
}

/// Routes the URLs that connect returns to their backends.
#[derive(Debug, Clone, Parser)]
#[command(name = "holdfast-proxy")]
pub struct Config {
    /// Controllers; any of them that can serve requests is used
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
    /// Cluster whose backends this proxy serves; its name is the host in their URLs
    #[arg(long, value_name = "HOST:PORT", value_parser = checked("cluster", check_cluster))]
    pub cluster: String,
    /// Name of this proxy, beginning with "px" [default: a random one]
    #[arg(long, value_parser = name)]
    pub name: Option<String>,
    /// Address to serve clients on: HTTPS with --tls-cert, otherwise HTTP
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:8080", value_parser = listen_addr("listen"))]
    pub listen: SocketAddr,
    /// PEM file with the certificate and its intermediates; reloaded when it changes, and on SIGHUP
    #[arg(long, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// PEM file with the certificate's private key
    #[arg(long, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Address for ACME's HTTP challenges and for redirects to HTTPS, while the cluster has ACME on
    /// [default: the IP of --listen, port 80]
    #[arg(long, value_name = "HOST:PORT", value_parser = listen_addr("http-listen"))]
    pub(crate) http_listen: Option<SocketAddr>,
    /// Addresses for ACME's DNS challenges, by UDP and TCP, while the cluster has ACME on; a wildcard address
    /// such as 0.0.0.0 excludes loopback [default: the IP of --listen, port 53]
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', value_parser = listen_addr("dns-listen"))]
    pub(crate) dns_listen: Vec<SocketAddr>,
    /// URL to redirect requests for "/" to
    #[arg(long, value_name = "URL", value_parser = redirect)]
    pub root_redirect_url: Option<HeaderValue>,
    /// Addresses or CIDR ranges of load balancers whose X-Forwarded-For and X-Forwarded-Proto are passed to backends
    #[arg(long, value_name = "CIDR,...", value_delimiter = ',', value_parser = parse_network)]
    pub(crate) trusted_proxies: Vec<IpNet>,
    /// How long a request waits for its backend to be ready before it gets 503; keep it below your load balancer's timeout
    #[arg(
        long = "hold-timeout",
        value_name = "DURATION",
        default_value = "50s",
        value_parser = duration_ms("hold-timeout", 100..=3_600_000)
    )]
    pub(crate) hold_timeout_ms: u64,
    /// How long a response waits for a save of its backend's files before the client gets 502
    #[arg(
        long = "save-timeout",
        value_name = "DURATION",
        default_value = "30s",
        value_parser = duration_ms("save-timeout", 100..=SAVE_TIMEOUT_MS_MAX)
    )]
    pub(crate) save_timeout_ms: u64,
    /// Signal that announces a restart: the proxy keeps accepting while it finishes its requests, and leaves
    /// its port open with systemd
    #[arg(long, value_name = "term|int", value_enum, hide_possible_values = true)]
    pub(crate) restart_signal: Option<StopSignal>,
    /// Address to serve /metrics and /ready on; disabled by default
    #[arg(long, value_name = "HOST:PORT", value_parser = listen_addr("metrics-listen"))]
    pub metrics_listen: Option<SocketAddr>,
    /// Log filter, such as debug or info,holdfast_proxy::access=off; falls back to RUST_LOG
    #[arg(long, value_name = "FILTER", env = "RUST_LOG", default_value = "info")]
    pub log: Filter,
    /// Log format: text, or one JSON object per line
    #[arg(long, value_name = "text|json", default_value_t)]
    pub log_format: Format,
}

impl Config {
    /// Reads the configuration from the command line, the environment, and the settings file.
    pub fn read(
        args: impl IntoIterator<Item = impl Into<OsString>>,
        env: impl Fn(&str) -> Option<OsString>,
    ) -> Result<Self, clap::Error> {
        let config: Self = holdfast_settings::read(CONFIG_VARIABLE, args, env)?;
        if config.controllers.len() > CONTROLLERS_MAX {
            let count = config.controllers.len();
            return Err(usage_error(&format!(
                "controller must list at most {CONTROLLERS_MAX} URLs, got {count}"
            )));
        }
        if config.tls_cert.is_some() != config.tls_key.is_some() {
            return Err(usage_error(
                "tls-cert and tls-key must be given together: a certificate and its key",
            ));
        }
        Ok(config)
    }

    /// Returns the proxy's limits, given these flags and the process's `open_files` limit.
    pub fn limits(&self, open_files: u64) -> Limits {
        let limits = Limits::new(open_files);
        let hold = Duration::from_millis(self.hold_timeout_ms);
        Limits { hold, hold_navigation: limits.hold_navigation.min(hold), ..limits }
    }

    pub(crate) fn name(&self) -> String {
        self.name.clone().unwrap_or_else(|| format!("{NAME_PREFIX}-{:016x}", rand::random::<u64>()))
    }
}

fn name(text: &str) -> Result<String, FieldError> {
    check_name("name", text)?;
    if text.starts_with(NAME_PREFIX) {
        return Ok(text.to_owned());
    }
    Err(FieldError::new("name", format!("must begin with '{NAME_PREFIX}', got {text:?}")))
}

fn redirect(text: &str) -> Result<HeaderValue, FieldError> {
    let is_web = |uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some();
    let is_url = text.parse::<Uri>().is_ok_and(|uri| is_web(&uri));
    let value = if is_url { HeaderValue::from_bytes(text.as_bytes()).ok() } else { None };
    value.ok_or_else(|| {
        FieldError::new("root-redirect-url", format!("must be http://… or https://…, got {text:?}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(more: &[&str]) -> Result<Config, String> {
        let args = ["holdfast-proxy", "--controller=ws://h:1", "--cluster=c:1"];
        Config::read(args.iter().chain(more), |_| None).map_err(|error| error.to_string())
    }

    #[test]
    fn two_flags_are_enough() {
        let config = read(&[]).unwrap();
        assert_eq!(config.controllers.first().map(ControllerUrl::as_str), Some("http://h:1"));
        assert_eq!(config.listen, "0.0.0.0:8080".parse().unwrap());
        assert_eq!(config.limits(1024).hold, Duration::from_secs(50), "nginx gives up after 60 s");
        assert!(config.name().starts_with("px-") && config.name() != config.name());
    }

    #[test]
    fn the_path_of_a_redirect_need_not_be_ascii() {
        assert_eq!(redirect("https://a.test/dä").unwrap(), "https://a.test/dä");
    }

    #[test]
    fn an_error_names_the_flag_what_is_allowed_and_what_was_given() {
        for (arg, message) in [
            ("--name=dr-a", "name must begin with 'px', got \"dr-a\""),
            ("--trusted-proxies=::1,lb", "must list IP addresses or ranges such as 10.0.0.0/8, got \"lb\""),
            ("--save-timeout=1ms", "save-timeout must be 100..=300000 ms, got 1 ms"),
            ("--hold-timeout=2h", "hold-timeout must be 100..=3600000 ms, got 7200000 ms"),
            ("--tls-cert=c.pem", "tls-cert and tls-key must be given together"),
            ("--root-redirect-url=/x", "root-redirect-url must be http://… or https://…, got \"/x\""),
        ] {
            let error = read(&[arg]).unwrap_err();
            assert!(error.contains(message), "{arg}: {error}");
        }
    }
}
