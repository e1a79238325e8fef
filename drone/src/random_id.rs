//! Unique ids, such as those of incarnations and temporary directories.

/// Returns 128 random bits as 32 hex digits.
pub fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}
