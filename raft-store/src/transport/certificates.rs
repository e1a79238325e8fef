//! Matches TLS certificates to members.
//!
//! A member's certificate is issued for `member-ID.CLUSTER`, or for the host of its peer address. The
//! dialling side knows both. The accepting side may not have applied the entry that added or moved the
//! member, and so may not know the address. It must not accept just any certificate of the CA, since removed
//! members have those too. Members therefore gossip addresses in their greetings ([`MemberAddrs`]): a member
//! without a leader greets all that it knows, and soon accepts the new one.

use super::wire::{Greeting, Refusal};
use crate::identity::address::{MemberAddrs, host};
use holdfast_tables::codec::encode;
use holdfast_tls::CertificateDer;

/// The number of the greeting extension that carries the members' addresses.
const MEMBER_ADDRS: u16 = 1;

pub fn tell<T>(greeting: &mut Greeting<T>, addrs: &MemberAddrs) {
    greeting.extensions.push((MEMBER_ADDRS, encode(addrs)));
}

/// Returns the member addresses in a peer's handshake message, or `None` if they are missing or unreadable.
pub fn told<T>(greeting: &Greeting<T>) -> Option<MemberAddrs> {
    greeting.extension(MEMBER_ADDRS)
}

/// Returns the names of member `id`, one of which its certificate must have.
pub fn names<'a>(cluster_id: &str, id: u64, addrs: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let mut names = vec![format!("member-{id}.{cluster_id}")];
    names.extend(addrs.into_iter().map(host));
    names.dedup();
    names
}

/// Checks that the certificate of the connecting process `who` has one of `names`.
pub fn check(certificate: &CertificateDer<'_>, who: &str, names: &[String]) -> Result<(), Refusal> {
    holdfast_tls::check_names(certificate, names).map_err(|issued_for| {
        Refusal::Other(format!(
            "the certificate of {who} is issued for [{}], and not for {}",
            issued_for.join(", "),
            names.join(" or ")
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::super::wire::OpeningReply;
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn a_member_is_named_by_its_id_and_its_hosts() {
        for (addr, name) in [
            ("10.0.0.1:7201", "10.0.0.1"),
            ("[::1]:7201", "::1"),
            ("[fe80::1%2]:1", "fe80::1"),
            ("c-1:1", "c-1"),
        ] {
            assert_eq!(names("c", 2, [addr, addr]), ["member-2.c", name]);
        }
    }

    #[test]
    fn addresses_pass_by_greetings() {
        let addrs = MemberAddrs { index: 7, addrs: BTreeMap::from([(1, "a:1".to_owned())]) };
        let mut greeting = Greeting::new(OpeningReply::Refused(Refusal::Removed));
        assert_eq!(told(&greeting), None);
        tell(&mut greeting, &addrs);
        assert_eq!(told(&greeting), Some(addrs));
        greeting.extensions[0].1.truncate(3);
        assert_eq!(told(&greeting), None);
    }
}
