//! Egress rules: the destinations that an isolated backend may connect to.

use crate::field_error::FieldError;
use crate::schemas::{matching, words};
use bincode::{Decode, Encode};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;
use utoipa::openapi::{ArrayBuilder, OneOfBuilder, RefOr, Schema};

/// Maximum number of IP addresses that a drone, proxy or controller reports for its machine.
pub const MACHINE_ADDRESSES_MAX: usize = 64;
const RULES_MAX: usize = 64;
const RULE_BYTES_MAX: usize = 300;
const EXAMPLES: &str = r#""10.0.0.5:5432", "10.1.0.0/16:8000-8100" or "[fd00::5]:5432""#;

/// A template's `egress`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Egress {
    /// No outgoing connections, not even to DNS or the proxies.
    None,
    /// Allows these destinations, in addition to DNS, the internet and the proxies.
    Also(Vec<EgressRule>),
}

/// TCP and UDP ports in a network, written as `ADDRESS[/PREFIX]:PORT[-PORT]`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct EgressRule {
    /// The network's first address.
    pub address: IpAddr,
    pub prefix_len: u8,
    pub ports: RangeInclusive<u16>,
}

/// The non-public IPv4 ranges, with their prefix lengths. Isolated backends cannot reach them, and no tenant
/// can make a controller contact them. The `/32` is Azure's host agent.
pub const NOT_PUBLIC_V4: [(Ipv4Addr, u8); 11] = [
    (Ipv4Addr::new(0, 0, 0, 0), 8),
    (Ipv4Addr::new(10, 0, 0, 0), 8),
    (Ipv4Addr::new(100, 64, 0, 0), 10),
    (Ipv4Addr::new(127, 0, 0, 0), 8),
    (Ipv4Addr::new(168, 63, 129, 16), 32),
    (Ipv4Addr::new(169, 254, 0, 0), 16),
    (Ipv4Addr::new(172, 16, 0, 0), 12),
    (Ipv4Addr::new(192, 0, 0, 0), 24),
    (Ipv4Addr::new(192, 168, 0, 0), 16),
    (Ipv4Addr::new(198, 18, 0, 0), 15),
    (Ipv4Addr::new(224, 0, 0, 0), 3),
];
pub const PUBLIC_V6: (Ipv6Addr, u8) = (Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 0), 3);
/// A NAT64 gateway forwards an address of this /96 to the IPv4 address in its last bits, even a private one.
pub const NAT64: Ipv6Addr = Ipv6Addr::new(0x64, 0xff9b, 0, 0, 0, 0, 0, 0);

pub fn is_public(address: IpAddr) -> bool {
    let address = address.to_canonical();
    match address {
        IpAddr::V4(_) => NOT_PUBLIC_V4.iter().all(|(first, len)| first_address(address, *len) != *first),
        IpAddr::V6(v6) if first_address(address, 96) == NAT64 => {
            let [.., a, b, c, d] = v6.octets();
            is_public([a, b, c, d].into())
        }
        IpAddr::V6(_) => first_address(address, PUBLIC_V6.1) == PUBLIC_V6.0,
    }
}

/// Parses an address, or a range in CIDR notation. Returns the address as written, and the prefix length.
pub fn parse_range(field: &'static str, text: &str) -> Result<(IpAddr, u8), FieldError> {
    let read = || {
        let mut parts = text.trim().splitn(2, '/');
        let address = parts.next()?.parse().ok()?;
        let bits = parts.next().map_or(Ok(bit_count(address)), str::parse).ok()?;
        (bits <= bit_count(address)).then_some((address, bits))
    };
    read().ok_or_else(|| {
        FieldError::new(field, format!("must list IP addresses or ranges such as 10.0.0.0/8, got {text:?}"))
    })
}

fn bit_count(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

fn first_address(address: IpAddr, prefix_len: u8) -> IpAddr {
    let len = u32::from(prefix_len);
    match address {
        IpAddr::V4(v4) => IpAddr::V4((v4.to_bits() & !u32::MAX.unbounded_shr(len)).into()),
        IpAddr::V6(v6) => IpAddr::V6((v6.to_bits() & !u128::MAX.unbounded_shr(len)).into()),
    }
}

fn parse_ports(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let ports: RangeInclusive<u16> = first.parse().ok()?..=last.parse().ok()?;
    (*ports.start() > 0 && !ports.is_empty()).then_some(ports)
}

impl FromStr for EgressRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // The URL of a database may hold a password, so this error does not quote the text.
        if text.len() > RULE_BYTES_MAX || text.contains("://") || text.contains('@') {
            return Err(format!("each item must be an address with ports, such as {EXAMPLES}"));
        }
        let malformed = |problem: &str| format!("{text:?} {problem}; write it as {EXAMPLES}");
        let split = text.rsplit_once(':').filter(|(_, ports)| !ports.ends_with(']'));
        let (network, ports) = split.ok_or_else(|| malformed("has no port"))?;
        let network = match network.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')) {
            Some(inner) => inner,
            None if network.contains(':') => {
                return Err(malformed("needs brackets around an IPv6 address and its prefix length"));
            }
            None => network,
        };
        let (address, prefix) = network.split_once('/').map_or((network, None), |(ip, len)| (ip, Some(len)));
        let address = IpAddr::from_str(address)
            .map_err(|_| malformed("has no IP address, and host names are not allowed"))?
            .to_canonical();
        let bits = bit_count(address);
        let prefix_len = prefix.map_or(Some(bits), |len| len.parse().ok()).filter(|len| *len <= bits);
        let prefix_len = prefix_len.ok_or_else(|| format!("{text:?} needs a prefix length of 0..={bits}"))?;
        let ports =
            parse_ports(ports).ok_or_else(|| malformed("needs a port or a rising range in 1..=65535"))?;
        if address.is_loopback() {
            return Err(format!(
                "{text:?} is the backend's own loopback; name another address of that machine"
            ));
        }
        let first = first_address(address, prefix_len);
        if first != address {
            return Err(format!("{text:?} is ambiguous; name either {address} or {first}/{prefix_len}"));
        }
        Ok(Self { address, prefix_len, ports })
    }
}

impl fmt::Display for EgressRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { address, prefix_len, ports } = self;
        let prefix =
            if *prefix_len == bit_count(*address) { String::new() } else { format!("/{prefix_len}") };
        match address {
            IpAddr::V4(_) => write!(f, "{address}{prefix}:{}", ports.start())?,
            IpAddr::V6(_) => write!(f, "[{address}{prefix}]:{}", ports.start())?,
        }
        if ports.start() == ports.end() { Ok(()) } else { write!(f, "-{}", ports.end()) }
    }
}

impl Serialize for Egress {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::None => serializer.serialize_str("none"),
            Self::Also(rules) => serializer.collect_seq(rules.iter().map(EgressRule::to_string)),
        }
    }
}

impl<'de> Deserialize<'de> for Egress {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Value::deserialize(deserializer)?;
        if value == "none" {
            return Ok(Self::None);
        }
        let items = Vec::<String>::deserialize(value).map_err(|_| {
            D::Error::custom(format!("must be \"none\", or a list of items such as {EXAMPLES}"))
        })?;
        if items.len() > RULES_MAX {
            return Err(D::Error::custom(format!(
                "has {} items, at most {RULES_MAX} are allowed",
                items.len()
            )));
        }
        let rules: Result<_, String> = items.iter().map(|item| item.parse()).collect();
        rules.map(Self::Also).map_err(D::Error::custom)
    }
}

impl utoipa::PartialSchema for Egress {
    fn schema() -> RefOr<Schema> {
        let rule = matching(r"^([0-9./]+|\[[0-9A-Fa-f:./]+\]):[0-9]+(-[0-9]+)?$", RULE_BYTES_MAX);
        let further = format!("Destinations besides DNS, the internet and the proxies, such as {EXAMPLES}.");
        OneOfBuilder::new()
            .item(words(&["none"]).description(Some("No outgoing connections.")))
            .item(ArrayBuilder::new().items(rule).max_items(Some(RULES_MAX)).description(Some(further)))
            .description(Some("What an isolated backend may connect to."))
            .into()
    }
}

impl utoipa::ToSchema for Egress {}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn no_notation_makes_a_private_address_public() {
        let public = |text: &str| is_public(text.parse().unwrap());
        for private in
            ["10.9.0.5", "100.64.7.5", "198.18.7.5", "169.254.169.254", "0.0.0.0", "255.255.255.255"]
        {
            assert!(
                ![private, &format!("::ffff:{private}"), &format!("64:ff9b::{private}")]
                    .into_iter()
                    .any(public)
            );
        }
        assert!(!["::", "::1", "fd00::1", "fe80::1", "fec0::1", "ff02::1"].into_iter().any(public));
        assert!(
            ["100.128.0.1", "203.0.113.1", "64:ff9b::203.0.113.1", "2001:db8::1"].into_iter().all(public)
        );
    }

    #[test]
    fn egress_reaches_the_drone_as_it_was_written() {
        let rules = json!(["10.0.0.5:5432", "0.0.0.0/0:1-65535", "[fd00::5]:53", "[fd00::/64]:80-81"]);
        for written in [json!("none"), json!([]), rules] {
            assert_eq!(json!(Egress::deserialize(&written).unwrap()), written);
        }
        let rule = EgressRule { address: [10, 1, 0, 0].into(), prefix_len: 16, ports: 80..=90 };
        assert_eq!("10.1.0.0/16:80-90".parse(), Ok(rule));
    }

    #[test]
    fn an_error_says_what_to_write_instead() {
        for (written, expected) in [
            (json!(false), "must be \"none\", or a list"),
            (json!("10.0.0.5:80"), "must be \"none\", or a list"),
            (json!(vec!["10.0.0.5:80"; 65]), "at most 64"),
            (json!(["10.0.0.0/8"]), "has no port"),
            (json!(["[fd00::5]"]), "has no port"),
            (json!(["fd00::5:80"]), "needs brackets"),
            (json!(["db.internal:5432"]), "host names are not allowed"),
            (json!(["postgres://app:hunter2@db:5432"]), "an address with ports"),
            (json!(["10.0.0.0/33:80"]), "0..=32"),
            (json!(["10.0.0.5:0"]), "1..=65535"),
            (json!(["10.0.0.5:90-80"]), "rising range"),
            (json!(["127.0.0.1:5432"]), "own loopback"),
            (json!(["10.0.0.5/8:80"]), "either 10.0.0.5 or 10.0.0.0/8"),
        ] {
            let error = Egress::deserialize(&written).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{written}: {error}");
        }
    }
}
