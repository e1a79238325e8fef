//! The last versions of a template, and the trial of a new one.

use super::records::Template;
use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_tables::codec::OneVersion;
use holdfast_types::KeyConfig;

appended_field!(TemplateVersion, stands_for: Option<u64>, unproven: Option<Unproven>);

impl OneVersion for Trial {}

/// `template_versions/{name}\0{version}`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TemplateVersion {
    pub template: Template,
    /// `None` if it was stored below format level 3.
    pub stored_at_ms: Option<u64>,
    pub state: VersionState,
    /// Set if an automatic rollback has stored it: the version whose place it takes. Keys that have served with a later one keep that.
    pub stands_for: Option<u64>,
    /// Set from format level 6 on if it became current without a trial, until one of its backends has worked.
    pub unproven: Option<Unproven>,
}

impl TemplateVersion {
    /// The backend and the cause, if the version has failed, or if a start has and none has worked.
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
    /// Its first failure. If no backend works before another version is released, it has [failed](VersionState::Failed).
    Failing {
        backend_id: String,
        cause: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum VersionState {
    /// All starts get this version, or once did.
    Released,
    OnTrial,
    /// Its trial was cancelled, or another version was stored meanwhile.
    Withdrawn,
    /// The version failed its trial, was rolled back as broken, or was replaced after all of its starts had failed.
    Failed {
        /// The last backend that showed it.
        backend_id: Option<String>,
        /// For people.
        cause: String,
    },
}

/// `trials/{name}`: one backend at a time gets a new version, while all other starts get the current one.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Trial {
    pub version: u64,
    /// The only key that tries it. `None` leaves that to whichever key starts next.
    pub key: Option<KeyConfig>,
    /// The version passes once a backend has been ready for so long.
    pub watch_ms: u64,
    /// The backend that tries it now.
    pub backend_id: Option<String>,
    /// The weight of the failures so far.
    pub strikes: u32,
}
