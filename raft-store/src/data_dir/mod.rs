//! Data directories of replicas that do not run.

pub mod first_index;
pub mod inspect;
pub mod leftovers;
pub mod lock;
pub mod ownership;
pub mod replay;
pub mod restore;
