//! Finds the backend of a token, and bounds the requests that wait for one or use one.

pub(crate) mod private_hosts;
pub(crate) mod route;
pub(crate) mod route_table;
pub(crate) mod slots;
