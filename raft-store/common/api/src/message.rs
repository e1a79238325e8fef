//! Reading the text frames of the sockets.

use serde::de::DeserializeOwned;
use serde_json::error::Category;

/// Why a message can't be read, for the log: without its content, of which serde's own text may quote a token or a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{category:?} error at column {column} of {bytes} bytes")]
pub struct Garbled {
    category: Category,
    column: usize,
    bytes: usize,
}

/// Reads a message that may hold secrets.
pub fn read<M: DeserializeOwned>(text: &str) -> Result<M, Garbled> {
    serde_json::from_str(text).map_err(|error| Garbled {
        category: error.classify(),
        column: error.column(),
        bytes: text.len(),
    })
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
