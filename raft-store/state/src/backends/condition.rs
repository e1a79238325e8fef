//! The format levels of the fields of a drone's condition.

use holdfast_tables::old_levels::{
    FORMAT_LEVEL_CODE, FORMAT_LEVEL_ISOLATION, FORMAT_LEVEL_PAGED_SAVES, FORMAT_LEVEL_PLACEMENT,
};
use holdfast_types::DroneCondition;

/// The condition without what this format level lacks. A proposer passes a drone's condition through it.
pub fn condition_for_level(mut condition: DroneCondition, level: u32) -> DroneCondition {
    if level < FORMAT_LEVEL_PLACEMENT {
        return DroneCondition::default();
    }
    if level < FORMAT_LEVEL_PAGED_SAVES
        && let Some(files) = condition.files.as_mut()
    {
        **files = files.as_released();
    }
    if level < FORMAT_LEVEL_ISOLATION {
        condition.isolates_backends = false;
        condition.public_addresses.clear();
    }
    condition.mounts_code &= level >= FORMAT_LEVEL_CODE;
    condition
}

/// Whether it sets a field of [`FORMAT_LEVEL_ISOLATION`].
pub(crate) fn has_isolation_fields(condition: &DroneCondition) -> bool {
    condition.isolates_backends || !condition.public_addresses.is_empty()
}

/// Whether it sets a field of [`FORMAT_LEVEL_PAGED_SAVES`].
pub(crate) fn needs_paged_saves(condition: &DroneCondition) -> bool {
    condition.files.as_ref().is_some_and(|files| **files != files.as_released())
}
