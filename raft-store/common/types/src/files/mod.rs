//! Which copy of a key's files is current: the rules, without IO.
//!
//! Three places know something of a key's files. The log has the [`FilesRecord`], a drone has a [`Note`] beside each copy, and the
//! store has saves that are named by [`SaveId`]. `apply`, the drones and the model all decide with the functions of this module.

mod change;
mod note;
mod record;
mod save;

pub use change::{Circumstances, FilesChange, Holding, Verdict};
pub use note::{Fate, Here, Note};
pub use record::{Collection, FilesRecord, Home, HomeState, Loss, OnLoss, Trouble, TroubleKind, Whereabouts};
pub use save::{Generation, Save, SaveId, SaveKind};
