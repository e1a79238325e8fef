//! Allocates backends' addresses in rotation, so that a freed one is reused as late as possible.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

#[derive(Debug)]
pub struct AddressPool {
    range: RangeInclusive<Ipv4Addr>,
    used: BTreeSet<Ipv4Addr>,
    latest: Ipv4Addr,
}

impl AddressPool {
    pub fn new(range: RangeInclusive<Ipv4Addr>, used: BTreeSet<Ipv4Addr>) -> Self {
        Self { latest: *used.last().unwrap_or(range.end()), range, used }
    }

    pub fn take(&mut self) -> Option<Ipv4Addr> {
        let after_latest = (self.latest..=*self.range.end()).skip(1);
        self.latest = after_latest.chain(self.range.clone()).find(|ip| !self.used.contains(ip))?;
        self.used.insert(self.latest);
        Some(self.latest)
    }

    pub fn free(&mut self, ip: Ipv4Addr) {
        self.used.remove(&ip);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_freed_address_is_reused_last_and_none_is_given_twice() {
        let ip = |last| Ipv4Addr::new(10, 0, 0, last);
        let mut pool = AddressPool::new(ip(1)..=ip(4), [ip(2)].into());
        assert_eq!(pool.take(), Some(ip(3)));
        pool.free(ip(3));
        assert_eq!(std::iter::from_fn(|| pool.take()).collect::<Vec<_>>(), [ip(4), ip(1), ip(3)]);
    }
}
