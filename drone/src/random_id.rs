//! Names that must not collide, such as those of incarnations and temporary directories.

/// 128 random bits.
pub fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}
