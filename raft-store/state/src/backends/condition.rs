//! Checks which format levels a drone's reported condition needs.

use holdfast_types::DroneCondition;

/// Returns true if `condition` needs [`holdfast_tables::old_levels::FORMAT_LEVEL_ISOLATION`].
pub(crate) fn has_isolation_fields(condition: &DroneCondition) -> bool {
    condition.isolates_backends || !condition.public_addresses.is_empty()
}

pub(crate) fn needs_paged_saves(condition: &DroneCondition) -> bool {
    condition.files.as_ref().is_some_and(|files| **files != files.without_level_4_fields())
}
