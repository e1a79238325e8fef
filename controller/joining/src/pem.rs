//! Splits a text in PEM into its sections.

pub const CERTIFICATE: &str = "CERTIFICATE";
pub(crate) const KEY: &str = "PRIVATE KEY";

/// The complete sections with this label, in their order, each with a final newline.
pub fn sections(text: &str, label: &str) -> Vec<String> {
    let begin = format!("-----BEGIN {label}-----");
    let end = format!("-----END {label}-----");
    let bodies = text.split(&begin).skip(1).filter_map(|rest| rest.split_once(&end));
    bodies.map(|(body, _)| format!("{begin}{body}{end}\n")).collect()
}
