//! Texts of clients in answers and logs.

/// At most 64 characters of a text from the client.
pub fn shortened(text: &str) -> String {
    text.chars().take(64).collect()
}
