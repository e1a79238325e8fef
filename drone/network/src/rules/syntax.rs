//! Pieces of `nft`'s language that the machine's and the router's rulesets both use.

use std::net::IpAddr;

/// Returns the nftables keyword for the IP version of `ip`, which is also the suffix of our sets' names.
pub fn family(ip: IpAddr) -> &'static str {
    if ip.is_ipv4() { "ip" } else { "ip6" }
}

pub fn each<T>(items: impl IntoIterator<Item = T>, line: impl Fn(T) -> String) -> String {
    items.into_iter().map(|item| line(item) + "\n").collect()
}

/// Renders commands that add `elements` to `SET_ip` or `SET_ip6`, by the family of each element's address.
pub fn add_elements(table: &str, set: &str, elements: impl Iterator<Item = (IpAddr, String)>) -> String {
    let (ipv4, ipv6): (Vec<_>, Vec<_>) = elements.partition(|(ip, _)| ip.is_ipv4());
    let families = [("ip", ipv4), ("ip6", ipv6)].into_iter().filter(|(_, elements)| !elements.is_empty());
    each(families, |(family, elements)| {
        let elements: Vec<String> = elements.into_iter().map(|(_, element)| element).collect();
        format!("add element inet {table} {set}_{family} {{ {} }}", elements.join(", "))
    })
}
