//! Random names and tokens. The controller that proposes generates them and puts them into the log entry, since `apply`
//! must not depend on randomness.

use rand::RngExt;

/// Letters of generated ids; every generated id passes `names::check_name`.
const ALPHABET: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";
/// Random letters of a backend id (62 bits). `apply` refuses one that was used, and another is generated.
const BACKEND_LETTERS: usize = 12;
/// Random letters of a generated key name.
const KEY_LETTERS: usize = 20;
/// Random letters of a secret (165 bits).
const SECRET_LETTERS: usize = 32;
/// Random letters of an access token's secret (258 bits). Its hash is stored, and must not help to guess it.
const ACCESS_SECRET_LETTERS: usize = 50;
/// Random letters of an error's id.
const ERROR_LETTERS: usize = 10;

fn random(prefix: &str, letters: usize) -> String {
    let mut rng = rand::rng();
    let mut id = String::with_capacity(prefix.len() + letters);
    id.push_str(prefix);
    for _ in 0..letters {
        id.push(char::from(ALPHABET[rng.random_range(0..ALPHABET.len())]));
    }
    id
}

/// A backend id: `ba-…`.
pub fn backend_id() -> String {
    random("ba-", BACKEND_LETTERS)
}

/// The name of a key for a connect that gives none: `lk-…`.
pub fn key_name() -> String {
    random("lk-", KEY_LETTERS)
}

/// The id of an error, which is in both the answer and the log: `err-…`.
pub fn error_id() -> String {
    random("err-", ERROR_LETTERS)
}

/// A secret: that of a connection token, or the random part of a static one.
pub fn secret() -> String {
    random("", SECRET_LETTERS)
}

/// The secret of an access token: `hf-…`.
pub fn access_secret() -> String {
    random("hf-", ACCESS_SECRET_LETTERS)
}

/// The id of a request that may be proposed several times.
pub fn request() -> String {
    random("rq-", KEY_LETTERS)
}

/// Prefix of the names of sessions.
const SESSION: &str = "se-";

/// The name of a drone's session, also used as the incarnation of a drone that gives none.
pub fn session() -> String {
    random(SESSION, KEY_LETTERS)
}

/// Whether an incarnation comes from [`session`], because its drone gave none.
pub fn is_session(incarnation: &str) -> bool {
    incarnation.starts_with(SESSION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_ids_are_valid_names_and_differ() {
        for make in [backend_id, key_name, error_id, secret, session, request] {
            let (a, b) = (make(), make());
            assert_ne!(a, b);
            assert!(holdfast_api::names::check_name("id", &a).is_ok(), "{a}");
        }
        assert!(backend_id().starts_with("ba-") && key_name().starts_with("lk-"));
    }
}
