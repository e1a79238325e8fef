use super::format::key;
use clap::Args;
use holdfast_api::FieldError;
use holdfast_api::http::check_auth_numbers;
use serde_json::{Map, Value};
use std::fmt;
use std::ops::RangeInclusive;

pub(crate) const ANY_MS: RangeInclusive<u64> = 0..=u64::MAX;

#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// Name of the key
    #[arg(value_name = "KEY")]
    pub(crate) name: String,
    /// Namespace of the key
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) namespace: String,
}

impl fmt::Display for KeyArgs {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&key(&self.namespace, &self.name))
    }
}

pub(crate) fn json_object(text: &str) -> Result<Map<String, Value>, FieldError> {
    let object = serde_json::from_str(text).map_err(|error| {
        FieldError::new("auth", format!("must be a JSON object such as {{\"role\":\"editor\"}}: {error}"))
    })?;
    check_auth_numbers(text).map(|()| object)
}
