//! This member's end of peer connections: the handshake, and which peers it accepts.

use super::certificates;
use super::confirmations::Confirmations;
use super::contacts::{Contacts, Dial, Problem};
use super::directory::Directory;
use super::hello::{KnownSender, judge, lacks_level};
use super::other_clusters::OtherClusters;
use super::sightings::Sightings;
use super::wire::{Greeting, Hello, Mode, OpeningReply, Refusal, Versions};
use crate::cluster_view::membership::MembershipView;
use crate::identity::address::MemberAddrs;
use crate::identity::naming::{Disk, DiskIdentity, Me, Naming, PEERS_KNOWN_MAX, Start, Starts};
use crate::raft::types::{Member, StoredMembership};
use holdfast_tables::codec::FORMAT_LEVEL_MIN;
use holdfast_tls::{CertificateDer, PeerTls};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::sync::watch;

/// Introduces this member to its peers, and checks who they are.
pub struct Endpoint {
    pub me: Me,
    pub url: String,
    /// Who belongs to the cluster, and where.
    pub membership: MembershipView,
    /// For connections to other members; none if they are plain.
    pub tls: Option<PeerTls>,
    /// Where members are, as each of the others has told: by it certificates are checked of members that this one does not know
    /// yet.
    told_addrs: Mutex<BTreeMap<u64, MemberAddrs>>,
    /// Whether this member knows who has added it, and so by which names to check certificates.
    knows_members: watch::Sender<bool>,
    pub directory: Directory,
    pub sightings: Sightings,
    pub other_clusters: OtherClusters,
    pub contacts: Contacts,
    /// Who has accepted this member as its leader, and when.
    pub confirmations: Confirmations,
    /// The newest start of each disk that was seen.
    seen: watch::Sender<BTreeMap<DiskIdentity, Start>>,
    /// Why the last hello in the name of each id was refused.
    refused: Mutex<BTreeMap<u64, Refusal>>,
}

impl Endpoint {
    /// An endpoint that knows this member only.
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

    /// With certificates, if there are any.
    pub fn with_tls(self, tls: Option<PeerTls>) -> Self {
        Self { tls, ..self }
    }

    /// What this node knows of a member that connects.
    pub fn sender(&self, id: u64, identity: DiskIdentity) -> KnownSender {
        KnownSender {
            // The membership in force could come from an entry that is never committed. It may name another disk for
            // this id, and would keep away the leader that can remove that entry (found by the model).
            recorded: self.membership.committed_identity(id),
            removed: self.membership.is_gone(id),
            seen: self.seen.borrow().get(&identity).copied(),
        }
    }

    /// What this member says at the start of a connection to another one.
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

    /// Greets a peer, and tells it where members were seen. With TLS it also tells who the members are.
    pub fn greeting<T>(&self, content: T) -> Greeting<T> {
        let mut greeting = Greeting::new(content);
        self.sightings.report(&mut greeting);
        if self.tls.is_some() {
            certificates::tell(&mut greeting, &self.membership.committed_addrs());
        }
        greeting
    }

    /// Learns who and where the members are from the greeting of a member whose certificate was checked.
    pub fn greeted<T>(&self, by: u64, greeting: &Greeting<T>) {
        self.sightings.learn(by, greeting);
        if self.tls.is_some()
            && let Some(told) = certificates::told(greeting)
        {
            self.told_addrs.lock().insert(by, told);
        }
    }

    /// Checks the certificate of a member that connects; none without TLS.
    fn check_certificate(&self, id: u64, certificate: Option<&CertificateDer<'_>>) -> Result<(), Refusal> {
        let Some(certificate) = certificate else { return Ok(()) };
        if !self.membership.has_joined(self.me.id) {
            // A new member gets the log from a leader that it can't know, as it got its name: see `membership::waiting`. It
            // checks later: see `until_refuted`.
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

    /// Resolves if the certificate of a member that has connected turns out to be that of another. While this member knew no
    /// one, any certificate was accepted. What the other tells about members is believed only once it was checked.
    pub async fn until_refuted<T>(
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

    /// Answers the hello of a member that connects, with this certificate if there is TLS. After a refusal the connection is
    /// closed.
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

    /// Whether the member that answered a hello with this is the one that was meant.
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
            let why = lacks_level(addr, versions, level);
            self.contacts.dialled(target, dial, Some(Problem::Refuses(why.clone())));
            return Err(why);
        }
        self.contacts.dialled(target, dial, None);
        self.directory.learn(target, url, versions);
        Ok(())
    }

    /// What answers at a member's address has no name. If it is the disk that the *committed* membership records, it is a
    /// new member that was not named yet, and this is its name. An uncommitted entry could still be removed, and its id
    /// given to another process.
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
            // A follower that lags may still know the process by an id that was removed since.
            return Err(format!("{addr} has no name yet: its leader will name it"));
        }
        if self.membership.committed_identity(target).is_none_or(|recorded| recorded.differs(identity)) {
            return Err(format!(
                "{addr} has no name yet: the entry that adds member {target} is not committed"
            ));
        }
        Ok(Naming { cluster_id: self.me.cluster_id.clone(), member_id: target, founding: None })
    }

    /// A member refuses the connection.
    pub fn was_refused(&self, (target, node): (u64, &Member), dial: Dial, refusal: &Refusal) -> String {
        if *refusal == Refusal::Removed {
            self.membership.dismiss();
        }
        let why = format!("{} refused us: {refusal}", node.peer_addr);
        self.contacts.dialled(target, dial, Some(Problem::Refuses(why.clone())));
        why
    }

    /// Records the starts of a process on that disk. Returns false if it lacks a start that was seen before.
    pub fn saw(&self, identity: DiskIdentity, starts: &Starts) -> bool {
        let mut may = true;
        self.seen.send_if_modified(|seen| {
            let newest = seen.get(&identity).copied();
            may = newest.is_none_or(|newest| starts.include(newest));
            if may && (seen.len() < PEERS_KNOWN_MAX || newest.is_some()) {
                seen.insert(identity, starts.last());
            }
            may && newest != Some(starts.last())
        });
        may
    }

    /// Resolves when a newer start of that disk is seen than this one.
    pub async fn until_newer(&self, identity: DiskIdentity, than: Start) {
        let mut seen = self.seen.subscribe();
        if seen.wait_for(|seen| seen.get(&identity).is_some_and(|now| *now != than)).await.is_err() {
            // The sender lives as long as this.
            std::future::pending::<()>().await;
        }
    }

    /// Logs a refused hello, but each refusal only once: a refused member retries many times a second.
    pub fn refused(&self, id: u64, identity: DiskIdentity, refusal: &Refusal) {
        let mut refused = self.refused.lock();
        if refused.get(&id) == Some(refusal) {
            tracing::debug!(from = id, %refusal, "refused a peer again");
        } else {
            tracing::warn!(from = id, disk = %identity, %refusal, "refused a peer");
            // An id that is made up must not make this grow.
            if refused.len() < PEERS_KNOWN_MAX || refused.contains_key(&id) {
                refused.insert(id, refusal.clone());
            }
        }
    }

    /// Takes over the membership in force, and whether this member leads. Shared with the simulation.
    pub fn keep_current(&self, in_force: &StoredMembership, leads: bool) {
        self.membership.set_in_force(in_force);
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
