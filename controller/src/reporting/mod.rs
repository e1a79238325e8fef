//! What operators are shown: metrics, the audit log, and changes of leader.

pub mod audit;
pub mod certificates;
pub mod health_cache;
pub mod leader_changes;
pub mod metrics;
