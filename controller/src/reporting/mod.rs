//! Reporting for operators: metrics, the audit log, changes of leader, and pauses of writes.

pub mod audit;
pub mod certificates;
pub mod health_cache;
pub mod leader_changes;
pub mod metrics;
pub mod write_pauses;
