//! The answer to a request for a backend that does not exist.

use super::shortened::shortened;
use crate::error::Failure;

pub fn unknown(id: &str) -> Failure {
    Failure::not_found(format!("there is no backend {:?}", shortened(id)))
}
