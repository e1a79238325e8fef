//! A template's code, which is stored as the saves of a reserved key.

use super::Save;
use crate::KeyConfig;
use crate::names::check_name;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The namespace of the keys that hold code. Every version refuses control characters in the namespace of a
/// request, so no tenant can name it, and no stored key can already be in it.
pub const CODE_NAMESPACE: &str = "\u{1}code";

/// One version of a template's code.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub struct Code {
    /// The template's name.
    pub template: String,
    /// The save keeps its id when it moves to another store.
    pub save: Save,
}

impl Code {
    /// The key that has the save.
    pub fn key(&self) -> KeyConfig {
        code_key(&self.template)
    }
}

/// The key whose saves are the versions of this template's code.
pub fn code_key(template: &str) -> KeyConfig {
    KeyConfig { name: template.to_owned(), namespace: CODE_NAMESPACE.to_owned(), tag: String::new() }
}

/// Whether it is the [`code_key`] of a valid name, which is then the template's.
pub fn is_code_key(namespace: &str, name: &str) -> bool {
    namespace == CODE_NAMESPACE && check_name("name", name).is_ok()
}
