//! Bodies of `/ctrl/tokens`.

use crate::limits::ACCESS_TOKEN_NAME_BYTES_MAX;
use crate::schemas;
use holdfast_types::builders;
use holdfast_types::names::check_text;
use holdfast_types::{AccessGrant, AccessRole, FieldError};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// POST `/ctrl/tokens`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CreateAccessToken {
    /// A unique name, for display and for the audit log.
    #[schema(value_type = schemas::AccessTokenName)]
    pub name: String,
    /// The role that the token grants.
    pub role: AccessRole,
    /// The drone that may use the token. Required for the `drone` role, and not allowed for others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::DroneName>)]
    pub drone: Option<String>,
    /// The only namespace whose keys the token can access. Only for the roles `connect` and `lock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::Namespace>)]
    pub namespace: Option<String>,
    /// Lifetime in milliseconds of cluster time; if absent, the token never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1)]
    pub expires_in_ms: Option<u64>,
    /// Limits a `connect` token to these templates: it can start, terminate and read only their backends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<schemas::TemplateName>>, min_items = 1, max_items = 64)]
    pub templates: Option<Vec<String>>,
}

impl CreateAccessToken {
    /// Creates a request for a token that never expires and is restricted only by its role.
    pub fn new(name: impl Into<String>, role: AccessRole) -> Self {
        Self { name: name.into(), role, drone: None, namespace: None, expires_in_ms: None, templates: None }
    }

    builders! {
        with_drone(drone: impl Into<String>) = Some(drone.into());
        with_namespace(namespace: impl Into<String>) = Some(namespace.into());
        with_expires_in_ms(expires_in_ms: u64) = Some(expires_in_ms);
        with_templates(templates: Vec<String>) = Some(templates);
    }

    /// Returns the permissions that the token grants.
    pub fn grant(&self) -> AccessGrant {
        AccessGrant { role: self.role, drone: self.drone.clone(), namespace: self.namespace.clone() }
    }

    /// Validates every field except `templates`, whose validity depends on the controller's `--auth` mode.
    pub fn check(&self) -> Result<(), FieldError> {
        if self.name.is_empty() {
            return Err(FieldError::new("name", "must not be empty"));
        }
        check_text("name", &self.name, ACCESS_TOKEN_NAME_BYTES_MAX)?;
        if self.expires_in_ms == Some(0) {
            return Err(FieldError::new("expires_in_ms", "must be at least 1, got 0"));
        }
        self.grant().check()
    }
}

/// An access token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct AccessTokenInfo {
    /// The token's name.
    pub name: String,
    /// The token's role, and the drone or namespace that the token is restricted to.
    #[serde(flatten)]
    pub grant: AccessGrant,
    /// When the token was created, in milliseconds of cluster time.
    pub created_at: u64,
    /// Remaining lifetime in milliseconds; absent if the token never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
    /// Limits a `connect` token to these templates: it can start, terminate and read only their backends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<schemas::TemplateName>>, min_items = 1, max_items = 64)]
    pub templates: Option<Vec<String>>,
}

/// A new access token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct CreatedAccessToken {
    /// The secret to send as `Authorization: Bearer`. It is shown only here.
    pub secret: String,
    /// The token's name, permissions and lifetime.
    #[serde(flatten)]
    pub token: AccessTokenInfo,
}

/// One page of access tokens.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct AccessTokenPage {
    /// The access tokens on this page.
    pub tokens: Vec<AccessTokenInfo>,
    /// Pass as `cursor` for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// GET `/ctrl/access`: the caller's permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessInfo {
    /// The controller's authentication mode: `tokens`, `forward` or `none`.
    pub auth: String,
    /// Name of the caller's access token; absent if the controller does not check tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The caller's permissions; absent if the controller does not check tokens.
    #[serde(flatten)]
    #[schema(value_type = schemas::CallerGrant)]
    pub grant: Option<AccessGrant>,
    /// Limits a `connect` token to these templates: it can start, terminate and read only their backends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<schemas::TemplateName>>, min_items = 1, max_items = 64)]
    pub templates: Option<Vec<String>>,
}
