//! Bounds of templates.

/// Most templates.
pub const TEMPLATES_MAX: u64 = 1_000;
/// Most versions kept of one template. They always include the current one and the released one before it.
pub const TEMPLATE_VERSIONS_MAX: usize = 10;
