//! What a backend sends to its socket.

use crate::Seeds;
use ::http::{Method, Uri};
use holdfast_drone::check_socket_request;

const REFUSAL_BYTES_MAX: usize = 2 << 10;

/// The input is the method, the target and the body, with a space after each of the first two. A refusal
/// quotes only a bounded part of it.
pub fn run(input: &[u8]) -> bool {
    let parts: Vec<&[u8]> = input.splitn(3, |byte| *byte == b' ').collect();
    let [method, target, body] = parts[..] else { return false };
    let (Ok(method), Ok(uri)) = (Method::from_bytes(method), Uri::try_from(target)) else { return false };
    let checked = check_socket_request(&method, &uri, body);
    checked.inspect_err(|refusal| assert!(refusal.len() <= REFUSAL_BYTES_MAX, "{refusal}")).is_ok()
}

pub fn seeds() -> Seeds {
    [
        "GET /self ",
        r#"PUT /awake {"seconds": 1.5}"#,
        "DELETE /awake {}",
        "GET /alarm?wait=1 ",
        r#"PUT /alarm {"in_seconds": 60}"#,
        r#"PUT /alarm {"at": "2027-01-31T12:00:00.5+01:00"}"#,
        "DELETE /alarm null",
        "POST /save ",
    ]
    .map(Vec::from)
    .into()
}
