//! The labels and capacity that a drone offers, by which requests select drones.

use crate::field_error::FieldError;
use crate::limits::{LABEL_BYTES_MAX, LABELS_MAX};
use crate::names::check_text;
use crate::schemas;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// Name-value pairs that the operator chooses.
pub type Labels = BTreeMap<String, String>;

/// The label in which a drone names its `--runtime`.
pub const RUNTIME_LABEL: &str = "holdfast.runtime";

/// The runtime of a drone's backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackendKind {
    Process,
    Container,
}

impl BackendKind {
    /// Returns the kind as a value of `--runtime`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Process => "process",
            Self::Container => "docker",
        }
    }
}

/// The labels and capacity that a drone reports when it registers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode, ToSchema)]
pub struct Offer {
    /// The drone's labels. A request can require drones with certain labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = schemas::Labels)]
    pub labels: Labels,
    /// Maximum number of concurrent backends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_backends: Option<u32>,
}

impl Offer {
    /// Returns true if the drone has every label in `wanted`, with the same value.
    pub fn has(&self, wanted: &Labels) -> bool {
        wanted.iter().all(|(name, value)| self.labels.get(name) == Some(value))
    }

    /// Returns true if the drone can run the `wanted` kind. A drone that names no runtime accepts any kind.
    #[doc(hidden)]
    pub fn may_run(&self, wanted: Option<BackendKind>) -> bool {
        wanted.zip(self.labels.get(RUNTIME_LABEL)).is_none_or(|(wanted, own)| wanted.as_str() == own)
    }

    pub fn has_room(&self, backend_count: u64) -> bool {
        self.max_backends.is_none_or(|max| backend_count < u64::from(max))
    }
}

pub fn check_labels(field: &'static str, labels: &Labels) -> Result<(), FieldError> {
    if labels.len() > LABELS_MAX {
        return Err(FieldError::new(
            field,
            format!("has {} labels, at most {LABELS_MAX} are allowed", labels.len()),
        ));
    }
    for (name, value) in labels {
        if name.is_empty() {
            return Err(FieldError::new(field, "has a label without a name"));
        }
        check_text(field, name, LABEL_BYTES_MAX)?;
        check_text(field, value, LABEL_BYTES_MAX)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(text: &[(&str, &str)]) -> Labels {
        text.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn a_drone_has_all_wanted_labels_or_does_not_fit() {
        let offer = Offer { labels: labels(&[("zone", "a"), ("gpu", "")]), max_backends: Some(2) };
        for (wanted, has) in [
            (&[][..], true),
            (&[("gpu", "")], true),
            (&[("gpu", ""), ("zone", "a")], true),
            (&[("zone", "b")], false),
            (&[("arch", "")], false),
        ] {
            assert_eq!(offer.has(&labels(wanted)), has, "{wanted:?}");
        }
        assert!(offer.has_room(1) && !offer.has_room(2) && Offer::default().has_room(u64::MAX));
    }

    #[test]
    fn labels_are_bounded_text() {
        let many = (0..=LABELS_MAX).map(|n| (n.to_string(), String::new())).collect();
        for bad in [many, labels(&[("", "x")]), labels(&[("a", "\n")]), labels(&[("a", &"x".repeat(257))])] {
            assert!(check_labels("labels", &bad).is_err());
        }
        assert!(check_labels("labels", &labels(&[("é x", &"x".repeat(256))])).is_ok());
    }
}
