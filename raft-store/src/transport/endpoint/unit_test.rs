//! What an endpoint concludes from starts and certificates.

use super::*;
use crate::cluster_view::membership::AppliedMembers;
use crate::identity::naming::Disk;
use holdfast_tls::PeerFiles;

fn endpoint() -> Endpoint {
    let disk = Disk { identity: DiskIdentity::default(), starts: Starts::default() };
    let me = Me { id: 1, cluster_id: "c".into(), disk };
    Endpoint::new(me, "http://a".into(), MembershipView::new(watch::Sender::default()))
}

#[test]
fn an_older_process_of_a_member_is_not_taken_for_it() {
    let endpoint = endpoint();
    let disk = DiskIdentity::random();
    let mut starts = Starts::default();
    starts.begin();
    let mut copy = starts.clone();
    assert!(endpoint.saw(disk, &starts) && endpoint.saw(disk, &copy));
    starts.begin();
    assert!(endpoint.saw(disk, &starts));
    assert!(!endpoint.saw(disk, &copy));
    copy.begin();
    copy.begin();
    assert!(!endpoint.saw(disk, &copy), "however often it is started");
    assert_eq!(endpoint.sender(2, disk).seen, Some(starts.last()));
}

fn applied(ids: &[u64]) -> AppliedMembers {
    let mut applied = AppliedMembers::default();
    applied.used.set_members(ids.iter().copied());
    applied.members = ids.iter().map(|id| (*id, DiskIdentity::default())).collect();
    applied
}

/// A removed member has a certificate of the CA too, and can greet a new one before its leader does.
#[test]
fn certificates_from_before_members_were_known_are_checked_later() {
    use futures::FutureExt;
    let until = std::time::SystemTime::now() + std::time::Duration::from_secs(3_600);
    let (authority, ca) = holdfast_tls::authority::Authority::create(until).unwrap();
    let issue = |name: &str| authority.issue(&[name], until).unwrap();
    let right = issue("10.0.0.2");
    let wrong = issue("10.0.0.9");
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        std::fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name)
    };
    let certificate = file("cert", &right.certificate);
    let key = file("key", &right.key);
    let tls = PeerTls::load(PeerFiles { certificate, key, ca: file("ca", &ca.certificate) }).unwrap();
    let published = watch::Sender::new(applied(&[3, 4]));
    let endpoint =
        Endpoint { membership: MembershipView::new(published.clone()), ..endpoint() }.with_tls(Some(tls));

    let member = |id: u64| Member { peer_addr: format!("10.0.0.{id}:1"), ..Member::default() };
    let hello = Hello { from: 2, ..endpoint.hello(1, &member(1), Mode::Rpc) };
    let mut greeting = Greeting::new(());
    certificates::tell(&mut greeting, &MemberAddrs::default());
    let connected = |issued: &holdfast_tls::authority::Issued| {
        let certificate = CertificateDer::from(issued.der.clone());
        endpoint.until_cert_rejected(&hello, &greeting, Some(&certificate)).now_or_never()
    };
    let in_force = |ids: [u64; 2]| {
        let nodes = ids.map(|id| (id, member(id))).into_iter().collect::<BTreeMap<_, _>>();
        StoredMembership::new(None, openraft::Membership::new(vec![ids.into()], nodes).unwrap())
    };
    // It has applied an older membership, to which neither it nor its leader belongs.
    endpoint.keep_current(&in_force([3, 4]), false);
    assert_eq!((connected(&wrong), endpoint.told_addrs.lock().len()), (None, 0));

    published.send_replace(applied(&[1, 2]));
    endpoint.keep_current(&in_force([1, 2]), false);
    assert!(connected(&wrong).unwrap().to_string().contains("issued for [10.0.0.9]"));
    assert_eq!(endpoint.told_addrs.lock().len(), 0);
    assert_eq!((connected(&right), endpoint.told_addrs.lock().len()), (None, 1));
}

#[test]
fn a_certificate_must_be_that_of_the_member_that_shows_it() {
    use holdfast_tls::authority::Authority;
    let until = std::time::SystemTime::now() + std::time::Duration::from_secs(3_600);
    let (authority, _) = Authority::create(until).unwrap();
    let issued = |names: &[&str]| CertificateDer::from(authority.issue(names, until).unwrap().der);
    let by_id = issued(&["member-2.c"]);
    let by_host = issued(&["10.0.0.2"]);
    let new = endpoint();
    assert_eq!(new.check_certificate(9, Some(&by_host)), Ok(()), "a new member knows no one");
    let applied = watch::Sender::new(applied(&[1]));
    let endpoint = Endpoint { membership: MembershipView::new(applied), ..new };
    let refused = |id, certificate: &CertificateDer<'_>| {
        endpoint.check_certificate(id, Some(certificate)).err().map(|refusal| refusal.to_string())
    };
    assert_eq!(refused(2, &by_id), None);
    assert!(refused(3, &by_id).unwrap().contains("issued for [member-2.c], and not for member-3.c"));

    // A removed member has such a certificate too, and could make up an id.
    assert!(refused(2, &by_host).unwrap().contains("issued for [10.0.0.2], and not for member-2.c"));
    let told = |by, index, addr: &str| {
        let addrs = BTreeMap::from([(2, addr.to_owned())]);
        endpoint.told_addrs.lock().insert(by, MemberAddrs { index, addrs });
    };
    told(1, 0, "10.0.0.2:1");
    assert!(refused(2, &by_host).is_some(), "this member knows as much itself");
    told(1, 5, "10.0.0.2:1");
    assert_eq!(refused(2, &by_host), None);
    told(1, 5, "10.0.0.3:1");
    assert!(refused(2, &by_host).is_some());
}
