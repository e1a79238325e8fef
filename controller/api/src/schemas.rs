//! OpenAPI schemas that can't be derived from a field's type: bounded values, and fields kept as raw JSON.

pub use crate::error::ErrorJson;
pub use crate::executable::Executable;
pub use crate::field_schemas::*;
