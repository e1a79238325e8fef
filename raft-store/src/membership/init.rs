//! `cluster init`: forms a cluster of waiting processes.
//!
//! ```text
//!   1 ask each process for its identity ──wrong process, or in another cluster──▶ refused; nothing changed
//!   2 this process, the coordinator, picks the cluster id once, and stores it with its own member id
//!   3 give the others their ids (Bind), durably ──one is missing──▶ refused: retry at this process
//!   4 store that all have answered, with their identities ──▶ respond to the operator
//!   5 become a member and write the initial membership
//! ```
//!
//! A process that has a member id refuses every other init, so of two inits that share a process at most one
//! reaches step 4. An init that fails earlier can be retried at the same process with the same members, or
//! all data directories can be emptied. After step 4 a restarted coordinator continues by itself. Only the
//! coordinator writes the initial membership, so a member that lost its disk cannot write it again.

use super::loopback::{MemberAddresses, check_reachable};
use super::waiting::{Waiting, WaitingInner};
use crate::identity::naming::{
    CHOSEN_IDS, DiskIdentity, Founding, MEMBERS_MAX, Naming, founders, with_max_ttl,
};
use crate::transport::client::{Identified, ask};
use crate::transport::wire::{Bind, Opening, Versions};
use futures::future::join_all;
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_tls::PeerTls;
use holdfast_types::LeaseConfig;
use holdfast_types::address::check_host_port;
use std::collections::BTreeMap;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitRequest {
    /// The members' peer addresses, which get the ids 1..n in order unless given as `ID=HOST:PORT`.
    pub members: Vec<String>,
    pub lease: LeaseConfig,
    /// The longest ttl that a key may have. If `None`, the limit is the default ttl, `lease.expiry_ms`.
    pub max_ttl_ms: Option<u64>,
    /// Hexadecimal SHA-256 of the first access token's secret. `None` for a cluster without access tokens.
    pub admin_digest: Option<String>,
}

impl InitRequest {
    /// Returns a request with the default lease and no access tokens.
    pub fn new(members: Vec<String>) -> Self {
        let lease = LeaseConfig::default();
        Self { members, lease, max_ttl_ms: None, admin_digest: None }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Initialised {
    pub cluster_id: String,
    pub members: BTreeMap<u64, String>,
}

/// The reason why no cluster was formed. Retrying at the same process is safe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InitError {
    #[error("{field} {problem}")]
    Invalid { field: &'static str, problem: String },
    #[error("member {addr} does not respond: {why}. Nothing was formed; repeat the init at this controller")]
    NoAnswer { addr: String, why: String },
    /// A member already belongs to another init or cluster.
    #[error(
        "member {addr} is bound to {to}; nothing was done. If that was never formed, repeat its init where it began. Do \
         not empty any data directory until \"holdfast cluster status\" shows that none of its members is serving"
    )]
    Bound { addr: String, to: String },
    /// The retry has a different bootstrap token than the first attempt.
    #[error(
        "the init began here with another bootstrap token: repeat it with that one, or empty the data directories of all its \
         members"
    )]
    OtherToken,
    #[error("another init is in progress at this controller; nothing was done")]
    Busy,
    #[error("this controller is already member {member} of cluster {cluster_id}")]
    AlreadyInitialised { member: u64, cluster_id: String },
    #[error("naming this controller failed: {0}")]
    Storage(String),
}

fn invalid(field: &'static str, problem: impl Into<String>) -> InitError {
    InitError::Invalid { field, problem: problem.into() }
}

fn check(request: &InitRequest) -> Result<(), InitError> {
    if request.members.is_empty() || request.members.len() > MEMBERS_MAX {
        let given = request.members.len();
        return Err(invalid("members", format!("must be 1 to {MEMBERS_MAX} addresses, got {given}")));
    }
    if founders(&request.members).count() != request.members.len() {
        return Err(invalid("members", "must all be HOST:PORT"));
    }
    for (at, (id, addr)) in founders(&request.members).enumerate() {
        check_host_port("members", addr).map_err(|error| invalid(error.field, error.problem))?;
        if founders(&request.members[..at]).any(|(_, other)| other == addr) {
            return Err(invalid("members", format!("names {addr} twice")));
        }
        if !CHOSEN_IDS.contains(&id) || founders(&request.members[..at]).any(|(other, _)| other == id) {
            return Err(invalid("members", format!("has the id {id} twice, or outside {CHOSEN_IDS:?}")));
        }
    }
    let ceiling = request.max_ttl_ms.map_or(Ok(()), |ms| request.lease.check_max_ttl("max_ttl_ms", ms));
    request.lease.check().and(ceiling).map_err(|error| invalid(error.field, error.problem))
}

/// Returns the position of disk `own` among the members. Fails if one process answers at two addresses.
fn own_position(own: DiskIdentity, members: &[String], answers: &[Identified]) -> Result<usize, InitError> {
    for (at, answer) in answers.iter().enumerate() {
        if let Some(first) = answers[..at].iter().position(|other| other.identity == answer.identity) {
            let problem = format!("names one process twice: {} and {}", members[first], members[at]);
            return Err(invalid("members", problem));
        }
    }
    answers.iter().position(|answer| answer.identity == own).ok_or_else(|| {
        let problem = "does not include this controller: send the request to one of the members, and list the addresses at \
         which they reach each other";
        invalid("members", problem)
    })
}

/// Returns the highest format level that all members support. A retry keeps `begun`, the level of the first
/// attempt, since members that got their ids then have stored it, and one of them may lead first.
fn first_level(members: &[(&str, &Versions)], begun: Option<u32>) -> Result<u32, InitError> {
    let known = members.iter().map(|(_, versions)| versions.format_level_max);
    let level = begun.unwrap_or_else(|| known.fold(FORMAT_LEVEL_MAX, u32::min));
    if members.iter().all(|(_, versions)| versions.has_level(level)) {
        return Ok(level);
    }
    let each: Vec<String> =
        members.iter().map(|(addr, versions)| format!("{addr} runs {versions}")).collect();
    let each = each.join("; ");
    Err(invalid(
        "members",
        match begun {
            Some(level) => format!(
                "do not all support format level {level}, at which the init began here: {each}. Start a version that \
                 supports it, or empty the data directories of all its members"
            ),
            None => format!("have no format level in common: {each}"),
        },
    ))
}

fn check_same_naming(addr: &str, held: Option<&Naming>, wanted: &Naming) -> Result<(), InitError> {
    let Some(held) = held.filter(|held| !held.is_same_member(wanted)) else { return Ok(()) };
    let to = match &held.founding {
        Some(founding) => format!(
            "the init of {} that began at {} (as member {} of cluster {})",
            founding.members.join(","),
            founding.coordinator_addr(),
            held.member_id,
            held.cluster_id
        ),
        None => format!("cluster {} as member {}", held.cluster_id, held.member_id),
    };
    Err(InitError::Bound { addr: addr.to_owned(), to })
}

async fn ask_all(
    members: &[String],
    tls: Option<&PeerTls>,
    questions: Vec<Opening>,
) -> Result<Vec<Identified>, InitError> {
    let asked = members.iter().zip(questions).map(|(addr, question)| async move {
        ask(addr, tls, question).await.map_err(|why| InitError::NoAnswer { addr: addr.clone(), why })
    });
    join_all(asked).await.into_iter().collect()
}

impl Waiting {
    /// Forms a cluster of the requested members, which must include this process.
    pub async fn init(&self, request: &InitRequest) -> Result<Initialised, InitError> {
        init(&self.shared, request).await
    }
}

async fn init(here: &WaitingInner, request: &InitRequest) -> Result<Initialised, InitError> {
    let Ok(_alone) = here.initiating.try_lock() else { return Err(InitError::Busy) };
    check(request)?;
    let (ids, members): &(Vec<u64>, Vec<String>) =
        &founders(&request.members).map(|(id, addr)| (id, addr.to_owned())).unzip();
    let tls = here.config.peer_tls.as_ref();
    let answers = ask_all(members, tls, vec![Opening::Identify; members.len()]).await?;
    let own = own_position(here.log.disk().identity, members, &answers)?;
    let began = here.log.naming();
    if let Some(began) = began.as_ref().filter(|began| !began.is_unfinished_init()) {
        return Err(InitError::AlreadyInitialised {
            member: began.member_id,
            cluster_id: began.cluster_id.clone(),
        });
    }
    let addresses = members.iter().enumerate().map(|(at, peer_addr)| MemberAddresses {
        peer_addr,
        url: (at == own).then(|| here.config.advertise_url.clone()),
        peer_listen: (at == own).then_some(here.config.peer_listen),
    });
    check_reachable(&Vec::from_iter(addresses)).map_err(|problem| invalid("members", problem))?;
    let cluster_id = match &began {
        Some(began) => began.cluster_id.clone(),
        None => format!("{:032x}", rand::random::<u128>()),
    };
    let begun =
        began.as_ref().and_then(|began| began.founding.as_ref()).map(|founding| founding.format_level);
    let versions: Vec<_> =
        members.iter().zip(&answers).map(|(addr, answer)| (addr.as_str(), &answer.versions)).collect();
    let format_level = first_level(&versions, begun)?;
    let max_ttl_ms = request.max_ttl_ms.filter(|ms| *ms > request.lease.expiry_ms);
    let listed = with_max_ttl(&request.members, max_ttl_ms);
    let name = |at: usize, identities: &[DiskIdentity]| Naming {
        cluster_id: cluster_id.clone(),
        member_id: ids[at],
        founding: Some(Founding {
            members: listed.clone(),
            coordinator: ids[own],
            lease: request.lease,
            terminated_keep_ms: here.config.terminated_keep_ms,
            key_events_kept: here.config.key_events_kept,
            format_level,
            admin_digest: request.admin_digest.clone(),
            identities: identities.to_vec(),
        }),
    };
    if let Some(Naming { founding: Some(founding), .. }) = &began
        && (founding.members != listed || founding.lease != request.lease)
    {
        let problem = format!(
            "and lease must be those of the init that began here: {} with {}. Repeat that, or empty the data directories \
             of all its members",
            founding.members.join(","),
            founding.lease
        );
        return Err(invalid("members", problem));
    }
    if let Some(Naming { founding: Some(founding), .. }) = &began
        && founding.admin_digest != request.admin_digest
    {
        // Refuse another admin token: a member that stored the first attempt's token may become the leader.
        return Err(InitError::OtherToken);
    }
    for (at, (addr, answer)) in members.iter().zip(&answers).enumerate() {
        check_same_naming(addr, answer.naming.as_ref(), &name(at, &[]))?;
    }
    let failed = |error: std::io::Error| InitError::Storage(error.to_string());
    let held = here.name(name(own, &[])).await.map_err(failed)?;
    check_same_naming(&members[own], Some(&held), &name(own, &[]))?;
    let others: Vec<usize> = (0..members.len()).filter(|at| *at != own).collect();
    let addrs: Vec<String> = others.iter().map(|at| members[*at].clone()).collect();
    let bind = |at: &usize| Opening::Bind(Bind { identity: answers[*at].identity, naming: name(*at, &[]) });
    let bound = ask_all(&addrs, tls, others.iter().map(bind).collect()).await?;
    for (at, Identified { identity, naming: held, .. }) in others.iter().zip(&bound) {
        let addr = &members[*at];
        if *identity != answers[*at].identity || held.is_none() {
            let why = "it has lost its disk since it was asked who it is".to_owned();
            return Err(InitError::NoAnswer { addr: addr.clone(), why });
        }
        check_same_naming(addr, held.as_ref(), &name(*at, &[]))?;
    }
    let identities: Vec<DiskIdentity> = answers.iter().map(|answer| answer.identity).collect();
    let held = here.name(name(own, &identities)).await.map_err(failed)?;
    check_same_naming(&members[own], Some(&held), &name(own, &[]))?;
    tracing::info!(%cluster_id, members = members.join(","), "all members have answered the init");
    let members = ids.iter().copied().zip(members.iter().cloned()).collect();
    Ok(Initialised { cluster_id, members })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addrs(given: &[&str]) -> Vec<String> {
        given.iter().map(|addr| (*addr).to_owned()).collect()
    }

    #[test]
    fn a_request_is_checked_before_anyone_is_asked() {
        let ask = |members: &[&str]| {
            check(&InitRequest {
                members: addrs(members),
                lease: LeaseConfig::default(),
                max_ttl_ms: None,
                admin_digest: None,
            })
        };
        assert_eq!(ask(&["a:1", "b:1", "c:1"]), Ok(()));
        for wrong in [&[][..], &["a"], &["a:1", "a:1"], &["a:0"]] {
            assert!(matches!(ask(wrong), Err(InitError::Invalid { field: "members", .. })), "{wrong:?}");
        }
        let lease = LeaseConfig { hard_terminate_ms: 59_000, ..LeaseConfig::default() };
        let members = addrs(&["a:1"]);
        let refused = check(&InitRequest { members, lease, max_ttl_ms: None, admin_digest: None });
        assert!(matches!(refused, Err(InitError::Invalid { field: "lease", .. })));
    }

    #[test]
    fn the_coordinator_finds_itself_by_its_disk() {
        let own = DiskIdentity::random();
        let members = addrs(&["a:1", "b:1"]);
        let waiting = |identity| Identified { identity, naming: None, versions: Versions::own() };
        let other = waiting(DiskIdentity::random());
        assert_eq!(own_position(own, &members, &[other.clone(), waiting(own)]), Ok(1));
        assert!(own_position(own, &members, &[other.clone(), waiting(DiskIdentity::random())]).is_err());
        assert!(
            own_position(own, &members, &[waiting(own), waiting(own)]).is_err(),
            "one process, two addresses"
        );
    }

    #[test]
    fn a_cluster_begins_at_the_highest_level_that_all_members_know() {
        let knows = |format_level_min, format_level_max| Versions {
            format_level_min,
            format_level_max,
            ..Versions::own()
        };
        let first = |all: &[Versions], begun| {
            let members: Vec<_> = all.iter().map(|versions| ("a:1", versions)).collect();
            first_level(&members, begun)
        };
        let own = knows(1, FORMAT_LEVEL_MAX);
        let next = knows(1, FORMAT_LEVEL_MAX + 1);
        assert_eq!(first(&[own.clone(), next.clone()], None), Ok(FORMAT_LEVEL_MAX));
        let later = knows(FORMAT_LEVEL_MAX + 1, FORMAT_LEVEL_MAX + 1);
        let refused = first(&[own.clone(), later], None).unwrap_err().to_string();
        assert!(refused.contains("no format level in common"), "{refused}");
        // Begun by a newer version, which was replaced by this one since.
        let refused = first(&[own, next], Some(FORMAT_LEVEL_MAX + 1)).unwrap_err().to_string();
        let why =
            format!("do not all support format level {}, at which the init began here", FORMAT_LEVEL_MAX + 1);
        assert!(refused.contains(&why), "{refused}");
    }

    #[test]
    fn a_member_that_is_bound_elsewhere_is_named() {
        let name =
            |cluster: &str, member_id| Naming { cluster_id: cluster.into(), member_id, founding: None };
        assert_eq!(check_same_naming("a:1", None, &name("c", 1)), Ok(()));
        assert_eq!(check_same_naming("a:1", Some(&name("c", 1)), &name("c", 1)), Ok(()));
        for other in [name("d", 1), name("c", 2)] {
            let refused = check_same_naming("a:1", Some(&other), &name("c", 1));
            assert!(matches!(refused, Err(InitError::Bound { addr, .. }) if addr == "a:1"));
        }
    }
}
