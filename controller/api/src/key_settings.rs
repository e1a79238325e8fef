//! Bodies for a key's variables and host names, and for the list of all keys.

use crate::alarms::AlarmInfo;
use crate::certificates::CertificateInfo;
use crate::schemas;
use holdfast_types::names::check_subdomain;
use holdfast_types::{FieldError, builders};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

const VARIABLE_BYTES_MAX: usize = 128;
/// Longest name in the DNS.
const HOST_BYTES_MAX: usize = 253;

/// Checks the name of a key's variable.
pub fn check_variable(field: &'static str, name: &str) -> Result<(), FieldError> {
    let is_valid = name.len() <= VARIABLE_BYTES_MAX
        && name.starts_with(|first: char| !first.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if is_valid {
        return Ok(());
    }
    // Show only the text before `=`, because the value may be a secret.
    let shown = name.split('=').next().unwrap_or_default();
    let problem = format!(
        "has the name {shown:.64?}; a variable's name has up to {VARIABLE_BYTES_MAX} letters, digits and '_', and begins with no digit"
    );
    Err(FieldError::new(field, problem))
}

/// Returns whether `host` is valid for a key: a lower-case DNS name with a dot, and not an IP address.
pub fn is_host_name(host: &str) -> bool {
    host.len() <= HOST_BYTES_MAX
        && host.rsplit_once('.').is_some_and(|(_, top)| !top.bytes().all(|byte| byte.is_ascii_digit()))
        && host.split('.').all(|label| check_subdomain("host", label).is_ok())
        && !host.bytes().any(|byte| byte.is_ascii_uppercase())
}

/// Returns whether `host` is the cluster's host name or a subdomain of it. Both are given without a port.
/// Names like `a.b.localhost` do not belong to the cluster `localhost`, so keys can have them without DNS.
pub fn belongs_to_cluster(host: &str, cluster: &str) -> bool {
    let Some(before) = host.strip_suffix(cluster) else { return false };
    before.is_empty()
        || before.strip_suffix('.').is_some_and(|sub| cluster != "localhost" || !sub.contains('.'))
}

/// POST `/ctrl/key/env`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ChangeKeyEnv {
    /// The key's name.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default)]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// The variables to set. `null` removes a variable, and unlisted variables are unchanged.
    #[schema(value_type = schemas::KeyVariables)]
    pub env: BTreeMap<String, Option<String>>,
}

impl ChangeKeyEnv {
    /// Creates an empty change for the key `name` in the default namespace.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), ..Self::default() }
    }

    builders! {
        with_namespace(namespace: impl Into<String>) = namespace.into();
    }

    /// Sets a variable.
    #[must_use]
    pub fn set(mut self, variable: impl Into<String>, value: impl Into<String>) -> Self {
        self.env.insert(variable.into(), Some(value.into()));
        self
    }

    /// Removes a variable.
    #[must_use]
    pub fn unset(mut self, variable: impl Into<String>) -> Self {
        self.env.insert(variable.into(), None);
        self
    }
}

/// The response of GET `/ctrl/key/env`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyEnv {
    /// The key's variables. Only administrators see the values; others get `null` for each.
    #[schema(value_type = schemas::KeyVariables)]
    pub env: BTreeMap<String, Option<String>>,
}

/// A host name whose requests go to a key, and start it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct KeyHost {
    /// A DNS name without a port, such as `acme.example.net`.
    #[schema(value_type = schemas::HostName)]
    pub host: String,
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
    /// The template that a request starts.
    #[schema(value_type = schemas::TemplateName)]
    pub template: String,
    /// Whether requests need no token. If false, they need a key URL token.
    #[serde(default)]
    pub public: bool,
    /// In listings, the certificate that covers the name. Absent if proxies have only their `--tls-cert`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateInfo>,
}

impl KeyHost {
    /// Creates a host that requires a token, for the key `name` in the default namespace.
    pub fn new(host: impl Into<String>, name: impl Into<String>, template: impl Into<String>) -> Self {
        Self { host: host.into(), name: name.into(), template: template.into(), ..Self::default() }
    }

    builders! {
        with_namespace(namespace: impl Into<String>) = namespace.into();
        with_tag(tag: impl Into<String>) = tag.into();
        with_public(public: bool) = public;
    }
}

/// One page of GET `/ctrl/hosts`. It can be empty even if more follow.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct HostPage {
    /// The host names on this page.
    pub hosts: Vec<KeyHost>,
    /// Pass as `cursor` for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// A key that is held, or for which the cluster stores any data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KnownKey {
    /// The key's name.
    pub name: String,
    /// The key's namespace.
    pub namespace: String,
    /// The id of the backend, or the name of the program, that holds the key. Absent while the key is free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// For a key that is kept running, the template that it is started from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<String>,
    /// Whether starts of the key are suspended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspended: bool,
    /// Why the key's last backend failed to start, in human-readable form. Absent while the key is held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// The size of the key's last save, in bytes. Absent if it has no files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The key's alarm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alarm: Option<AlarmInfo>,
    /// The key's host names.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// The names of the key's variables.
    #[serde(default)]
    pub env: Vec<String>,
}

/// One page of GET `/ctrl/keys/all`. It can be empty even if more follow.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KnownKeyPage {
    /// The keys on this page.
    pub keys: Vec<KnownKey>,
    /// Pass as `cursor` for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_name_is_a_dns_name_with_a_dot() {
        for good in ["acme.example.net", "xn--bcher-kva.example", "a.b", "1.example"] {
            assert!(is_host_name(good), "{good}");
        }
        for bad in
            ["", "proxy", "10.0.0.1", "a.example:443", "a..b", "*.example.net", "A.example", "a.b/", "[::1]"]
        {
            assert!(!is_host_name(bad), "{bad}");
        }
    }

    #[test]
    fn a_cluster_has_all_names_below_its_own_except_for_the_deeper_ones_of_localhost() {
        let hosts = ["apps.example", "a.apps.example", "a.b.apps.example", "myapps.example"];
        assert_eq!(hosts.map(|host| belongs_to_cluster(host, "apps.example")), [true, true, true, false]);
        let hosts = ["localhost", "a.localhost", "a.keys.localhost"];
        assert_eq!(hosts.map(|host| belongs_to_cluster(host, "localhost")), [true, true, false]);
    }

    #[test]
    fn the_error_about_a_variable_shows_no_value() {
        assert_eq!(check_variable("env", "_Secret_2"), Ok(()));
        for bad in ["", "2FA", "A B", "A=hunter2", "É"] {
            assert!(!check_variable("env", bad).unwrap_err().problem.contains("hunter2"));
        }
    }
}
