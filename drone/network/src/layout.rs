//! The names and addresses of one drone's network.
//!
//! The lower half of the subnet has the machine's address and the name servers, and the upper half has the
//! router namespace and the backends. The container engine gets only the upper half as its subnet, so
//! containers reach the lower half through the router. Each IPv4 address has an IPv6 twin that ends with it.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

/// The name prefix of each drone's link and table on the machine.
pub const NAME_PREFIX: &str = "hfnet-";
/// The maximum number of name servers that the C library uses.
pub const NAMESERVERS_MAX: usize = 3;

/// The ranges to choose a subnet from. The first is reserved for benchmarks, so it hides no real network.
const DEFAULT_RANGES: [Ipv4Net; 2] = [
    Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 15),
    Ipv4Net::new_assert(Ipv4Addr::new(10, 240, 0, 0), 12),
];
const DEFAULT_PREFIX_LENGTH: u8 = 17;
const PREFIX_LENGTHS: RangeInclusive<u8> = 16..=24;
/// When checking a subnet for conflicts, routes with a shorter prefix are ignored. They are parts of a
/// default route, such as a VPN's `128.0.0.0/1`.
const USED_PREFIX_LENGTH_MIN: u8 = 8;
const IPV6_PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd68, 0x6f6c, 0x6466, 0, 0, 0, 0, 0);

/// The settings of the containers' macvlan network, whose frames all go to the drone's router namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trunk {
    /// The name of the link on the machine.
    pub parent: String,
    pub subnet_v4: Ipv4Net,
    pub gateway_v4: Ipv4Addr,
    /// The subnet and the gateway, if the machine has IPv6.
    pub ipv6: Option<(Ipv6Net, Ipv6Addr)>,
}

pub fn machine_name(id: u32) -> String {
    format!("{NAME_PREFIX}{id:08x}")
}

pub fn trunk_name(id: u32) -> String {
    format!("hftrk-{id:08x}")
}

/// Derives a MAC address from `ip`, in the same way as Docker does for a container.
pub fn mac_of(ip: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = ip.octets();
    [0x02, 0x42, a, b, c, d]
}

pub fn ipv6_of(ip: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(IPV6_PREFIX.to_bits() | u128::from(ip.to_bits()))
}

fn ipv6_subnet_of(subnet: Ipv4Net) -> Ipv6Net {
    Ipv6Net::new_assert(ipv6_of(subnet.network()), 96 + subnet.prefix_len())
}

/// Returns `ip` if `other` is IPv4, and otherwise the IPv6 address that corresponds to `ip`.
pub fn in_family_of(other: IpAddr, ip: Ipv4Addr) -> IpAddr {
    if other.is_ipv4() { ip.into() } else { ipv6_of(ip).into() }
}

/// Checks the subnet that the operator wants, or chooses one that overlaps nothing in `used`.
pub fn choose_subnet(wanted: Option<Ipv4Net>, used: &[IpNet]) -> Result<Ipv4Net, String> {
    let conflict = |subnet: Ipv4Net| {
        let subnet = IpNet::V4(subnet);
        let mut used = used.iter().filter(|used| used.prefix_len() >= USED_PREFIX_LENGTH_MIN);
        used.find(|used| used.contains(&subnet) || subnet.contains(*used))
    };
    let Some(wanted) = wanted else {
        let [first, second] = DEFAULT_RANGES;
        let mut subnets =
            DEFAULT_RANGES.iter().flat_map(|range| range.subnets(DEFAULT_PREFIX_LENGTH)).flatten();
        return subnets.find(|subnet| conflict(*subnet).is_none()).ok_or_else(|| {
            format!("this machine uses {first} and {second}: name a free subnet with --backend-subnet")
        });
    };
    if !PREFIX_LENGTHS.contains(&wanted.prefix_len()) {
        return Err(format!(
            "--backend-subnet must have a prefix length of {PREFIX_LENGTHS:?}, got {wanted}"
        ));
    }
    match conflict(wanted) {
        Some(used) => Err(format!("--backend-subnet {wanted} overlaps {used}, which this machine uses")),
        None => Ok(wanted.trunc()),
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Layout {
    pub id: u32,
    pub subnet: Ipv4Net,
    pub has_ipv6: bool,
    pub mtu: u32,
}

impl Layout {
    fn address(&self, offset: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.subnet.network().to_bits() + offset)
    }

    fn half_size(&self) -> u32 {
        self.subnet.hostmask().to_bits() / 2 + 1
    }

    pub fn machine(&self) -> Ipv4Addr {
        self.address(1)
    }

    /// Returns the addresses that backends use for DNS, which the machine translates to its resolvers.
    pub fn nameservers(&self) -> [Ipv4Addr; NAMESERVERS_MAX] {
        [53, 54, 55].map(|offset| self.address(offset))
    }

    /// Returns the source addresses of firewall test packets: a running drone's, and `check_firewall`'s.
    pub fn probe_sources(&self) -> [Ipv4Addr; 2] {
        [100, 101].map(|offset| self.address(offset))
    }

    pub fn gateway(&self) -> Ipv4Addr {
        self.address(self.half_size() + 1)
    }

    pub fn backends(&self) -> RangeInclusive<Ipv4Addr> {
        self.address(self.half_size() + 2)..=self.address(2 * self.half_size() - 2)
    }

    /// Returns the IPv4 address of the backend that has this address in either family.
    pub fn backend_of(&self, ip: IpAddr) -> Option<Ipv4Addr> {
        let ipv4 = match ip {
            IpAddr::V4(ip) => ip,
            IpAddr::V6(ip) => Ipv4Addr::from_bits((ip.to_bits() ^ IPV6_PREFIX.to_bits()).try_into().ok()?),
        };
        self.backends().contains(&ipv4).then_some(ipv4)
    }

    /// Returns the subnet in each family that is in use.
    pub fn subnets(&self) -> Vec<IpNet> {
        let ipv6 = self.has_ipv6.then(|| ipv6_subnet_of(self.subnet).into());
        [self.subnet.into()].into_iter().chain(ipv6).collect()
    }

    pub fn trunk(&self) -> Trunk {
        let subnet = Ipv4Net::new_assert(self.address(self.half_size()), self.subnet.prefix_len() + 1);
        Trunk {
            parent: trunk_name(self.id),
            subnet_v4: subnet,
            gateway_v4: self.gateway(),
            ipv6: self.has_ipv6.then(|| (ipv6_subnet_of(subnet), ipv6_of(self.gateway()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(wanted: Option<&str>, used: &[&str]) -> String {
        let used: Vec<IpNet> = used.iter().map(|used| used.parse().unwrap()).collect();
        let chosen = choose_subnet(wanted.map(|wanted| wanted.parse().unwrap()), &used);
        chosen.map_or_else(|error| error, |subnet| subnet.to_string())
    }

    #[test]
    fn a_subnet_that_is_in_use_is_skipped() {
        assert_eq!(choose(None, &["128.0.0.0/1", "10.0.0.0/8"]), "198.18.0.0/17");
        assert_eq!(choose(None, &["198.18.3.4/32"]), "198.18.128.0/17");
        assert_eq!(choose(None, &["198.18.0.0/15"]), "10.240.0.0/17");
        assert!(choose(None, &["198.18.0.0/15", "10.0.0.0/8"]).contains("name a free subnet"));
    }

    #[test]
    fn the_operators_subnet_is_checked() {
        assert_eq!(choose(Some("10.1.2.3/20"), &[]), "10.1.0.0/20");
        assert!(choose(Some("10.1.0.0/20"), &["10.1.2.0/24"]).contains("overlaps 10.1.2.0/24"));
        assert!(choose(Some("10.1.0.0/32"), &[]).contains("prefix length"));
    }
}
