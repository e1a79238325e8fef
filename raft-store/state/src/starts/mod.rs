//! Starts a backend for a free key: checks permission, and chooses the template version and the drone.

mod acquire;
mod commands;
mod files;
mod limits;
mod placement;
mod prospect;
mod ranks;
mod template;
mod version;

pub use commands::{Acquire, Start, Starter};
pub use files::{StartFilesReads, Wanted};
pub use limits::*;
pub use prospect::{StartDecision, StartReads};
pub use ranks::{FilesNeed, Need, NeedReads, Rank};
pub use version::{ChoiceKind, VersionChoice, VersionChoiceReads};

pub(crate) use acquire::acquire_for_backend;
pub(crate) use placement::{record_condition, record_start_success};
pub(crate) use template::start_template;
