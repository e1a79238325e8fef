//! Replicas compare checksums of their states, to detect that one has diverged (invariant 6).

pub mod accept;
pub mod compare;
