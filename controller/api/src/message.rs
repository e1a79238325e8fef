//! Reading JSON that may hold secrets, such as the text frames of the sockets.

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::error::Category;

/// A JSON parse error that is safe to log. Unlike serde's error, it never quotes a token or a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{category:?} error at column {column} of {bytes} bytes")]
pub struct Garbled {
    category: Category,
    column: usize,
    bytes: usize,
}

/// Parses a message that may hold secrets.
pub fn read<M: DeserializeOwned>(text: &str) -> Result<M, Garbled> {
    serde_json::from_str(text).map_err(|error| Garbled {
        category: error.classify(),
        column: error.column(),
        bytes: text.len(),
    })
}

/// Formats `error` without the string that it quotes. A string in place of an object or list may be
/// double-encoded JSON or a command line, and so may contain secrets.
pub fn without_string(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let parts = text.split_once(": string \"").zip(text.rsplit_once("\", expected "));
    match parts {
        Some(((kind, _), (_, expected))) => format!("{kind}: string, expected {expected}"),
        None => text,
    }
}

/// Replaces a command's arguments with `null`, to hide secrets. Also cuts the program's name at a space or
/// `=`, since users often put a whole command line or an assignment there by mistake.
pub fn hide_arguments(command: &mut Value) {
    let first = command.get(0).and_then(Value::as_str);
    let program = first.and_then(|first| first.split(|c: char| c.is_whitespace() || c == '=').next());
    let arguments = command.as_array().into_iter().flatten().skip(1).map(|_| Value::Null);
    *command = std::iter::once(program.into()).chain(arguments).collect();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::MessageFromProxy;

    #[test]
    fn what_can_t_be_read_is_described_without_its_content() {
        for text in [
            "",
            "{",
            "\"CertLeaseRequest\"",
            r#"{"RouteInfoRequest":"t0psecret"}"#,
            r#"{"t0psecret":{}}"#,
            r#"{"KeepAlive":["t0psecret"]}"#,
            r#"{"CertManagerRequest":{"SetTxtRecord":{}}}"#,
            r#"{"KeepAlive":"a","KeepAlive":"b"}"#,
        ] {
            let why = read::<MessageFromProxy>(text).unwrap_err().to_string();
            assert!(!why.contains("t0psecret"), "{why}");
        }
        let with_more = r#"{"RouteInfoRequest":{"token":"t","new":1}}"#;
        assert!(matches!(read(with_more), Ok(MessageFromProxy::RouteInfoRequest(_))));
    }
}
