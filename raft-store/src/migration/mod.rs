//! Opens data of earlier releases. A cluster below [`FORMAT_LEVEL_MIN`] raises its level before it serves:
//!
//! 1. Each replica opens its directory and applies its log, by the rules of the old level.
//! 2. It refuses every peer that does not know the new level (`transport::hello`).
//! 3. The leader proposes the raise, and nothing else. It does not ask the members, so a majority is enough.
//! 4. Until a replica has applied that entry, it refuses proposals and linearizable reads.
//!
//! This module decides, and `tasks::leader_duties` proposes.

pub mod old_directory;

use holdfast_state::log::Command;
use holdfast_tables::codec::{FORMAT_LEVEL_FIRST, FORMAT_LEVEL_MIN};
use holdfast_tables::{ReadState, StateError, View, old_levels};

/// Returns the format level if the cluster is formed and below [`FORMAT_LEVEL_MIN`].
pub fn old_level<R: ReadState>(view: &View<R>) -> Result<Option<u32>, StateError> {
    let is_formed = view.cluster()?.is_some();
    // Read the level after `is_formed`, or a cluster formed in between would seem to have an old level.
    let level = view.format_level()?;
    Ok((is_formed && level < FORMAT_LEVEL_MIN).then_some(level))
}

/// Returns the command that raises the format level, if the level is too old to serve. The command has no
/// effect if a member joins before it is applied, and must then be proposed again.
pub fn due_raise<R: ReadState>(view: &View<R>) -> Result<Option<Command>, StateError> {
    if old_level(view)?.is_none() {
        return Ok(None);
    }
    let members = view.member_ids()?.members().to_vec();
    Ok(Some(Command::RaiseFormatLevel { level: FORMAT_LEVEL_MIN, members }))
}

pub fn why_not_serving(level: u32) -> String {
    format!(
        "the cluster has format level {level}, and this version serves only from level {FORMAT_LEVEL_MIN} on. It raises \
         the level once a majority runs and this version leads. While version 0.7 leads, run \"holdfast cluster \
         format-level {FORMAT_LEVEL_MIN}\""
    )
}

/// Returns the format level of a restored cluster: the backup's level, raised to support per-key ttls if
/// `has_ceiling` (the maximum ttl exceeds the default ttl). If the result is below `FORMAT_LEVEL_MIN`, the
/// cluster raises its level when it starts.
pub fn restored_level(of_backup: u32, has_ceiling: bool) -> u32 {
    if has_ceiling { old_levels::with_ceiling(of_backup) } else { of_backup.max(FORMAT_LEVEL_FIRST) }
}
