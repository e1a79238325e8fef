//! The list of the endpoints below `/ctrl`: who may use each with an access token, and which parameters its query may have.
//!
//! The router is made of this list, so there is no endpoint without an entry.

use crate::error::{Failure, shortened};
use axum::Router;
use axum::extract::{MatchedPath, Query};
use axum::handler::Handler;
use axum::http::Method;
use axum::http::request::Parts;
use axum::routing::{MethodFilter, on};
use holdfast_api::{AccessGrant, AccessRole, ApiErrorKind};
use std::sync::Arc;

/// The holders of which access tokens may use an endpoint. Administrators may use all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Users {
    /// All. Drones and proxies find the leader by it, so it shows nothing but members and their health.
    All,
    /// The roles `read` and `connect`. The handler shows a token of one namespace what is in that ([`super::caller::Caller`]).
    Readers,
    /// As [`Self::Readers`], but nothing for a token of one namespace: what it shows belongs to none.
    ReadersOfAll,
    /// The role `connect`. The handler keeps a token of one namespace to that.
    Connectors,
    Drones,
    Proxies,
    /// What they do here is written to the audit log.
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
                Self::Connectors => is(AccessRole::Connect),
                Self::Drones => is(AccessRole::Drone),
                Self::Proxies => is(AccessRole::Proxy),
                Self::Admins => false,
            }
    }
}

/// The paths whose handlers keep a restricted token to its templates. It is refused on all others but those for [`Users::All`].
pub const CHECK_TEMPLATES: [&str; 9] = [
    "/ctrl/connect",
    "/ctrl/backends",
    "/ctrl/b/{backend}/soft-terminate",
    "/ctrl/b/{backend}/hard-terminate",
    "/ctrl/b/{backend}/logs",
    "/ctrl/keys",
    "/ctrl/key",
    "/ctrl/templates",
    "/ctrl/templates/{name}",
];

/// The parameters that a query may have.
pub type Parameters = Option<&'static [&'static str]>;
/// For the paths that Plane has too: it ignores what it does not know.
pub const ANY: Parameters = None;
pub const NONE: Parameters = Some(&[]);

#[derive(Debug, Clone)]
pub struct Endpoint {
    pub method: Method,
    pub path: &'static str,
    pub users: Users,
    pub parameters: Parameters,
}

/// A router and the list that it is made of.
pub struct Endpoints<S> {
    router: Router<S>,
    list: Vec<Endpoint>,
}

impl<S: Clone + Send + Sync + 'static> Endpoints<S> {
    pub fn new() -> Self {
        Self { router: Router::new(), list: Vec::new() }
    }

    pub fn add<T: 'static>(
        mut self,
        method: Method,
        path: &'static str,
        users: Users,
        parameters: Parameters,
        handler: impl Handler<T, S>,
    ) -> Self {
        // It fails only for methods that no endpoint has. Then there is no such endpoint.
        if let Ok(filter) = MethodFilter::try_from(method.clone()) {
            self.router = self.router.route(path, on(filter, handler));
            self.list.push(Endpoint { method, path, users, parameters });
        }
        self
    }

    pub fn into_parts(self) -> (Router<S>, Arc<[Endpoint]>) {
        (self.router, self.list.into())
    }
}

/// The endpoint that a request is for. `None` if there is no such path.
pub fn find<'a>(endpoints: &'a [Endpoint], request: &Parts) -> Result<Option<&'a Endpoint>, Failure> {
    let Some(path) = request.extensions.get::<MatchedPath>() else { return Ok(None) };
    // The router answers HEAD as GET without the body.
    let method = if request.method == Method::HEAD { &Method::GET } else { &request.method };
    let found = endpoints.iter().find(|endpoint| endpoint.path == path.as_str() && endpoint.method == method);
    found.map(Some).ok_or_else(|| super::no_such_method(request))
}

impl Endpoint {
    /// Refuses a parameter that is unknown or given twice. A misspelt filter would otherwise list everything.
    pub fn check_query(&self, request: &Parts) -> Result<(), Failure> {
        let Some(known) = self.parameters else { return Ok(()) };
        let Query(given) = Query::<Vec<(String, String)>>::try_from_uri(&request.uri).map_err(|error| {
            Failure::new(ApiErrorKind::InvalidRequest, format!("query: {}", error.body_text()))
        })?;
        for (at, (name, _)) in given.iter().enumerate() {
            let refused = |problem: &str| {
                let name = shortened(name);
                Err(Failure::new(ApiErrorKind::InvalidRequest, format!("query: {name:?} {problem}")))
            };
            if !known.contains(&name.as_str()) {
                let all = if known.is_empty() { "there is none".to_owned() } else { known.join(", ") };
                return refused(&format!("is not a parameter of {} {}: {all}", self.method, self.path));
            }
            if given[..at].iter().any(|(earlier, _)| earlier == name) {
                return refused("is given twice");
            }
        }
        Ok(())
    }
}
