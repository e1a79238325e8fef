//! Splits a text in PEM into its sections.

use ::pem::{EncodeConfig, LineEnding, encode_config, parse_many};

pub const CERTIFICATE: &str = "CERTIFICATE";
pub(crate) const KEY: &str = "PRIVATE KEY";

/// Returns the PEM sections with `label`, in order and each with a final newline. Empty if `text` is damaged.
pub fn sections(text: &str, label: &str) -> Vec<String> {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    let all = parse_many(text).unwrap_or_default();
    all.iter()
        .filter(|section| section.tag() == label)
        .map(|section| encode_config(section, config))
        .collect()
}
