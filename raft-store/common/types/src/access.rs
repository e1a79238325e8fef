//! The roles and restrictions of access tokens.

use crate::field_error::FieldError;
use crate::limits::KEY_NAMESPACE_BYTES_MAX;
use crate::names::{check_drone_name, check_text};
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::str::FromStr;
use utoipa::ToSchema;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum AccessRole {
    /// May do everything.
    Admin,
    /// May connect to keys, and read and terminate their backends.
    Connect,
    /// May open the WebSocket of one drone.
    Drone,
    /// May open the WebSockets of proxies and DNS servers.
    Proxy,
    /// May read everything except secrets and backends' output.
    Read,
    /// May acquire, watch and stop locks.
    Lock,
}

impl AccessRole {
    pub const ALL: [Self; 6] = [Self::Admin, Self::Connect, Self::Drone, Self::Proxy, Self::Read, Self::Lock];

    /// Returns the role's name in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Connect => "connect",
            Self::Drone => "drone",
            Self::Proxy => "proxy",
            Self::Read => "read",
            Self::Lock => "lock",
        }
    }
}

impl FromStr for AccessRole {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        Self::ALL.into_iter().find(|role| role.as_str() == text).ok_or_else(|| {
            let all = Self::ALL.map(Self::as_str).join(", ");
            FieldError::new("role", format!("must be one of {all}, got {text:?}"))
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, ToSchema)]
pub struct AccessGrant {
    pub role: AccessRole,
    /// The only drone that may use the token. Always set for the `drone` role, and never for others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drone: Option<String>,
    /// The only namespace whose keys the token can access. Only for the roles `connect` and `lock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
}

impl AccessGrant {
    pub const ADMIN: Self = Self { role: AccessRole::Admin, drone: None, namespace: None };

    pub fn check(&self) -> Result<(), FieldError> {
        let only = |field, role: &str| {
            Err(FieldError::new(field, format!("can only be given with the role {role}")))
        };
        match (self.role, &self.drone) {
            (AccessRole::Drone, Some(drone)) => check_drone_name("drone", drone)?,
            (AccessRole::Drone, None) => {
                return Err(FieldError::new("drone", "is missing: each drone has a token of its own"));
            }
            (_, Some(_)) => return only("drone", "drone"),
            (_, None) => {}
        }
        match (self.role, &self.namespace) {
            (AccessRole::Connect | AccessRole::Lock, Some(namespace)) => {
                check_text("namespace", namespace, KEY_NAMESPACE_BYTES_MAX)
            }
            (_, Some(_)) => only("namespace", "connect or lock"),
            (_, None) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A restriction that the role does not have must not be ignored: the token would allow more than was meant.
    #[test]
    fn a_grant_names_a_drone_or_a_namespace_only_where_it_counts() {
        let check = |role, drone: Option<&str>, namespace: Option<&str>| {
            let grant =
                AccessGrant { role, drone: drone.map(Into::into), namespace: namespace.map(Into::into) };
            grant.check().map_err(|error| error.field)
        };
        for role in AccessRole::ALL {
            let is_drone = role == AccessRole::Drone;
            assert_eq!(check(role, None, None), if is_drone { Err("drone") } else { Ok(()) }, "{role:?}");
            assert_eq!(
                check(role, Some("dr-a"), None),
                if is_drone { Ok(()) } else { Err("drone") },
                "{role:?}"
            );
            let namespaced = check(role, is_drone.then_some("dr-a"), Some("n"));
            assert_eq!(
                namespaced.is_ok(),
                matches!(role, AccessRole::Connect | AccessRole::Lock),
                "{role:?}"
            );
            assert_eq!(role.as_str().parse(), Ok(role));
        }
        assert_eq!(check(AccessRole::Drone, Some("a"), None), Err("drone"));
        assert_eq!(check(AccessRole::Connect, None, Some("a\n")), Err("namespace"));
        assert!("root".parse::<AccessRole>().is_err());
    }
}
