//! Request bodies and drone socket messages for alarms, which start a key at a wall-clock time.

use crate::schemas;
use holdfast_types::builders;
use holdfast_types::{FieldError, KeyConfig};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use utoipa::ToSchema;

/// The largest [`AlarmTime::in_seconds`]: 100 years.
pub const IN_SECONDS_MAX: f64 = 100.0 * 366.0 * 86_400.0;
/// The last millisecond that RFC 3339 can express in UTC.
const AT_MS_MAX: u64 = 253_402_300_799_999;
const NANOS_PER_MS: u128 = 1_000_000;

/// When an alarm is due. Exactly one field must be given.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AlarmTime {
    /// Seconds from now, which may have a fraction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_seconds: Option<f64>,
    /// An RFC 3339 time, such as `2027-01-31T12:00:00Z`. A time in the past is due immediately.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
}

impl AlarmTime {
    /// Creates an alarm time that is `seconds` from now.
    pub fn in_seconds(seconds: f64) -> Self {
        Self { in_seconds: Some(seconds), at: None }
    }

    /// Creates an alarm time from an RFC 3339 timestamp.
    pub fn at(time: impl Into<String>) -> Self {
        Self { in_seconds: None, at: Some(time.into()) }
    }

    /// Returns the Unix time in milliseconds, given `now_ms`. Rounds up, so an alarm is never early.
    pub fn resolve(&self, now_ms: u64) -> Result<u64, FieldError> {
        match (self.in_seconds, &self.at) {
            (Some(seconds), None) if (0.0..=IN_SECONDS_MAX).contains(&seconds) => {
                Ok(now_ms.saturating_add((seconds * 1000.0).ceil() as u64))
            }
            (Some(seconds), None) => Err(FieldError::new(
                "in_seconds",
                format!("must be 0..={IN_SECONDS_MAX} (100 years), got {seconds:?}"),
            )),
            (None, Some(at)) => parse_time(at).ok_or_else(|| {
                let at: String = at.chars().take(64).collect();
                let example = "such as 2027-01-31T12:00:00Z";
                FieldError::new(
                    "at",
                    format!("must be an RFC 3339 time with an offset, {example}, got {at:?}"),
                )
            }),
            (Some(_), Some(_)) => Err(FieldError::new("in_seconds", "cannot be given together with `at`")),
            (None, None) => Err(FieldError::new("in_seconds", "or `at` is required")),
        }
    }
}

fn parse_time(text: &str) -> Option<u64> {
    let nanos = OffsetDateTime::parse(text.trim(), &Rfc3339).ok()?.unix_timestamp_nanos();
    u64::try_from(nanos.max(0).unsigned_abs().div_ceil(NANOS_PER_MS)).ok().filter(|ms| *ms <= AT_MS_MAX)
}

/// Formats `unix_ms` as RFC 3339 in UTC, omitting a zero fraction.
pub fn rfc3339(unix_ms: u64) -> String {
    let nanos = u128::from(unix_ms.min(AT_MS_MAX)) * NANOS_PER_MS;
    let time = OffsetDateTime::from_unix_timestamp_nanos(nanos.cast_signed());
    time.ok().and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_default()
}

/// POST `/ctrl/key/wake`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct WakeKey {
    /// The key's name.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default)]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// The tag with which the key is acquired.
    #[serde(default)]
    #[schema(value_type = schemas::Tag)]
    pub tag: String,
    /// The template to start. Its `allow` must include `alarm`.
    #[schema(value_type = schemas::TemplateName)]
    pub template: String,
    /// Seconds from now, which may have a fraction. Give either this or `at`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 0, maximum = 3_162_240_000_u64)]
    pub in_seconds: Option<f64>,
    /// An RFC 3339 time, such as `2027-01-31T12:00:00Z`. A time in the past is due immediately.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(format = DateTime)]
    pub at: Option<String>,
}

impl WakeKey {
    /// Creates a request to wake the key `name` in the default namespace.
    pub fn new(name: impl Into<String>, template: impl Into<String>, time: AlarmTime) -> Self {
        let AlarmTime { in_seconds, at } = time;
        Self { name: name.into(), template: template.into(), in_seconds, at, ..Self::default() }
    }

    builders! {
        with_namespace(namespace: impl Into<String>) = namespace.into();
        with_tag(tag: impl Into<String>) = tag.into();
    }

    /// Returns the key to wake.
    pub fn key(&self) -> KeyConfig {
        KeyConfig { name: self.name.clone(), namespace: self.namespace.clone(), tag: self.tag.clone() }
    }

    /// Returns when to wake the key.
    pub fn time(&self) -> AlarmTime {
        AlarmTime { in_seconds: self.in_seconds, at: self.at.clone() }
    }
}

/// The alarm of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct AlarmInfo {
    /// When the alarm is due, in RFC 3339 and UTC.
    #[schema(format = DateTime)]
    pub at: String,
    /// Whether the leader has recorded the alarm as due. It then starts the key whenever the key is free.
    pub due: bool,
    /// The template that the alarm starts.
    pub template: String,
    /// The key's backend has cleared the alarm, but its files are not saved yet. The alarm starts the key
    /// only if those files are lost. A backend never sees such an alarm on its socket.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_save: bool,
}

/// A drone's idempotent alarm request for a backend. It gets no reply if the drone's connection ends first.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AlarmQuery {
    /// The id of the requesting backend.
    pub backend: String,
    /// The backend's fencing token.
    pub token: u64,
    /// The requested operation.
    pub action: AlarmAction,
}

/// The operation of an [`AlarmQuery`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AlarmAction {
    /// Reads the key's alarm linearizably.
    Read {},
    /// Replies once the key's alarm is due; the reply may be stale on arrival. Replaces the backend's earlier
    /// wait, which then gets no reply.
    Wait {},
    /// Sets, moves or deletes the alarm. The reply comes after the commit.
    Change {
        /// Increases with each request of the backend, even across drone restarts. A change is ignored unless
        /// its number is the highest so far, so a delayed proposal cannot undo a later request.
        sequence: u64,
        /// The new alarm time, or `None` to delete the alarm.
        time: Option<AlarmTime>,
    },
}

/// Why an [`AlarmQuery`] failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AlarmFailure {
    /// The backend does not hold its key any more. Nothing was changed.
    #[error("this backend no longer holds its key")]
    NotHolder,
    /// Nothing was changed, and another attempt would fail too.
    #[error("{0}")]
    Refused(String),
    /// The request may or may not have taken effect. Another attempt may succeed.
    #[error("{0}")]
    Failed(String),
}

/// The reply to an [`AlarmQuery`]: the key's alarm, if it has one.
pub type AlarmReply = Result<Option<AlarmInfo>, AlarmFailure>;

/// Maximum number of outstanding alarm reads and changes per session. Waits are not counted.
pub const QUERIES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_rounded_up_and_shown_in_utc() {
        for (time, shown) in [
            (AlarmTime::in_seconds(0.0), "1970-01-01T00:00:05Z"),
            (AlarmTime::in_seconds(1.2501), "1970-01-01T00:00:06.251Z"),
            (AlarmTime::at("2024-02-29T14:34:56.000001+02:00"), "2024-02-29T12:34:56.001Z"),
            (AlarmTime::at(" 2024-02-29t12:34:56z\n"), "2024-02-29T12:34:56Z"),
            (AlarmTime::at("1969-01-01T00:00:00Z"), "1970-01-01T00:00:00Z"),
        ] {
            assert_eq!(time.resolve(5_000).map(rfc3339).as_deref(), Ok(shown));
        }
    }

    #[test]
    fn a_wrong_time_names_its_field() {
        let both = AlarmTime { in_seconds: Some(1.0), ..AlarmTime::at("2024-02-29T12:34:56Z") };
        let seconds = [-1.0, 1e300, f64::NAN].map(AlarmTime::in_seconds);
        for time in seconds.into_iter().chain([both, AlarmTime::default()]) {
            assert_eq!(time.resolve(0).unwrap_err().field, "in_seconds", "{time:?}");
        }
        for at in ["", "tomorrow", "2024-02-29T12:34:56", "2023-02-29T12:34:56Z", "9999-12-31T23:59:59-01:00"]
        {
            assert_eq!(AlarmTime::at(at).resolve(0).unwrap_err().field, "at", "{at:?}");
        }
    }
}
