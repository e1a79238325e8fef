//! JSON schemas for the OpenAPI document that can't be derived from the type of a field: of values with bounds, and of what is
//! kept as plain JSON.

pub use crate::error::ErrorJson;
pub use crate::executable::Executable;
pub use crate::field_schemas::*;
