//! The allowed values of the resource limits of a process.

use std::ops::RangeInclusive;

/// Values of `memory_limit_bytes`. With less, hardly any program starts.
pub(crate) const MEMORY_LIMIT_BYTES: RangeInclusive<u64> = 1 << 20..=1 << 50;
/// Values of `cpu_percent`: up to a thousand CPUs.
pub(crate) const CPU_PERCENT: RangeInclusive<u64> = 1..=100_000;
/// Values of `processes_max`. Linux has no more process ids.
pub(crate) const PROCESSES_MAX: RangeInclusive<u64> = 1..=1 << 22;
