//! Fields of a connect that the released types lack. Programs may build or destructure a [`super::ConnectRequest`] or
//! [`ConnectResponse`], so a new field there would break them. In JSON these fields stand beside the released ones.

use super::{ConnectRequest, ConnectResponse, LiveCheck};
use crate::schemas;
use holdfast_types::FieldError;
use holdfast_types::lease::BACKEND_TTL_MS_MIN;
use holdfast_types::names::check_name;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::ops::RangeInclusive;
use utoipa::ToSchema;

/// Values of `token_ttl_ms`: a second to a year.
pub const TOKEN_TTL_MS: RangeInclusive<u64> = 1_000..=366 * 24 * 60 * 60 * 1_000;
/// Values of `key_url_ttl_ms`: a second to 30 days.
pub const KEY_URL_TTL_MS: RangeInclusive<u64> = 1_000..=30 * 24 * 60 * 60 * 1_000;

/// More fields of a [`ConnectRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ConnectOptions {
    /// More fields of its `spawn_config`.
    #[serde(default)]
    #[schema(ignore, value_type = Object)]
    pub spawn_config: Option<SpawnOptions>,
    /// Ours: how long the connection token is valid, in milliseconds; by default an hour. A longer lifetime needs format level 2.
    /// Rejected if the backend has a static token.
    #[serde(default)]
    #[schema(minimum = 1000, maximum = 31_622_400_000_u64)]
    pub token_ttl_ms: Option<u64>,
    /// Ours: the template to start if the key is free, in place of `spawn_config`. Needs format level 2.
    #[serde(default)]
    #[schema(value_type = Option<schemas::TemplateName>)]
    pub template: Option<String>,
    /// Ours: requests a `key_url` that is valid for this many milliseconds. Needs a `template` with a `key_domain`.
    #[serde(default)]
    #[schema(minimum = 1000, maximum = 2_592_000_000_u64)]
    pub key_url_ttl_ms: Option<u64>,
}

/// More fields of a [`super::SpawnConfig`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SpawnOptions {
    /// Ours: the longest time for which a dead machine blocks the key; by default the cluster's expiry. A TTL above the cluster's
    /// ceiling is lowered to it. Needs format level 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::BackendTtlMs>)]
    pub ttl_ms: Option<u64>,
    /// Ours: a ready backend that fails this check is terminated. Drones of 1f9606c ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live: Option<LiveCheck>,
}

impl ConnectOptions {
    /// Gives the key of a new backend this ttl, in milliseconds.
    #[must_use]
    pub fn with_ttl_ms(mut self, ttl_ms: Option<u64>) -> Self {
        self.spawn_config.get_or_insert_default().ttl_ms = ttl_ms;
        self
    }

    /// Gives a new backend this liveness check.
    #[must_use]
    pub fn with_live(mut self, live: Option<LiveCheck>) -> Self {
        self.spawn_config.get_or_insert_default().live = live;
        self
    }

    /// Gives the connection token this life, in milliseconds.
    #[must_use]
    pub fn with_token_ttl_ms(mut self, token_ttl_ms: Option<u64>) -> Self {
        self.token_ttl_ms = token_ttl_ms;
        self
    }

    /// Connects by this template, in place of a `spawn_config`.
    #[must_use]
    pub fn with_template(mut self, template: Option<String>) -> Self {
        self.template = template;
        self
    }

    /// Asks for a key URL with this life, in milliseconds.
    #[must_use]
    pub fn with_key_url_ttl_ms(mut self, key_url_ttl_ms: Option<u64>) -> Self {
        self.key_url_ttl_ms = key_url_ttl_ms;
        self
    }

    /// The ttl that is asked for.
    pub fn ttl_ms(&self) -> Option<u64> {
        self.spawn_config.as_ref()?.ttl_ms
    }

    /// The liveness check that is asked for.
    pub fn live(&self) -> Option<&LiveCheck> {
        self.spawn_config.as_ref()?.live.as_ref()
    }

    /// The name of a field that these options add to `request`, if there is any.
    pub fn field_added_to(&self, request: &ConnectRequest) -> Option<&'static str> {
        let spawns = request.spawn_config.is_some();
        [
            ("spawn_config.ttl_ms", spawns && self.ttl_ms().is_some()),
            ("spawn_config.live", spawns && self.live().is_some()),
            ("template", self.template.is_some()),
            ("key_url_ttl_ms", self.key_url_ttl_ms.is_some()),
            ("token_ttl_ms", self.token_ttl_ms.is_some()),
        ]
        .into_iter()
        .find_map(|(field, is_added)| is_added.then_some(field))
    }

    /// Checks every field.
    pub fn check(&self) -> Result<(), FieldError> {
        if let Some(ttl_ms) = self.ttl_ms().filter(|ttl_ms| *ttl_ms < BACKEND_TTL_MS_MIN) {
            let problem = format!("must be at least {BACKEND_TTL_MS_MIN}, got {ttl_ms}");
            return Err(FieldError::new("spawn_config.ttl_ms", problem));
        }
        if let Some(ttl_ms) = self.token_ttl_ms.filter(|ttl_ms| !TOKEN_TTL_MS.contains(ttl_ms)) {
            let problem = format!("must be {TOKEN_TTL_MS:?} (a second to a year), got {ttl_ms}");
            return Err(FieldError::new("token_ttl_ms", problem));
        }
        if let Some(ttl_ms) = self.key_url_ttl_ms.filter(|ttl_ms| !KEY_URL_TTL_MS.contains(ttl_ms)) {
            let problem = format!("must be {KEY_URL_TTL_MS:?} (a second to 30 days), got {ttl_ms}");
            return Err(FieldError::new("key_url_ttl_ms", problem));
        }
        match &self.template {
            Some(template) => check_name("template", template)?,
            None if self.key_url_ttl_ms.is_some() => {
                return Err(FieldError::new(
                    "key_url_ttl_ms",
                    "needs a template, from which the URL starts the key",
                ));
            }
            None => {}
        }
        self.live().map_or(Ok(()), LiveCheck::check)
    }

    /// The body of a connect. Without a `spawn_config` in the request, options of it are left out.
    pub fn body(&self, request: &ConnectRequest) -> Result<Value, serde_json::Error> {
        let mut body = serde_json::to_value(request)?;
        if let (Some(Value::Object(released)), Value::Object(more)) =
            (body.get_mut("spawn_config"), serde_json::to_value(&self.spawn_config)?)
        {
            released.extend(more);
        }
        let more = [
            ("token_ttl_ms", self.token_ttl_ms.map(Value::from)),
            ("template", self.template.as_deref().map(Value::from)),
            ("key_url_ttl_ms", self.key_url_ttl_ms.map(Value::from)),
        ];
        if let Value::Object(released) = &mut body {
            released.extend(more.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))));
        }
        Ok(body)
    }
}

/// The response to a connect request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Connected {
    /// The backend, and how to reach it.
    #[serde(flatten)]
    pub backend: ConnectResponse,
    /// Ours: the TTL of the key in milliseconds, as set by the connect request that started the backend. Controllers of 1f9606c
    /// omit it, and ignore `ttl_ms`, `live` and `token_ttl_ms` in a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// Ours: when the connection token expires, in milliseconds of cluster time. Absent for a static token, which never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_expires_at_ms: Option<u64>,
    /// Ours: echoes the `template` of the request. Controllers of 1f9606c ignore that field, and omit this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// Ours: a URL that belongs to the key, and starts the template whenever the key is free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_url: Option<String>,
    /// Ours: when the key URL expires, in milliseconds of cluster time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_url_expires_at: Option<u64>,
}

impl From<ConnectResponse> for Connected {
    fn from(backend: ConnectResponse) -> Self {
        Self {
            backend,
            ttl_ms: None,
            token_expires_at_ms: None,
            template: None,
            key_url: None,
            key_url_expires_at: None,
        }
    }
}
