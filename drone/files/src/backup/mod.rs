//! Backs up a store of saved files, together with the controllers' state.

pub(crate) mod backups;
pub(crate) mod generations;
