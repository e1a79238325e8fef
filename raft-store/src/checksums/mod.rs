//! Replicas compare their checksums (invariant 6).

pub mod accept;
pub mod compare;
