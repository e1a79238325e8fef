//! `--id`, `--initial-cluster` and `--lease`: a cluster that forms without an operator.
//!
//! The flags add no protocol. The first member gives the commands that an operator would give: `cluster init`, which needs every
//! listed process to wait, or after a restore `cluster add` for ids that were never used. So a lost disk waits for the operator.

use crate::secrets::access_secrets;
use crate::settings::config::{Access, Settings};
use crate::settings::expected::{BootstrapFlags, Members};
use holdfast_api::FieldError;
use holdfast_raft_store::{InitError, InitRequest, MemberChange, Store, Waiting};
use std::collections::BTreeMap;
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(200);
/// How long the first member waits before `cluster init`. If a cluster already exists although all listed
/// members have empty disks, it has this time to dial this address.
const INIT_DELAY: Duration = Duration::from_secs(2);
/// Timeout of one read or membership change.
const DEADLINE: Duration = Duration::from_secs(5);

/// On the lowest-id member, runs `cluster init` once all members wait. Dropped on becoming a member.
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
        Access::Tokens { bootstrap_file: Some(file) } => {
            Some(access_secrets::digest(&access_secrets::read(file)?))
        }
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
            // Typically a listed member already belongs to a cluster, so this controller has lost its disk.
            Err(error) => return Err(error.to_string()),
        }
        tokio::time::sleep(PAUSE).await;
    }
    Err("a running cluster has a member at this address".to_owned())
}

/// Adds missing listed members after a restore. Resolves only if the cluster contradicts the flags.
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
