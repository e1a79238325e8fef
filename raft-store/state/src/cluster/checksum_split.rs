//! Records a checksum split (invariant 6): the replicas' checksums differ, and none has a majority. No key
//! can be acquired until an operator accepts one checksum.
//!
//! The record depends only on the log, not on this replica's own checksum, so even diverged replicas give the
//! same outcome for an acquisition.

use super::checksums::show_values;
use crate::entry::{Changed, CommandResult, Context, Refusal, put_checksums};
use holdfast_tables::{
    AcceptedChecksum, CHECKSUM_SPLIT_VALUES_MAX, ChecksumSplit, ChecksumsRecord, StateError,
};

pub(crate) fn note_checksum_split(
    cx: &mut Context,
    index: u64,
    values: &[(u64, u64)],
) -> Result<Changed, StateError> {
    // Ignore a late report of a split that an operator has already resolved.
    if cx.checksums.accepted.is_some_and(|accepted| index <= accepted.index) {
        return Ok(Changed(false));
    }
    let mut split = match &cx.checksums.split {
        None => ChecksumSplit { index, values: Vec::new() },
        Some(known) if known.index == index => known.clone(),
        // Ignore a mismatch at a second log index: resolving the recorded mismatch settles both.
        Some(_) => return Ok(Changed(false)),
    };
    for (member, value) in values {
        if let Err(at) = split.values.binary_search_by_key(member, |(known, _)| *known)
            && split.values.len() < CHECKSUM_SPLIT_VALUES_MAX
        {
            split.values.insert(at, (*member, *value));
        }
    }
    let changed = cx.checksums.split.as_ref() != Some(&split);
    if changed {
        let record = ChecksumsRecord { split: Some(split), ..cx.checksums.clone() };
        put_checksums(cx, record);
    }
    Ok(Changed(changed))
}

pub(crate) fn accept_checksum(cx: &mut Context, index: u64, value: u64) -> CommandResult<Changed> {
    let refused = |why: String| Err(Refusal::Checksum(why).into());
    let Some(split) = &cx.checksums.split else {
        return match cx.checksums.accepted {
            Some(accepted) if (accepted.index, accepted.value) == (index, value) => Ok(Changed(false)),
            _ => refused("the controllers' checksums do not differ: there is nothing to decide".to_owned()),
        };
    };
    if split.index != index || !split.values.iter().any(|(_, seen)| *seen == value) {
        return refused(format!(
            "what is to be decided is the checksum at index {}, where {}",
            split.index,
            show_values(&split.values)
        ));
    }
    let accepted = AcceptedChecksum { index, value, at_ms: cx.now_ms };
    put_checksums(cx, ChecksumsRecord { split: None, accepted: Some(accepted) });
    Ok(Changed(true))
}
