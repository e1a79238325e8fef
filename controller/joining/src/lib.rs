//! What a machine that joins and the controller that admits it must agree on.
//!
//! This crate is an unpublished part of the programs, and its items may change.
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
//! From then on the machine reports to every controller, and learns from the responses whether one has a
//! newer version of those settings and CAs, which it then fetches. A change is made in one controller's
//! directory, and spreads in this way.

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

/// 256 random bits in hexadecimal.
pub fn random_hex() -> String {
    HEXLOWER.encode(&rand::random::<[u8; 32]>())
}

/// The token with which a machine renews its certificate and leaves.
pub fn machine_token(seed: &str) -> String {
    derived(seed, "machine")
}

/// The secret of one of a machine's access tokens.
pub fn program_token(seed: &str, kind: ProgramToken) -> String {
    derived(seed, kind.as_str())
}

/// The key under which the cluster's state has a token.
pub fn token_digest(secret: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(secret))
}

/// Tokens are derived so that a repeated join yields the same ones, and hashed so that a joiner cannot choose one, such as a
/// revoked token whose key URLs it wants to revive. No token reveals the seed or another token.
fn derived(seed: &str, purpose: &str) -> String {
    format!("hf-{}", BASE64URL_NOPAD.encode(&Sha256::digest(format!("holdfast/{purpose}/{seed}"))))
}
