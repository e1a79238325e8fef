//! Backs up a store, and the controllers with it.

pub(crate) mod backups;
pub(crate) mod generations;
