//! Shared by all [routes](crate::routes): endpoint descriptions, authorisation, parsing and responses.

pub mod access;
pub mod args;
pub mod authentication;
mod browsers;
pub mod caller;
mod cluster_name;
pub mod endpoints;
pub mod forwarding;
pub mod json;
pub mod operation;
pub mod paging;
pub mod prefix_search;
pub mod request_log;
pub mod responses;
pub mod waited;

use crate::app::App;
use crate::error::{Failure, shortened};
use axum::Router;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, Uri};
use axum::response::Response;
use holdfast_api::http::{LEADER_HEADER, MEMBERS_HEADER};

pub fn with_refusals(paths: Router<App>) -> Router<App> {
    paths.fallback(unknown_path).method_not_allowed_fallback(wrong_method)
}

async fn unknown_path(uri: Uri) -> Failure {
    Failure::not_found(format!("there is no path {:?}", shortened(uri.path())))
}

async fn wrong_method(request: Request) -> Failure {
    no_such_method(&request.into_parts().0)
}

fn no_such_method(request: &Parts) -> Failure {
    let method = shortened(request.method.as_str());
    let path = shortened(request.uri.path());
    Failure::invalid_with(
        StatusCode::METHOD_NOT_ALLOWED,
        format!("{path:?} does not allow the method {method}"),
    )
}

/// Adds headers with the leader's URL and the membership version to `response`, if a leader is known.
fn add_leader_headers(app: &App, response: &mut Response) {
    let url = app.store.leader().borrow().as_ref().and_then(|leader| leader.url.clone());
    if let Some(value) = url.and_then(|url| HeaderValue::try_from(url).ok()) {
        response.headers_mut().insert(LEADER_HEADER, value);
        // Send the membership's log index, but at least 1, since clients read 0 as "no members known". The
        // value 1 is unambiguous, because no real membership has that index.
        let members = HeaderValue::from(app.store.membership_index().max(1));
        response.headers_mut().insert(MEMBERS_HEADER, members);
    }
}
