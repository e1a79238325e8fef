//! The bodies of `/ctrl/tokens` and `/ctrl/key/revoke` in version 0.3.

use super::{convert, unchecked};
use holdfast_api::{AccessGrant, AccessRole, FieldError, access_tokens as today, schemas};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateAccessToken {
    pub name: String,
    pub role: AccessRole,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drone: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
}

impl CreateAccessToken {
    pub fn grant(&self) -> AccessGrant {
        AccessGrant { role: self.role, drone: self.drone.clone(), namespace: self.namespace.clone() }
    }

    pub fn check(&self) -> Result<(), FieldError> {
        convert::<today::CreateAccessToken>(self).map_err(unchecked)?.check()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Restriction {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub templates: Option<Vec<String>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessTokenInfo {
    pub name: String,
    #[serde(flatten)]
    pub grant: AccessGrant,
    pub created_at: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreatedAccessToken {
    pub secret: String,
    #[serde(flatten)]
    pub token: AccessTokenInfo,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct AccessTokenPage {
    pub tokens: Vec<AccessTokenInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessInfo {
    pub auth: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(flatten)]
    #[schema(value_type = schemas::CallerGrant)]
    pub grant: Option<AccessGrant>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeKeyTokens {
    pub name: String,
    #[serde(default)]
    pub namespace: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
}
