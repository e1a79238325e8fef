//! This member's end of peer connections: the handshake, and which peers it accepts.

use super::certificates;
use super::confirmations::Confirmations;
use super::contacts::{Contacts, Dial, Problem};
use super::directory::Directory;
use super::hello::{KnownSender, judge, level_error};
use super::other_clusters::OtherClusters;
use super::sightings::Sightings;
use super::wire::{Greeting, Hello, Mode, OpeningReply, Refusal, Versions};
use crate::cluster_view::membership::MembershipView;
use crate::identity::address::MemberAddrs;
use crate::identity::naming::{Disk, DiskIdentity, Me, Naming, Start, Starts, insert_bounded};
use crate::raft::types::{Member, StoredMembership};
use holdfast_tables::codec::FORMAT_LEVEL_MIN;
use holdfast_tls::{CertificateDer, PeerTls};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::sync::watch;

/// Introduces this member to its peers, and verifies their identities.
pub struct Endpoint {
    pub me: Me,
    pub url: String,
    pub membership: MembershipView,
    pub tls: Option<PeerTls>,
    /// The members' addresses as each peer reported them, to check certificates of members unknown here.
    told_addrs: Mutex<BTreeMap<u64, MemberAddrs>>,
    /// True once this member has applied its own addition, and so can check peers' certificates by name.
    knows_members: watch::Sender<bool>,
    pub directory: Directory,
    pub sightings: Sightings,
    pub other_clusters: OtherClusters,
    pub contacts: Contacts,
    pub confirmations: Confirmations,
    /// The newest process start seen of each peer's disk, to detect a copied or rolled-back disk.
    seen: watch::Sender<BTreeMap<DiskIdentity, Start>>,
    /// The last refusal for each sender id, so that repeats are not logged.
    refused: Mutex<BTreeMap<u64, Refusal>>,
}

impl Endpoint {
    pub fn new(me: Me, url: String, membership: MembershipView) -> Self {
        let directory = Directory::default();
        directory.learn(me.id, &url, &Versions::own());
        Self {
            me,
            url,
            membership,
            confirmations: Confirmations::default(),
            tls: None,
            told_addrs: Mutex::default(),
            knows_members: watch::Sender::new(false),
            directory,
            sightings: Sightings::default(),
            other_clusters: OtherClusters::default(),
            seen: watch::Sender::default(),
            refused: Mutex::default(),
            contacts: Contacts::default(),
        }
    }

    pub fn with_tls(self, tls: Option<PeerTls>) -> Self {
        Self { tls, ..self }
    }

    pub fn sender(&self, id: u64, identity: DiskIdentity) -> KnownSender {
        KnownSender {
            // Use the committed membership. An uncommitted one may record another disk for this id, which
            // would make this member refuse the very leader that has to truncate that entry.
            recorded: self.membership.committed_identity(id),
            removed: self.membership.is_gone(id),
            seen: self.seen.borrow().get(&identity).copied(),
        }
    }

    pub fn hello(&self, to: u64, node: &Member, mode: Mode) -> Hello {
        Hello {
            cluster_id: self.me.cluster_id.clone(),
            from: self.me.id,
            from_identity: self.me.disk.identity,
            starts: self.me.disk.starts.clone(),
            to,
            to_identity: node.identity,
            url: self.url.clone(),
            mode,
        }
    }

    /// Builds a greeting with the IPs that peers have connected from and, with TLS, the members' addresses.
    pub fn greeting<T>(&self, content: T) -> Greeting<T> {
        let mut greeting = Greeting::new(content);
        self.sightings.report(&mut greeting);
        if self.tls.is_some() {
            certificates::tell(&mut greeting, &self.membership.committed_addrs());
        }
        greeting
    }

    /// Records the addresses in a greeting from member `by`, whose certificate must have been checked.
    pub fn greeted<T>(&self, by: u64, greeting: &Greeting<T>) {
        self.sightings.learn(by, greeting);
        if self.tls.is_some()
            && let Some(told) = certificates::told(greeting)
        {
            self.told_addrs.lock().insert(by, told);
        }
    }

    /// Checks the certificate of connecting member `id`. Without TLS there is none to check.
    fn check_certificate(&self, id: u64, certificate: Option<&CertificateDer<'_>>) -> Result<(), Refusal> {
        let Some(certificate) = certificate else { return Ok(()) };
        if !self.membership.has_joined(self.me.id) {
            // This member is new and does not know its peers' names yet. `until_cert_rejected` checks later.
            return Ok(());
        }
        let here = self.membership.member(id).map(|member| member.peer_addr);
        let mut told = self.told_addrs.lock();
        told.retain(|by, _| !self.membership.is_gone(*by));
        let newer = told.values().filter(|told| told.index > self.membership.index());
        let addrs = here.iter().chain(newer.filter_map(|told| told.addrs.get(&id))).map(String::as_str);
        let names = certificates::names(&self.me.cluster_id, id, addrs);
        certificates::check(certificate, &format!("member {id}, which connects,"), &names)
    }

    /// Does the deferred certificate check once this member knows the membership, and resolves only if it
    /// fails. The addresses in `greeting` are trusted only after the check passes.
    pub async fn until_cert_rejected<T>(
        &self,
        hello: &Hello,
        greeting: &Greeting<T>,
        certificate: Option<&CertificateDer<'_>>,
    ) -> Refusal {
        if self.knows_members.subscribe().wait_for(|knows| *knows).await.is_ok() {
            if let Err(refusal) = self.check_certificate(hello.from, certificate) {
                self.refused(hello.from, hello.from_identity, &refusal);
                return refusal;
            }
            self.greeted(hello.from, greeting);
        }
        std::future::pending().await
    }

    /// Accepts or refuses the hello of a connecting member. After a refusal the connection is closed.
    pub fn welcome(
        &self,
        versions: &Versions,
        hello: &Hello,
        certificate: Option<&CertificateDer<'_>>,
    ) -> Result<OpeningReply, Refusal> {
        let sender = self.sender(hello.from, hello.from_identity);
        let judged = judge(&self.me, versions, hello, &sender, self.membership.format_level());
        let judged = judged.and_then(|()| self.check_certificate(hello.from, certificate)).and_then(|()| {
            let newest = self.saw(hello.from_identity, &hello.starts);
            newest.then_some(()).ok_or(Refusal::SetBack(hello.starts.last().number))
        });
        if let Err(refusal) = judged {
            self.refused(hello.from, hello.from_identity, &refusal);
            return Err(refusal);
        }
        self.directory.learn(hello.from, &hello.url, versions);
        let Disk { identity, starts } = self.me.disk.clone();
        Ok(OpeningReply::Welcome { identity, starts, url: self.url.clone() })
    }

    /// Checks that a handshake's reply comes from the intended member, and that its version is compatible.
    pub fn welcomed(
        &self,
        (target, node): (u64, &Member),
        dial: Dial,
        versions: &Versions,
        (identity, starts, url): (DiskIdentity, &Starts, &str),
    ) -> Result<(), String> {
        let addr = &node.peer_addr;
        if identity.differs(node.identity) {
            return Err(format!("{addr} sent an unexpected response to a hello"));
        }
        if !self.saw(identity, starts) {
            self.contacts.dialled(target, dial, Some(Problem::SetBack));
            return Err(format!("{addr}: {}", Problem::SetBack));
        }
        let level = self.membership.format_level().max(FORMAT_LEVEL_MIN);
        if versions.format_level_max < level || Versions::own().common_protocol(versions).is_none() {
            let why = level_error(addr, versions, level);
            self.contacts.dialled(target, dial, Some(Problem::Refuses(why.clone())));
            return Err(why);
        }
        self.contacts.dialled(target, dial, None);
        self.directory.learn(target, url, versions);
        Ok(())
    }

    /// Returns the cluster id and member id for the new process at `target`'s address, if the *committed*
    /// membership records its disk. An uncommitted entry could be truncated, and its id given to another.
    pub fn name_for(
        &self,
        (target, node): (u64, &Member),
        dial: Dial,
        identity: DiskIdentity,
    ) -> Result<Naming, String> {
        let addr = &node.peer_addr;
        if identity.differs(node.identity) {
            self.contacts.dialled(target, dial, Some(Problem::LostDisk));
            return Err(format!(
                "{addr}: member {target} was on disk {}; {}",
                node.identity,
                Problem::LostDisk
            ));
        }
        if !self.membership.leads() {
            // Only the leader assigns a member id: a stale follower might assign one that has been removed.
            return Err(format!("{addr} has no name yet: its leader will name it"));
        }
        if self.membership.committed_identity(target).is_none_or(|recorded| recorded.differs(identity)) {
            return Err(format!(
                "{addr} has no name yet: the entry that adds member {target} is not committed"
            ));
        }
        Ok(Naming { cluster_id: self.me.cluster_id.clone(), member_id: target, founding: None })
    }

    pub fn was_refused(&self, (target, node): (u64, &Member), dial: Dial, refusal: &Refusal) -> String {
        if *refusal == Refusal::Removed {
            self.membership.dismiss();
        }
        let why = format!("{} refused us: {refusal}", node.peer_addr);
        self.contacts.dialled(target, dial, Some(Problem::Refuses(why.clone())));
        why
    }

    /// Records the process starts that a peer reports for disk `identity`. Returns false if they lack a start
    /// seen before, which means that the disk was copied or rolled back.
    pub fn saw(&self, identity: DiskIdentity, starts: &Starts) -> bool {
        let mut may = true;
        self.seen.send_if_modified(|seen| {
            let newest = seen.get(&identity).copied();
            may = newest.is_none_or(|newest| starts.include(newest));
            if may {
                insert_bounded(seen, identity, starts.last());
            }
            may && newest != Some(starts.last())
        });
        may
    }

    /// Resolves when a process on disk `identity` is seen that started later than `than`.
    pub async fn until_restarted(&self, identity: DiskIdentity, than: Start) {
        let mut seen = self.seen.subscribe();
        // The wait cannot fail, because `self` owns the sender.
        let _ = seen.wait_for(|seen| seen.get(&identity).is_some_and(|now| *now != than)).await;
    }

    /// Logs a refused hello, but each refusal only once: a refused member retries many times a second.
    pub fn refused(&self, id: u64, identity: DiskIdentity, refusal: &Refusal) {
        let mut refused = self.refused.lock();
        if refused.get(&id) == Some(refusal) {
            tracing::debug!(from = id, %refusal, "refused a peer again");
        } else {
            tracing::warn!(from = id, disk = %identity, %refusal, "refused a peer");
            insert_bounded(&mut refused, id, refusal.clone());
        }
    }

    /// Updates the cached effective membership, and whether this member leads.
    pub fn keep_current(&self, in_force: &StoredMembership, leads: bool) {
        self.membership.set_effective(in_force);
        if self.membership.has_joined(self.me.id) {
            self.knows_members.send_if_modified(|knows| !std::mem::replace(knows, true));
        }
        if self.membership.is_gone(self.me.id) {
            self.membership.dismiss();
        }
        self.membership.set_leads(leads);
        if !leads {
            self.contacts.forget_losses();
        }
    }
}

#[cfg(test)]
mod unit_test;
