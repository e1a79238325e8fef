//! A member's local view of its cluster: the membership, and whether the members' checksums agree.

pub mod checksum_notes;
pub mod checksums;
pub mod membership;
