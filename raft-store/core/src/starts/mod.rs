//! Starting a backend for a free key: who may, from which version, and on which drone.

mod acquire;
mod commands;
mod files;
mod limits;
mod placement;
mod prospect;
mod ranks;
mod template;

pub use commands::{Acquire, Start, Starter};
pub use files::Wanted;
pub use limits::*;
pub use prospect::Prospect;
pub use ranks::{FilesNeed, Need, Rank};
