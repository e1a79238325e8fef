//! The records of templates, their versions and their trials. The commands that change them are in `deploys`.

mod key_version_records;
mod key_versions;
mod limits;
mod reads;
mod records;
mod version_reads;
mod version_records;
mod versions;

pub use key_version_records::{KeyVersions, LastSave, Setback, VersionPeriod};
pub use key_versions::{KeyVersionReads, PinnedKey};
pub use limits::*;
pub use reads::TemplateReads;
pub use records::{Template, TemplateCounts, TemplateRecord};
pub use version_reads::VersionReads;
pub use version_records::{TemplateVersion, Trial, Unproven, VersionState};

pub(crate) use key_versions::change_key_versions;
pub(crate) use version_reads::was_failing;
pub(crate) use versions::{add_version, close_trial, delete_versions, put_counts, put_trial, put_version};
