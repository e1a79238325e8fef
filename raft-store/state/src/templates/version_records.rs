use super::records::Template;
use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_tables::codec::OneVersion;
use holdfast_types::KeyConfig;

appended_field!(TemplateVersion, stands_for: Option<u64>, unproven: Option<Unproven>);

impl OneVersion for Trial {}

/// `template_versions/{name}\0{version}`: one retained version of a template.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TemplateVersion {
    pub template: Template,
    /// `None` if the version was stored below format level 3.
    pub stored_at_ms: Option<u64>,
    pub state: VersionState,
    /// The original version, if this one is an automatic rollback's copy of it. The copy sorts as the
    /// original, so keys that already run a later version are not moved back.
    pub stands_for: Option<u64>,
    /// Set if the version became current without a trial, until a backend of it works. From format level 6.
    pub unproven: Option<Unproven>,
}

impl TemplateVersion {
    /// Returns the failed backend and the cause, if the version has failed or none of its starts has worked.
    pub fn failure(&self) -> Option<(Option<&str>, &str)> {
        match (&self.state, &self.unproven) {
            (VersionState::Failed { backend_id, cause }, _) => Some((backend_id.as_deref(), cause)),
            (_, Some(Unproven::Failing { backend_id, cause })) => Some((Some(backend_id), cause)),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Unproven {
    Untried,
    /// At least one start has failed, and the fields describe the first failure. The version counts as failed
    /// unless one of its backends works before another version is released.
    Failing {
        backend_id: String,
        cause: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum VersionState {
    /// The version is, or once was, the current version.
    Released,
    OnTrial,
    /// The version's trial was cancelled, or another version was stored during it.
    Withdrawn,
    /// The version failed its trial, was rolled back as broken, or was replaced after all its starts failed.
    Failed {
        /// The last backend that failed with the version.
        backend_id: Option<String>,
        cause: String,
    },
}

/// `trials/{name}`: one backend at a time gets a new version, while all other starts get the current one.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Trial {
    pub version: u64,
    /// The only key that may try the version. `None` means whichever key starts next.
    pub key: Option<KeyConfig>,
    /// How long a backend must be ready for the version to pass.
    pub watch_ms: u64,
    pub backend_id: Option<String>,
    /// The weighted count of the trial's failures. A failure counts less if its drone may be at fault.
    pub strikes: u32,
}
