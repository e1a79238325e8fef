//! The HTTP messages that pass through the proxy: what it reads from them, how it rewrites them, and its own responses.

pub(crate) mod cookie;
pub(crate) mod headers;
pub(crate) mod location;
pub(crate) mod page;
pub(crate) mod prefix;
pub(crate) mod request;
pub(crate) mod request_body;
pub(crate) mod response;
pub(crate) mod trusted;
