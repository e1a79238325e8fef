//! Join tokens, and the machines that have joined with them.

mod commands;
mod limits;
mod reads;
mod records;
mod rules;

pub use commands::{Join, MachineCommand};
pub use limits::*;
pub use reads::MachineReads;
pub use records::{JoinTokenRecord, MachineRecord};

pub(crate) use rules::apply_machine;
