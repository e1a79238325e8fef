//! Splits a text in PEM into its sections, and encodes a certificate as one.

use ::pem::{EncodeConfig, LineEnding, Pem, encode_config, parse_many};

pub const CERTIFICATE: &str = "CERTIFICATE";
pub(crate) const KEY: &str = "PRIVATE KEY";
const ENCODING: EncodeConfig = EncodeConfig::new().set_line_ending(LineEnding::LF);

/// Returns the PEM sections with `label`, in order and each with a final newline. Empty if `text` is damaged.
pub fn sections(text: &str, label: &str) -> Vec<String> {
    let all = parse_many(text).unwrap_or_default();
    all.iter().filter(|it| it.tag() == label).map(|it| encode_config(it, ENCODING)).collect()
}

pub(crate) fn encode_certificate(der: &[u8]) -> String {
    encode_config(&Pem::new(CERTIFICATE, der), ENCODING)
}
