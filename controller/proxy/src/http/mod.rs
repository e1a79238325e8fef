//! Reads and rewrites the HTTP messages that pass through the proxy, and makes the proxy's own responses.

pub(crate) mod cookie;
pub(crate) mod cookie_scope;
pub(crate) mod headers;
pub(crate) mod location;
pub(crate) mod page;
pub(crate) mod prefix;
pub(crate) mod request;
pub(crate) mod request_body;
pub(crate) mod response;
pub(crate) mod trusted;
