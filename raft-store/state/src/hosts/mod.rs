//! The stored host names of keys. `key_settings` changes them, and `certificates` reads them.

mod reads;
mod records;

pub use reads::HostReads;
pub use records::HostRecord;
