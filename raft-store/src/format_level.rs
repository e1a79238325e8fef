//! Raising the format level ([`holdfast_tables::codec`]).
//!
//! The leader asks each member which levels it supports, and proposes an entry that lists the members that
//! support the new one. The entry takes effect only if it lists every member.

use crate::api::MemberError;
use crate::checksums::accept::decide;
use crate::replica::Replica;
use crate::transport::client::dial;
use crate::transport::wire::{Mode, Versions};
use futures::future::join_all;
use holdfast_state::log::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a raise of the format level waits for a membership change that is in progress.
const CHANGE_DEADLINE: Duration = Duration::from_secs(2);

/// Raises the format level to `level` if this replica leads. Returns false if it already was at `level`.
pub async fn raise_if_leader(replica: &Replica, level: u32) -> Result<bool, MemberError> {
    if let Some(why) = replica.stopped() {
        return Err(MemberError::Stopped(why));
    }
    // Hold the membership lock, so that no member is added meanwhile.
    let Ok(_alone) = tokio::time::timeout(CHANGE_DEADLINE, replica.changing.lock()).await else {
        return Err(MemberError::Busy("a membership change is in progress".into()));
    };
    let metrics = replica.metrics();
    if !replica.leads(&metrics) || !replica.formed.load(Ordering::Acquire) {
        return Err(MemberError::NotLeader);
    }
    let now = replica.endpoint.membership.format_level();
    if level == now {
        return Ok(false);
    }
    if level < now {
        return Err(MemberError::Unsafe(format!("the format level is {now}, and is never lowered")));
    }
    // Ask every member afresh, since it may have restarted with another version.
    let asked = metrics.membership_config.membership().nodes().map(|(id, node)| async move {
        let versions = if *id == replica.id() {
            Ok(Versions::own())
        } else {
            dial(&replica.endpoint, *id, node, Mode::Rpc).await.map(|connection| connection.versions)
        };
        match versions {
            Ok(versions) if versions.has_level(level) => Ok(*id),
            Ok(versions) => Err(format!("member {id} runs {versions}")),
            Err(why) => Err(format!("member {id} does not respond ({why})")),
        }
    });
    let answers = join_all(asked).await;
    let lacking: Vec<&str> =
        answers.iter().filter_map(|answer| answer.as_ref().err()).map(String::as_str).collect();
    if !lacking.is_empty() {
        let lacking = lacking.join("; ");
        return Err(MemberError::Unsafe(format!(
            "not every member is known to support format level {level}: {lacking}"
        )));
    }
    let members = answers.into_iter().flatten().collect();
    let raised = decide(replica, Command::RaiseFormatLevel { level, members }).await?;
    tracing::warn!(target: "holdfast::audit", level, "an operator has raised the format level");
    Ok(raised)
}
