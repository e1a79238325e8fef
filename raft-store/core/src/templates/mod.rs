//! Templates, their versions and trials, as they are stored. The commands that change them are in `deploys`.

mod limits;
mod reads;
mod records;
mod version_reads;
mod version_records;
mod versions;

pub use limits::*;
pub use records::{Template, TemplateCounts, TemplateRecord};
pub use version_records::{TemplateVersion, Trial, VersionState};

pub(crate) use version_reads::was_failing;
