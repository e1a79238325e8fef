//! The endpoints below `/ctrl`, with the roles and query parameters that each allows.

use super::caller::Caller;
use crate::error::{Failure, shortened};
use axum::extract::{MatchedPath, Query};
use axum::http::request::Parts;
use axum::http::{Method, Uri};
use holdfast_api::{AccessGrant, AccessRole};

/// The roles that may use an endpoint. Administrators may use every endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Users {
    /// Allows every role. Such endpoints show only the members and their health, for finding the leader.
    All,
    /// Allows the roles `read` and `connect`. The handler enforces the token's namespace.
    Readers,
    /// Allows the role `read`, and `connect` if not limited to a namespace, since the data is cluster-wide.
    ReadersOfAll,
    /// Allows the role `connect`. The handler enforces the token's namespace.
    Connectors,
    /// Allows the role `connect`. Each request is audited, and its access token is checked with the leader.
    AuditedConnectors,
    /// Allows the roles `read`, `connect` and `lock`. The handler hides backends from the `lock` role.
    LockReaders,
    /// Allows the roles `connect` and `lock`. The handler enforces the token's namespace.
    Lockers,
    /// Allows the roles `connect` and `lock`, and audits requests. The `lock` role cannot end a backend.
    AuditedLockers,
    Drones,
    Proxies,
    /// Allows only administrators. Their requests are written to the audit log.
    Admins,
}

impl Users {
    pub fn include(self, grant: &AccessGrant) -> bool {
        let is = |role| grant.role == role;
        is(AccessRole::Admin)
            || match self {
                Self::All => true,
                Self::Readers => is(AccessRole::Read) || is(AccessRole::Connect),
                Self::ReadersOfAll => {
                    is(AccessRole::Read) || is(AccessRole::Connect) && grant.namespace.is_none()
                }
                Self::Connectors | Self::AuditedConnectors => is(AccessRole::Connect),
                Self::LockReaders => is(AccessRole::Lock) || Self::Readers.include(grant),
                Self::Lockers | Self::AuditedLockers => is(AccessRole::Lock) || is(AccessRole::Connect),
                Self::Drones => is(AccessRole::Drone),
                Self::Proxies => is(AccessRole::Proxy),
                Self::Admins => false,
            }
    }

    /// Fails with `Forbidden` if the role of `grant` is not among these users.
    pub fn check_role(self, grant: &AccessGrant, method: &Method, path: &str) -> Result<(), Failure> {
        if self.include(grant) {
            return Ok(());
        }
        let role = grant.role.as_str();
        let message =
            format!("the role {role} of this access token does not allow {method} {}", shortened(path));
        Err(Failure::forbidden(message))
    }

    /// Returns true if requests are written to the audit log, and their tokens checked with the leader.
    pub fn are_audited(self) -> bool {
        matches!(self, Self::Admins | Self::AuditedConnectors | Self::AuditedLockers)
    }

    /// Returns the roles that are allowed, for tokens without a namespace.
    pub fn roles(self) -> Vec<AccessRole> {
        let includes =
            |role: &AccessRole| self.include(&AccessGrant { role: *role, drone: None, namespace: None });
        AccessRole::ALL.into_iter().filter(includes).collect()
    }
}

#[derive(Debug, Clone)]
pub struct Endpoint {
    pub method: Method,
    pub path: &'static str,
    pub users: Users,
    pub parameters: Parameters,
    /// Whether the handler enforces a token's `templates`. If not, tokens restricted to templates are
    /// refused, except at endpoints for [`Users::All`].
    pub checks_templates: bool,
}

impl Endpoint {
    /// Refuses a caller whose role or templates rule out this endpoint.
    pub fn check_caller(&self, caller: &Caller) -> Result<(), Failure> {
        let Some(token) = caller.token() else { return Ok(()) };
        self.users.check_role(&token.grant, &self.method, self.path)?;
        if self.users == Users::All || self.checks_templates { Ok(()) } else { caller.check_template(None) }
    }
}

/// Returns the request's endpoint, or `None` for an unknown path. Fails for a wrong method.
pub fn find<'a>(endpoints: &'a [Endpoint], request: &Parts) -> Result<Option<&'a Endpoint>, Failure> {
    let Some(path) = request.extensions.get::<MatchedPath>() else { return Ok(None) };
    // The router answers HEAD as GET without the body.
    let method = if request.method == Method::HEAD { &Method::GET } else { &request.method };
    let found = endpoints.iter().find(|endpoint| endpoint.path == path.as_str() && endpoint.method == method);
    found.map(Some).ok_or_else(|| super::no_such_method(request))
}

/// Returns the query parameters in order, including duplicates.
pub fn query_pairs(uri: &Uri) -> Result<Vec<(String, String)>, Failure> {
    let invalid = |problem| Failure::bad_request(format!("query: {problem}"));
    Query::try_from_uri(uri).map(|Query(pairs)| pairs).map_err(|error| invalid(error.body_text()))
}

/// The query parameters that an operation accepts, or `None` if it ignores unknown ones.
#[derive(Debug, Clone)]
pub struct Parameters(pub Option<Vec<&'static str>>);

impl Parameters {
    /// Refuses a parameter that is unknown or given twice. A misspelt filter would otherwise list everything.
    pub fn check(&self, uri: &Uri) -> Result<(), Failure> {
        let Some(known) = &self.0 else { return Ok(()) };
        let given = query_pairs(uri)?;
        for (at, (name, _)) in given.iter().enumerate() {
            let refused = |problem: &str| {
                let name = shortened(name);
                Err(Failure::bad_request(format!("query: {name:?} {problem}")))
            };
            if !known.contains(&name.as_str()) {
                let all = if known.is_empty() { "there is none".to_owned() } else { known.join(", ") };
                return refused(&format!("is not a parameter of {}: {all}", uri.path()));
            }
            if given[..at].iter().any(|(earlier, _)| earlier == name) {
                return refused("is given twice");
            }
        }
        Ok(())
    }
}
