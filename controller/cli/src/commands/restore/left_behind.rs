//! Finds the changes in a machine's old state that `holdfast restore --join` would lose. The joining machine
//! must check this itself, since the machine that created the new cluster reads no other machine's state.

use super::log_tail::LogEnd;
use super::state;
use super::this_machine::ThisMachine;
use crate::commands::snapshot::{check, save_temporary};
use crate::common::format::time;
use crate::common::{CliError, failed};
use crate::machine::layout::{BACKUPS, RESTORE_JOURNAL};
use holdfast_backup::{Summary, differing_settings};
use holdfast_client::Client;
use std::io::BufReader;

/// Asks for consent if joining the cluster of `client` loses changes. The old controller must be stopped.
pub(super) async fn get_consent(here: &ThisMachine, client: &Client) -> Result<(), CliError> {
    let Some(loss) = find(here, client).await? else { return Ok(()) };
    here.out.note(&loss);
    let instead = format!(
        "To restore from this machine instead, run `systemctl disable --now holdfast-controller@1` on the \
         new cluster's machines, delete {} on the first, and run `holdfast restore` here. They then join \
         with --accept-loss.",
        here.layout.path(RESTORE_JOURNAL).display()
    );
    let refusal = format!(
        "this machine has not joined, and its data is unchanged. {instead}\nTo join all the same, add \
         --accept-loss"
    );
    here.confirm_loss(&instead, "Join, and accept the loss?", refusal)
}

/// Describes the changes in this machine's old state that the new cluster lacks, if any.
async fn find(here: &ThisMachine, client: &Client) -> Result<Option<String>, CliError> {
    // Export this machine's old state to a temporary file only. Its last heartbeats are newer than the
    // restored state, so as a backup it would make a later restore see the old and new clusters as diverged.
    let exported = state::export(here, &here.layout.data.join(BACKUPS)).await;
    let warn = |why: String| {
        here.out.note(&format!(
            "warning: the old controller's state cannot be compared with the restored one: {why}"
        ));
    };
    let Ok(Some(own_file)) = exported.map_err(|why| warn(why.to_string())) else { return Ok(None) };
    let Ok(own) = check(own_file.path()).map_err(|why| warn(why.to_string())) else { return Ok(None) };
    let (new_file, new) = save_temporary(client).await?;
    let Some(fork) = new.restored_from.as_ref().filter(|_| own.cluster_id != new.cluster_id) else {
        return Ok(None);
    };
    if own.cluster_id != fork.cluster_id {
        return Ok(Some(format!(
            "This machine's state, as of {}, is of another branch: of cluster {}, while the restored one \
             is of {}. Its changes would be lost. Files that this branch has saved here stay, and could \
             replace the restored ones; to keep them out, run `holdfast leave --force`, and join as a new \
             machine.",
            time(own.as_of),
            own.cluster_id,
            fork.cluster_id
        )));
    }
    let end =
        LogEnd { cluster_id: own.cluster_id.clone(), term: own.term, index: own.index, is_exported: true };
    if !end.may_exceed(fork.index, new.term) {
        return Ok(None);
    }
    let kinds = differing_settings(BufReader::new(own_file.as_file()), BufReader::new(new_file.as_file()))
        .map_err(|error| failed!("comparing the states: {error}"))?;
    Ok((!kinds.is_empty()).then(|| {
        format!(
            "This machine's state is newer than the restored one, and changes of these would be \
             lost: {}.\n  \
             this machine's: as of {}, at index {}\n  the restored:   as of about {}, at index {}",
            Vec::from_iter(kinds).join(", "),
            time(own.as_of),
            own.index,
            time(restored_as_of(&own, &new)),
            fork.index
        )
    }))
}

/// Estimates the wall-clock time of the backup from which `new` was restored, known only in cluster time.
/// This machine's state `own` has both times, and so gives the offset between them.
fn restored_as_of(own: &Summary, new: &Summary) -> u64 {
    own.as_of.saturating_sub(own.cluster_time.saturating_sub(new.formed_at_ms.unwrap_or(new.cluster_time)))
}
