//! What a member knows of its cluster without asking: who belongs to it, and whether their checksums agree.

pub mod checksum_notes;
pub mod checksums;
pub mod membership;
