//! A template's code, which is stored as the saves of a reserved key.

use super::Save;
use crate::KeyConfig;
use crate::names::check_name;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The namespace of the keys that hold code. Every release refuses control characters in a request's
/// namespace, so no tenant can name it, and no existing key can be in it.
pub const CODE_NAMESPACE: &str = "\u{1}code";

/// One version of a template's code.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub struct Code {
    pub template: String,
    /// The save that holds the code. It keeps its id when it moves to another store.
    pub save: Save,
}

impl Code {
    pub fn key(&self) -> KeyConfig {
        code_key(&self.template)
    }
}

/// Returns the reserved key whose saves are the versions of `template`'s code.
pub fn code_key(template: &str) -> KeyConfig {
    KeyConfig { name: template.to_owned(), namespace: CODE_NAMESPACE.to_owned(), tag: String::new() }
}

pub fn is_code_key(namespace: &str, name: &str) -> bool {
    namespace == CODE_NAMESPACE && check_name("name", name).is_ok()
}
