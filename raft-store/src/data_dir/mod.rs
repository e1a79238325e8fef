//! Operations on the data directory of a stopped replica.

pub mod first_index;
pub mod inspect;
pub mod leftovers;
pub mod lock;
pub mod ownership;
pub mod replay;
pub mod restore;
