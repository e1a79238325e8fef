//! Parses and validates a controller's listen addresses and advertised addresses.

use holdfast_api::FieldError;
use holdfast_api::address::advertised_url;
use holdfast_raft_store::address::{host, is_local_host, url_host};
use holdfast_settings::listen_addr;
use reqwest::Url;
use std::net::{IpAddr, SocketAddr};

/// An address to listen on, with the host that the operator wrote.
#[derive(Debug, Clone)]
pub struct ListenFlag {
    flag: &'static str,
    host: String,
    pub addr: SocketAddr,
}

impl ListenFlag {
    pub fn parser(flag: &'static str) -> impl Fn(&str) -> Result<Self, FieldError> + Clone {
        move |text| Ok(Self { flag, host: host(text), addr: listen_addr(flag)(text)? })
    }

    /// Refuses a host name that resolves to loopback, as a machine's own name does on Debian.
    pub fn check_name(&self) -> Result<(), FieldError> {
        let ip = self.addr.ip();
        if !ip.to_canonical().is_loopback() || is_local_host(&self.host) {
            return Ok(());
        }
        let problem = format!(
            "has the name {}, which resolves to the loopback address {ip}, so other machines could not connect: \
             write an IP address instead",
            self.host
        );
        Err(FieldError::new(self.flag, problem))
    }
}

/// Parses `--advertise-url`. The result is ASCII, because responses name the leader's URL in a header.
pub fn advertise_url(text: &str) -> Result<String, FieldError> {
    const FLAG: &str = "advertise-url";
    let url = advertised_url(FLAG, text)?;
    // Leave an ASCII URL unchanged: `Url` would drop a default port, and clients compare URLs as text.
    if url.is_ascii() {
        return Ok(url);
    }
    let ascii =
        Url::parse(&url).map_err(|error| FieldError::new(FLAG, format!("{url} is invalid: {error}")))?;
    advertised_url(FLAG, ascii.as_str())
}

/// Refuses `0.0.0.0` and `[::]` in the flags that tell others where to connect.
pub fn check_specified(url: Option<&str>, peer_addr: Option<&str>) -> Result<(), FieldError> {
    for (flag, host) in [("advertise-url", url.map(url_host)), ("advertise-peer", peer_addr.map(host))] {
        let ip = host.and_then(|host| host.parse::<IpAddr>().ok());
        if let Some(ip) = ip.filter(|ip| ip.to_canonical().is_unspecified()) {
            let problem = format!("must have an address at which others reach this controller, got {ip}");
            return Err(FieldError::new(flag, problem));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_localhost_may_resolve_to_loopback() {
        let check = |host: &str, addr: &str| {
            ListenFlag { flag: "listen", host: host.into(), addr: addr.parse().unwrap() }.check_name()
        };
        let refusal = check("debian", "127.0.1.1:1").unwrap_err().to_string();
        assert!(refusal.starts_with("listen has the name debian, which resolves to"), "{refusal}");
        assert_eq!(check("debian", "10.0.0.1:1"), Ok(()));
        for text in ["localhost:1", "127.0.1.1:1", "[::1]:0"] {
            assert_eq!(ListenFlag::parser("listen")(text).unwrap().check_name(), Ok(()));
        }
    }
}
