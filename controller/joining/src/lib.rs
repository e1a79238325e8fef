//! The join protocol's tokens, CAs and shared settings, used by both a joining machine and the controller.
//!
//! ```text
//!   joiner                                                      controller
//!     │── TLS handshake: which CA? ───────────────────────────────▶│   compared with the join token's fingerprint
//!     │── GET /machine/join, with the token's secret ─────────────▶│   roles, members
//!     │── POST /machine/check, at each member ────────────────────▶│   would it be admitted? connects back
//!     │   writes its seed to disk                                  │
//!     │── POST /machine/join {seed} ──────────────────────────────▶│   one log entry, with digests of the tokens
//!     │◀─ settings; for a controller also the CAs ─────────────────│   from --authority-dir, never from the log
//! ```
//!
//! After joining, the machine reports to every controller, and fetches the settings and CAs from any that has
//! a newer version. This is how a change made in one controller's directory spreads.

mod authority_dir;
mod join_token;
pub mod pem;
mod rotation;

pub use authority_dir::{AuthorityDir, PENDING_FILE, Purpose, SETTINGS_FILE};
pub use join_token::JoinToken;
pub use rotation::RotationStep;

use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use holdfast_types::machine::ProgramToken;
use sha2::{Digest, Sha256};

/// Returns 256 random bits in hexadecimal.
pub fn random_hex() -> String {
    HEXLOWER.encode(&rand::random::<[u8; 32]>())
}

/// Derives the token with which a machine renews its certificate or leaves the cluster.
pub fn machine_token(seed: &str) -> String {
    derived(seed, "machine")
}

/// Derives the secret of one of a machine's access tokens.
pub fn program_token(seed: &str, kind: ProgramToken) -> String {
    derived(seed, kind.as_str())
}

/// Returns the digest under which the cluster's state stores a token.
pub fn token_digest(secret: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(secret))
}

/// Derives a token from `seed`, so that a retried join yields the same tokens. Hashing keeps a joiner from
/// choosing a token, such as a revoked one, and no token reveals the seed or another token.
fn derived(seed: &str, purpose: &str) -> String {
    format!("hf-{}", BASE64URL_NOPAD.encode(&Sha256::digest(format!("holdfast/{purpose}/{seed}"))))
}
