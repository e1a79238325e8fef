//! Fields of a connect that the released types lack. Programs may build or destructure a [`super::ConnectRequest`] or
//! [`ConnectResponse`], so a new field there would break them. In JSON these fields stand beside the released ones.

use super::{ConnectRequest, ConnectResponse};
use crate::schemas;
use holdfast_types::FieldError;
use holdfast_types::lease::BACKEND_TTL_MS_MIN;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// More fields of a [`ConnectRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct ConnectOptions {
    /// More fields of its `spawn_config`.
    #[serde(default)]
    pub spawn_config: Option<SpawnOptions>,
}

/// More fields of a [`super::SpawnConfig`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SpawnOptions {
    /// Ours: the longest time for which a dead machine blocks the key; by default the cluster's expiry. A ttl above the
    /// cluster's ceiling is lowered to it. Needs format level 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::BackendTtlMs>)]
    pub ttl_ms: Option<u64>,
}

impl ConnectOptions {
    /// Gives the key of a new backend this ttl, in milliseconds.
    #[must_use]
    pub fn with_ttl_ms(mut self, ttl_ms: Option<u64>) -> Self {
        self.spawn_config.get_or_insert_default().ttl_ms = ttl_ms;
        self
    }

    /// The ttl that is asked for.
    pub fn ttl_ms(&self) -> Option<u64> {
        self.spawn_config.as_ref()?.ttl_ms
    }

    /// Checks every field.
    pub fn check(&self) -> Result<(), FieldError> {
        match self.ttl_ms() {
            Some(ttl_ms) if ttl_ms < BACKEND_TTL_MS_MIN => Err(FieldError::new(
                "spawn_config.ttl_ms",
                format!("must be at least {BACKEND_TTL_MS_MIN}, got {ttl_ms}"),
            )),
            _ => Ok(()),
        }
    }

    /// The body of a connect. Without a `spawn_config` in the request, options of it are left out.
    pub fn body(&self, request: &ConnectRequest) -> Result<Value, serde_json::Error> {
        let mut body = serde_json::to_value(request)?;
        if let (Some(Value::Object(released)), Value::Object(more)) =
            (body.get_mut("spawn_config"), serde_json::to_value(&self.spawn_config)?)
        {
            released.extend(more);
        }
        Ok(body)
    }
}

/// The response to a connect.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Connected {
    /// The backend, and how to reach it.
    #[serde(flatten)]
    pub backend: ConnectResponse,
    /// Ours: the ttl of the key in milliseconds, as the connect that started the backend has set it. Controllers of 1f9606c omit
    /// it, and ignore the ttl of a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
}

impl From<ConnectResponse> for Connected {
    fn from(backend: ConnectResponse) -> Self {
        Self { backend, ttl_ms: None }
    }
}
