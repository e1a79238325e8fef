//! Random names and tokens. The proposing controller generates them, since `apply` must be deterministic.

use rand::RngExt;

/// The characters of generated ids, all of which pass `names::check_name`.
const ALPHABET: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";
/// Random letters of a backend id (62 bits). On a collision, `apply` refuses and a new id is generated.
const BACKEND_LETTERS: usize = 12;
const KEY_LETTERS: usize = 20;
/// Random letters of a secret (165 bits).
const SECRET_LETTERS: usize = 32;
/// Random letters of an access token's secret (258 bits), enough to resist brute force on its hash.
const ACCESS_SECRET_LETTERS: usize = 50;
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

pub fn backend_id() -> String {
    random("ba-", BACKEND_LETTERS)
}

pub fn key_name() -> String {
    random("lk-", KEY_LETTERS)
}

pub fn error_id() -> String {
    random("err-", ERROR_LETTERS)
}

/// Generates the secret of a connection token, or the random part of a static token.
pub fn secret() -> String {
    random("", SECRET_LETTERS)
}

pub fn access_secret() -> String {
    random("hf-", ACCESS_SECRET_LETTERS)
}

/// Generates an id that identifies a request across repeated proposals.
pub fn request() -> String {
    random("rq-", KEY_LETTERS)
}

const SESSION: &str = "se-";

/// Generates the id of a drone's session. It doubles as the process id of a drone that sends none.
pub fn session() -> String {
    random(SESSION, KEY_LETTERS)
}

/// Returns true if a drone's process id, `incarnation`, is really a [`session`] id, as the drone sent none.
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
