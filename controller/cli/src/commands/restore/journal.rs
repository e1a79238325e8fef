//! The journal of an unfinished restore, kept on the machine that began it, so that a rerun resumes it.

use crate::common::{CliError, failed};
use crate::machine::layout::{Layout, RESTORE_JOURNAL};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::IpAddr;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct RestoreJournal {
    pub(super) cluster_id: String,
    pub(super) quarantine_ms: u64,
    /// The addresses of the old cluster's other controllers.
    pub(super) controllers: BTreeSet<IpAddr>,
    /// The unreachable controllers, which the operator has confirmed will stay off.
    pub(super) off: BTreeSet<IpAddr>,
    pub(super) origin: String,
    /// Whether the new cluster has started, in which case other responding controllers may be its members.
    pub(super) has_started: bool,
}

impl RestoreJournal {
    pub(super) fn read(layout: &Layout) -> Result<Option<Self>, CliError> {
        let damaged = |error| {
            let path = layout.path(RESTORE_JOURNAL);
            failed!("{} is not valid: {error}. Delete it to begin a new restore", path.display())
        };
        layout.read(RESTORE_JOURNAL)?.map(|text| serde_json::from_str(&text).map_err(damaged)).transpose()
    }

    pub(super) fn write(&self, layout: &Layout) -> Result<(), CliError> {
        layout.write(RESTORE_JOURNAL, &format!("{:#}\n", serde_json::json!(self)))
    }
}
