//! The host names of keys, as they are stored. `key_settings` changes them, and `certificates` reads them.

mod reads;
mod records;

pub use reads::HostReads;
pub use records::HostRecord;
