//! Replicas that connect by TLS. Each listens on a loopback address of its own, so that its certificate is its own too.

use crate::backups::{options, save};
use crate::common;
use crate::common::replicas::{Cluster, DEADLINE, propose, register};
use holdfast_raft_store::MemberChange;
use holdfast_raft_store::restore::restore;
use holdfast_state::log::{Command, Proposal};
use holdfast_tls::authority::{Authority, Issued};
use holdfast_tls::{PeerFiles, PeerTls};
use holdfast_types::time::WallTime;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};
use tokio::net::{TcpListener, TcpStream};

const HOUR: Duration = Duration::from_secs(3_600);

fn host(id: u64) -> String {
    format!("127.0.7.{id}")
}

fn files(dir: &Path, name: &str, ca: &Issued, issued: &Issued) -> PeerFiles {
    let write = |kind: &str, text: &str| {
        let path = dir.join(format!("{name}-{kind}.pem"));
        std::fs::write(&path, text).unwrap();
        path
    };
    PeerFiles {
        certificate: write("cert", &issued.certificate),
        key: write("key", &issued.key),
        ca: write("ca", &ca.certificate),
    }
}

/// A cluster with certificates, which is not formed yet, and what issues more of them.
struct Secure {
    cluster: Cluster,
    authority: Authority,
    ca: Issued,
}

impl Secure {
    fn plan(members: u64) -> Self {
        let (authority, ca) = Authority::create(SystemTime::now() + HOUR).unwrap();
        let mut this = Self { cluster: Cluster::plan_members(members, 10_000), authority, ca };
        for id in 1..=members {
            let addr =
                SocketAddr::new(host(id).parse::<Ipv4Addr>().unwrap().into(), this.cluster.addrs[&id].port());
            this.cluster.addrs.insert(id, addr);
            this.cluster.dialled.insert(id, addr);
            let right = this.tls(&format!("right-{id}"), &this.issue(&host(id)));
            this.cluster.certificates.insert(id, right);
        }
        this
    }

    fn issue(&self, name: &str) -> Issued {
        self.authority.issue(&[name], SystemTime::now() + HOUR).unwrap()
    }

    fn tls(&self, name: &str, issued: &Issued) -> PeerTls {
        PeerTls::load(files(self.cluster.dir.path(), name, &self.ca, issued)).unwrap()
    }

    /// Removes a member. That is refused until the leader has heard from all others.
    async fn remove(&self, id: u64) {
        let end = Instant::now() + DEADLINE;
        while let Err(error) =
            self.cluster.store(1).change_members(MemberChange::Remove { id }, DEADLINE).await
        {
            assert!(Instant::now() < end, "{error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until member `by` says this of member `of`; "" stands for nothing.
    async fn says(&self, by: u64, of: u64, said: &str) {
        let problem = || {
            let status = self.cluster.store(by).status();
            // A member that has just started lists no one.
            let member = status.members.into_iter().find(|member| member.id == of);
            member.map_or_else(|| "not listed".to_owned(), |member| member.problem.unwrap_or_default())
        };
        common::eventually(problem, |problem| {
            problem.contains(said) && said.is_empty() == problem.is_empty()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_its_own_certificate_is_refused_and_both_say_why() {
    let mut secure = Secure::plan(4);
    secure.cluster.form().await;
    // Member 4 leaves a certificate that was valid in this cluster.
    secure.cluster.stop(4).await;
    secure.remove(4).await;
    let removed = secure.cluster.certificates[&4].clone();
    // A member that has received nothing yet knows no other one.
    let index = secure.cluster.store(secure.cluster.leader().await).status().last_log;
    for store in secure.cluster.stores.values() {
        store.wait_applied(index, DEADLINE).await.unwrap();
    }
    let past = SystemTime::now() - HOUR;
    let (foreign, foreign_ca) = Authority::create(SystemTime::now() + HOUR).unwrap();
    let right = secure.cluster.certificates[&3].clone();
    let swapped = secure.tls("swapped", &secure.issue(&host(2)));
    let expired = secure.tls("expired", &secure.authority.issue(&[&host(3)], past).unwrap());
    let foreign = foreign.issue(&[&host(3)], SystemTime::now() + HOUR).unwrap();
    let foreign = files(secure.cluster.dir.path(), "foreign", &foreign_ca, &foreign);
    let foreign =
        PeerTls::load(PeerFiles { ca: secure.cluster.dir.path().join("right-1-ca.pem"), ..foreign }).unwrap();
    for (certificate, others_say, it_says) in [
        (
            Some(swapped),
            "is issued for [127.0.7.2], and not for 127.0.7.3",
            "is issued for [127.0.7.2], and not for",
        ),
        (
            Some(removed),
            "is issued for [127.0.7.4], and not for 127.0.7.3",
            "is issued for [127.0.7.4], and not for",
        ),
        (Some(expired), "its certificate has expired", "rejected our certificate: it has expired"),
        (Some(foreign), "not issued by a trusted CA", "rejected our certificate: it does not trust the CA"),
        (None, "does not speak TLS", "accepts only TLS connections"),
    ] {
        secure.cluster.stop(3).await;
        match certificate {
            Some(certificate) => drop(secure.cluster.certificates.insert(3, certificate)),
            None => drop(secure.cluster.certificates.remove(&3)),
        }
        secure.cluster.open(3).await;
        secure.says(secure.cluster.leader().await, 3, others_say).await;
        secure.says(3, 1, it_says).await;
        secure.says(3, 2, it_says).await;
    }
    secure.cluster.stop(3).await;
    secure.cluster.certificates.insert(3, right);
    secure.cluster.open(3).await;
    secure.says(secure.cluster.leader().await, 3, "").await;
    let index = secure.cluster.store(1).status().last_log;
    secure.cluster.store(3).wait_applied(index, DEADLINE).await.unwrap();
    secure.cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_would_keep_a_restarted_member_out_is_reported_until_it_is_repaired() {
    let mut secure = Secure::plan(3);
    // A firewall in front of member 3, which can turn new connections away and keeps the open ones.
    let firewall = TcpListener::bind((host(3), 0)).await.unwrap();
    secure.cluster.dialled.insert(3, firewall.local_addr().unwrap());
    let behind = secure.cluster.addrs[&3];
    let is_open = Arc::new(AtomicBool::new(true));
    let admits = is_open.clone();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = firewall.accept().await {
            if admits.load(Ordering::Relaxed)
                && let Ok(mut far) = TcpStream::connect(behind).await
            {
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
            }
        }
    });
    secure.cluster.form().await;
    let install = |ca: &Issued, issued: &Issued| {
        files(secure.cluster.dir.path(), "right-3", ca, issued);
        secure.cluster.certificates[&3].certificates().reload(holdfast_tls::Reread::Always);
    };

    // These files fit each other, so only the peers can tell that they are wrong.
    let (foreign, foreign_ca) = Authority::create(SystemTime::now() + HOUR).unwrap();
    install(&foreign_ca, &foreign.issue(&[&host(3)], SystemTime::now() + HOUR).unwrap());
    for by in [1, 2] {
        secure.says(by, 3, "not issued by a trusted CA").await;
    }
    install(&secure.ca, &secure.issue(&host(3)));
    for (by, of) in [(1, 3), (2, 3), (3, 1), (3, 2)] {
        secure.says(by, of, "").await;
    }

    is_open.store(false, Ordering::Relaxed);
    secure.says(1, 3, "member 1 cannot open a new connection to it").await;
    install(&secure.ca, &secure.issue(&host(2)));
    secure.says(3, 3, "is issued for [127.0.7.2], and not for 127.0.7.3").await;
    is_open.store(true, Ordering::Relaxed);
    secure.says(1, 3, "").await;
    install(&secure.ca, &secure.issue(&host(3)));
    secure.says(3, 3, "").await;
    secure.cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_replaced_under_load_and_new_members_join() {
    let mut secure = Secure::plan(4);
    let last = (secure.cluster.addrs.remove(&4).unwrap(), secure.cluster.dialled.remove(&4).unwrap());
    secure.cluster.form().await;
    let store = secure.cluster.store(1).clone();
    let (stop, mut stopped) = tokio::sync::oneshot::channel::<()>();
    let load = tokio::spawn(async move {
        let mut done = 0;
        while stopped.try_recv().is_err() {
            let proposal = Proposal { command: register(&format!("s{done}")), idempotency: None };
            store.propose(proposal, DEADLINE).await.unwrap();
            done += 1;
        }
        done
    });
    // A new authority: first trusted beside the old one, then used.
    let (new, new_ca) = Authority::create(SystemTime::now() + HOUR).unwrap();
    let both = format!("{}{}", secure.ca.certificate, new_ca.certificate);
    let write = |id: u64, kind: &str, text: &str| {
        std::fs::write(secure.cluster.dir.path().join(format!("right-{id}-{kind}.pem")), text).unwrap();
    };
    let reload = || {
        secure
            .cluster
            .certificates
            .values()
            .for_each(|it| it.certificates().reload(holdfast_tls::Reread::IfChanged));
    };
    (1..=4).for_each(|id| write(id, "ca", &both));
    reload();
    for id in 1..=4 {
        let issued = new.issue(&[&host(id)], SystemTime::now() + HOUR).unwrap();
        write(id, "cert", &issued.certificate);
        write(id, "key", &issued.key);
    }
    reload();
    (1..=4).for_each(|id| write(id, "ca", &new_ca.certificate));
    reload();

    // It connects and is connected to by the new certificates alone.
    secure.cluster.addrs.insert(4, last.0);
    secure.cluster.dialled.insert(4, last.1);
    secure.cluster.add([4]).await;
    secure.cluster.stop(2).await;
    secure.cluster.open(2).await;
    stop.send(()).unwrap();
    assert!(load.await.unwrap() > 0);
    secure.cluster.agree().await;
    secure.cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_was_left_without_a_quorum_records_the_outage() {
    let mut secure = Secure::plan(3);
    let cluster = &mut secure.cluster;
    cluster.form().await;
    let leader = cluster.leader().await;
    propose(cluster.store(leader), Command::WallClock { wall_ms: WallTime::now().wall_ms() }).await;
    let followers = Vec::from_iter((1..=3).filter(|id| *id != leader));
    for id in &followers {
        cluster.stop(*id).await;
    }
    tokio::time::sleep(Duration::from_secs(18)).await;
    cluster.open(followers[0]).await;
    let outages = || cluster.store(leader).local().view.successors().unwrap().outages;
    common::eventually(outages, |outages| outages.len() == 1).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_members_that_return_after_a_restore_stop_and_both_clusters_name_each_other() {
    let mut secure = Secure::plan(3);
    let old = &mut secure.cluster;
    old.form().await;
    // With a clock that is a minute behind, the outage below counts as that long.
    propose(old.store(1), Command::WallClock { wall_ms: WallTime::now().wall_ms() - 60_000 }).await;
    propose(old.store(1), Command::Tick).await;
    old.store(1).linearizable(DEADLINE).await.unwrap();
    let file = old.dir.path().join("backup");
    let old_id = save(old.store(1), &file).await.cluster_id;
    old.stop_all().await;

    let mut new = Cluster::plan_members(1, 10_000);
    new.addrs.insert(1, old.addrs[&1]);
    new.dialled.insert(1, old.dialled[&1]);
    new.certificates.insert(1, old.certificates[&1].clone());
    let new_id = restore(&options(&file, &new)).await.unwrap().cluster_id;
    new.open(1).await;
    let ran_ms = || {
        let point = new.store(1).local();
        Some(point.view.restored().unwrap()?.origin(&new_id, point.now_ms)?.ran_ms)
    };
    common::eventually(ran_ms, |ms| ms.is_some_and(|ms| ms > 1_000)).await;
    assert!(new.store(1).other_clusters().is_empty());

    for id in [2, 3] {
        old.open(id).await;
    }
    // In a controller, the entry with the leader's wall clock begins the term.
    propose(old.store(2), Command::Tick).await;
    let superseded_by = || old.store(2).local().view.successors().unwrap().superseded_by;
    common::eventually(superseded_by, |by| by.as_ref() == Some(&new_id)).await;
    for (store, other_id) in [(old.store(2), &new_id), (new.store(1), &old_id)] {
        let names = || store.other_clusters().iter().any(|other| other.cluster_id == *other_id);
        common::eventually(names, |names| *names).await;
    }
    assert_eq!(new.store(1).local().view.successors().unwrap().superseded_by, None);
    old.stop_all().await;
    new.stop_all().await;
}
