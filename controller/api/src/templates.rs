//! Bodies of `/ctrl/templates`, and of the routes that keep a key running or issue key URLs.

use crate::http::SpawnConfig;
use crate::key_settings::check_variable;
use crate::limits::KEY_NAMESPACE_BYTES_MAX;
use crate::schemas;
use holdfast_types::builders;
use holdfast_types::files::SaveId;
use holdfast_types::names::check_text;
use holdfast_types::{BackendStatus, FieldError, KeyConfig};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use utoipa::openapi::schema::AdditionalProperties;
use utoipa::openapi::{Object, RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

/// Largest template, in bytes of JSON.
pub const TEMPLATE_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of templates that one access token can name.
pub const TEMPLATES_PER_TOKEN_MAX: usize = 64;
/// Maximum number of `allowed_origins` of one template.
pub const ALLOWED_ORIGINS_MAX: usize = 32;

/// A `spawn_config` to store, of at most 65536 bytes.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
pub struct TemplateConfig {
    /// The configuration with which the template's backends are started.
    #[serde(flatten)]
    pub spawn: SpawnConfig,
    /// `HOST[:PORT]` under which the template's key URLs are served; by default the controller's
    /// `--default-key-domain`. It must not be under a cluster's name.
    pub key_domain: Option<String>,
    /// Exact origins, such as `https://app.example.com`, whose pages may frame and call the template's key
    /// URLs. None may be under a key domain or a cluster's name.
    #[schema(value_type = Option<Vec<schemas::Origin>>, max_items = 32)]
    pub allowed_origins: Option<Vec<String>>,
    /// The only namespaces whose keys may use the template; by default all. An access token restricted to one
    /// namespace may start the template only if this lists that namespace, or the token names the template.
    #[schema(value_type = Option<Vec<schemas::Namespace>>, min_items = 1)]
    pub namespaces: Option<Vec<String>>,
    /// Whether access tokens with the role `connect` may save, checkpoint, restore and copy the files of the
    /// keys that last ran this template. Requires the `files` setting.
    pub checkpoints: Option<bool>,
    /// The per-key variables (POST `/ctrl/key/env`) that a backend receives. They override those in `env`.
    #[schema(value_type = Option<Vec<schemas::KeyVariable>>)]
    pub key_env: Option<Vec<String>>,
    /// Whether `connect` tokens may add and remove host names for the template's keys.
    pub hosts: Option<bool>,
    /// The id of code that was uploaded for this template. If the field is absent the current code is kept,
    /// and `null` removes it.
    #[serde(default, deserialize_with = "crate::code::read_id")]
    #[schema(value_type = Option<String>)]
    pub code: Option<SaveId>,
}

const _: () = assert!(TEMPLATE_BYTES_MAX == 65_536 && ALLOWED_ORIGINS_MAX == 32, "TemplateConfig names them");

impl TemplateConfig {
    /// The fields of a `spawn_config` that belong to a single backend, and so are not allowed in a template.
    pub const EXCLUDED_FIELDS: [&str; 3] = ["id", "subdomain", "use_static_token"];

    /// Returns the schema as one flat object, which unlike the derived schema can forbid extra fields.
    pub fn flat_schema() -> Object {
        let mut flat = Object::new();
        flat.additional_properties = Some(Box::new(AdditionalProperties::FreeForm(false)));
        if let RefOr::T(Schema::AllOf(derived)) = Self::schema() {
            flat.description = derived.description;
            for part in derived.items.into_iter().chain([SpawnConfig::schema()]) {
                if let RefOr::T(Schema::Object(part)) = part {
                    flat.properties.extend(part.properties);
                    flat.required.extend(part.required);
                }
            }
        }
        flat.properties.retain(|name, _| !Self::EXCLUDED_FIELDS.contains(&name.as_str()));
        flat
    }

    /// Reads a template from a controller's response. Values from a newer controller that this version cannot
    /// read are dropped, except that an unreadable `files` counts as `true`.
    pub fn of_shown(shown: &Value) -> Self {
        let mut readable = json!({"executable": {}});
        for (name, value) in shown.as_object().into_iter().flatten() {
            if Self::deserialize(json!({"executable": {}, name: value})).is_ok() {
                readable[name] = value.clone();
            } else if name == "files" {
                readable[name] = true.into();
            }
        }
        Self::deserialize(readable).unwrap_or_default()
    }

    /// Returns whether keys in `namespace` may use the template.
    pub fn serves(&self, namespace: &str) -> bool {
        self.namespaces.as_ref().is_none_or(|only| only.iter().any(|it| it == namespace))
    }

    /// Returns whether the template's keys keep data (`files` or a `mount`) that a new version could migrate.
    pub fn has_own_data(&self) -> bool {
        self.spawn.files.is_some() || self.spawn.has_mount()
    }

    /// Checks every field that can be checked without the controller's settings.
    pub fn check(&self) -> Result<(), FieldError> {
        self.spawn.check()?;
        if self.checkpoints == Some(true) && self.spawn.files.is_none() {
            return Err(FieldError::new("checkpoints", "are saves of a key's files, so they need `files`"));
        }
        self.key_env.iter().flatten().try_for_each(|name| check_variable("key_env", name))?;
        if self.namespaces.as_ref().is_some_and(Vec::is_empty) {
            return Err(FieldError::new("namespaces", "must not be empty; omit it to serve all namespaces"));
        }
        self.namespaces
            .iter()
            .flatten()
            .try_for_each(|it| check_text("namespaces", it, KEY_NAMESPACE_BYTES_MAX))
    }
}

/// The template of a backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StartedFrom {
    /// The template that the backend was started from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// The template version that the backend was started from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template_version: Option<u64>,
}

/// A stored, named `spawn_config`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TemplateInfo {
    /// The template's name.
    pub name: String,
    /// The log index of the template's last write.
    pub version: u64,
    /// The number of keys kept running with the template. Hidden from callers restricted to one namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_keys: Option<u64>,
    /// The stored configuration, with `cluster`, any `key_domain`, and `probe_as_visitor`, `files.save` and `files.home`
    /// filled in where they apply. Only administrators see the values of `env` and
    /// `credentials`; others get `null` for each. A token that is restricted to one namespace does not see `namespaces`.
    #[schema(value_type = Object)]
    pub spawn_config: Value,
    /// The settings, such as `files.save`, that have an unsafe value because 0.7 or an earlier release stored the
    /// template without them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub old_defaults: Vec<String>,
}

/// One page of templates.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct TemplatePage {
    /// The templates on this page.
    pub templates: Vec<TemplateInfo>,
    /// Pass as `cursor` for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// POST `/ctrl/key/keep`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeepKey {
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
    /// The template to start whenever the key is free.
    #[schema(value_type = schemas::TemplateName)]
    pub template: String,
}

/// POST `/ctrl/key/url`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct KeyUrlRequest {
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
    /// The template that the URL starts. It needs a `key_domain`.
    #[schema(value_type = schemas::TemplateName)]
    pub template: String,
    /// How long the URL is valid, in milliseconds.
    #[schema(minimum = 1000, maximum = 2_592_000_000_u64)]
    pub ttl_ms: u64,
    /// The user named in the URL's token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::User>)]
    pub user: Option<String>,
    /// Passed to the backend with each request. At most 2 KiB of JSON.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    #[schema(value_type = schemas::UserData)]
    pub auth: Map<String, Value>,
}

impl KeyUrlRequest {
    /// Creates a request for a URL for the key `name` in the default namespace.
    pub fn new(name: impl Into<String>, template: impl Into<String>, ttl_ms: u64) -> Self {
        Self { name: name.into(), template: template.into(), ttl_ms, ..Self::default() }
    }

    builders! {
        with_namespace(namespace: impl Into<String>) = namespace.into();
        with_tag(tag: impl Into<String>) = tag.into();
        with_user(user: impl Into<String>) = Some(user.into());
        with_auth(auth: Map<String, Value>) = auth;
    }
}

/// The response of POST `/ctrl/key/url`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyUrlInfo {
    /// The key URL. A request to it starts the key if the key is free.
    pub key_url: String,
    /// When the URL expires, in milliseconds of cluster time.
    pub expires_at: u64,
}

/// POST `/ctrl/key/revoke`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RevokeKeyTokens {
    /// The key's name.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default)]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// The user whose key URLs and connection tokens are revoked; all users if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::User>)]
    pub user: Option<String>,
    /// Ignored, since every revocation closes connections. Release 0.7 closes them only if this is `true`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub close_connections: bool,
}

impl RevokeKeyTokens {
    /// Creates a request to revoke all users' tokens for the key `name` in the default namespace.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), close_connections: true, ..Self::default() }
    }

    builders! {
        with_namespace(namespace: impl Into<String>) = namespace.into();
        with_user(user: impl Into<String>) = Some(user.into());
        with_close_connections(close_connections: bool) = close_connections;
    }
}

/// A key that is kept running, or whose starts are suspended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeptKeyInfo {
    /// The key.
    #[serde(flatten)]
    pub key: KeyConfig,
    /// The template to start whenever the key is free; absent if it is only suspended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// Whether `prevent-renewal` has suspended the key's starts.
    pub suspended: bool,
    /// Whether the key is currently held.
    pub held: bool,
    /// The backend that holds the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<KeptBackend>,
    /// How many backends in a row terminated within 10 s of starting, or failed before they were ready. The
    /// backoff before the next start grows with this count.
    pub quick_ends: u32,
    /// The most recently terminated backend. Its status and output show why it terminated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backend: Option<String>,
    /// For a free key, the milliseconds of backoff that remain before its next start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub starts_in_ms: Option<u64>,
    /// Why the key is not running, in human-readable form. Absent if a ready backend or a lock holder has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// How many of the latest backends in a row exited or failed soon after their start.
    #[serde(default)]
    pub crashes: u32,
    /// Whether the key is kept running only because its alarm is due.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub by_alarm: bool,
}

/// The backend that holds a key which is kept running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeptBackend {
    /// The backend's id.
    pub id: String,
    /// The cluster that the backend was scheduled in.
    pub cluster: String,
    /// The drone that the backend was scheduled to.
    pub drone: String,
    /// The backend's status.
    pub status: BackendStatus,
    /// Whether the backend's termination was requested or has begun.
    pub ending: bool,
    /// Milliseconds since the backend was scheduled.
    pub age_ms: u64,
    /// The template and version that the backend was started from.
    #[serde(flatten)]
    pub from: StartedFrom,
}

/// One page of GET `/ctrl/keys/kept`. With a filter a page can be empty even if more follow.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeptKeyPage {
    /// The keys on this page, each of which is kept running or suspended.
    pub keys: Vec<KeptKeyInfo>,
    /// Pass as `cursor` for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_only_a_newer_version_can_read_hides_no_other() {
        let shown = json!({"executable": {}, "files": {"new": 1}, "allow": ["new"], "namespaces": ["a"]});
        let config = TemplateConfig::of_shown(&shown);
        assert!(config.has_own_data() && config.serves("a") && !config.serves("b"));
        assert!(!TemplateConfig::of_shown(&Value::Null).has_own_data());
    }
}
