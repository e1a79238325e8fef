//! Passes the body of an administrative request from its handler to the audit log.

use bytes::Bytes;
use std::sync::{Arc, OnceLock};

/// The body of a request, once it was read.
#[derive(Clone, Default)]
pub struct ReadBody(pub Arc<OnceLock<Bytes>>);
