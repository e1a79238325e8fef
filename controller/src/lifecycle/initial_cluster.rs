//! `--id`, `--initial-cluster` and `--lease`: forms a cluster without an operator.
//!
//! The member with the lowest id runs `cluster init`, which needs every listed controller to be waiting for a
//! cluster. After a restore it runs `cluster add` instead, but only for ids that were never used. So a member
//! that has lost its disk cannot rejoin by itself, and waits for the operator.

use crate::secrets::access_secrets;
use crate::settings::config::{Access, Settings};
use crate::settings::expected::{BootstrapFlags, Members};
use holdfast_api::FieldError;
use holdfast_joining::token_digest;
use holdfast_raft_store::{InitError, InitRequest, MemberChange, Store, Waiting};
use std::collections::BTreeMap;
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(200);
/// How long the first member waits before `cluster init`. If all listed members have empty disks but their
/// cluster still runs elsewhere, the wait lets that cluster contact this member, which then forms no new one.
const INIT_DELAY: Duration = Duration::from_secs(2);
const DEADLINE: Duration = Duration::from_secs(5);

/// On the member with the lowest id, runs `cluster init` once all members are waiting for it. Never returns:
/// the caller drops this future when the controller becomes a member.
pub async fn form(waiting: &Waiting, settings: &Settings) -> ! {
    if let Some(members) = settings.expected.members_if_founder()
        && let Err(why) = repeat_init(waiting, settings, members).await
    {
        tracing::warn!(
            "--initial-cluster forms no cluster, and this controller waits for an operator: {why}"
        );
    }
    std::future::pending().await
}

async fn repeat_init(waiting: &Waiting, settings: &Settings, members: &Members) -> Result<(), String> {
    let admin_digest = match &settings.access {
        Access::Tokens { bootstrap_file: Some(file) } => Some(token_digest(&access_secrets::read(file)?)),
        Access::Tokens { bootstrap_file: None } => {
            return Err("--auth tokens needs --bootstrap-token-file".into());
        }
        Access::Open | Access::Owner | Access::Forward(_) => None,
    };
    let lease = settings.expected.lease.unwrap_or_default();
    let request = InitRequest { members: members.for_init(), lease, max_ttl_ms: None, admin_digest };
    let mut logged = None;
    tokio::time::sleep(INIT_DELAY).await;
    while !waiting.is_expected() {
        match waiting.init(&request).await {
            Ok(_) | Err(InitError::AlreadyInitialised { .. }) => return Ok(()),
            Err(InitError::Busy) => {}
            Err(InitError::NoAnswer { addr, why }) => {
                let line = format!("--initial-cluster: waiting for {addr}: {why}");
                if logged.replace(line.clone()).as_ref() != Some(&line) {
                    tracing::info!("{line}");
                }
            }
            // Give up on `cluster init`. Usually the cluster exists and this controller has lost its disk.
            Err(error) => return Err(error.to_string()),
        }
        tokio::time::sleep(PAUSE).await;
    }
    Err("a running cluster has a member at this address".to_owned())
}

/// Checks the cluster against the `expected` flags and, after a restore, adds the listed members that are
/// missing. Returns an error if the cluster contradicts a flag, and otherwise never completes.
pub async fn watch(store: &Store, expected: &BootstrapFlags) -> FieldError {
    if let Err(wrong) = expected.check(store) {
        return wrong;
    }
    let mut failures = BTreeMap::new();
    while expected.lease.is_some() || expected.members.is_some() {
        if let Ok(point) = store.linearizable(DEADLINE).await
            && let (Ok(Some(_)), Ok(restored), Ok(used)) =
                (point.view.cluster(), point.view.restored(), point.view.member_ids())
        {
            if let Err(wrong) = expected.check(store) {
                return wrong;
            }
            let led = if restored.is_some() { expected.members_if_founder() } else { None };
            let listed = led.into_iter().flat_map(Members::iter);
            let missing: Vec<_> = listed.filter(|(id, _)| !used.contains(**id)).collect();
            if missing.is_empty() {
                break;
            }
            for (id, addr) in missing {
                let add = MemberChange::Move { id: *id, peer_addr: addr.clone() };
                if let Err(error) = store.change_members(add, DEADLINE).await
                    && failures.insert(id, error.clone()).as_ref() != Some(&error)
                {
                    tracing::warn!(%error, "--initial-cluster: member {id} is added when it waits at {addr}");
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    std::future::pending().await
}
