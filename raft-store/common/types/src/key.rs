use crate::field_error::FieldError;
use crate::limits::{KEY_NAME_BYTES_MAX, KEY_NAMESPACE_BYTES_MAX, KEY_TAG_BYTES_MAX};
use crate::names::check_text;
use crate::schemas;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A key as specified in requests. `(namespace, name)` identifies it across the whole cluster.
#[derive(
    Debug,
    Clone,
    Default,
    PartialEq,
    Eq,
    Hash,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    Encode,
    Decode,
    ToSchema,
)]
pub struct KeyConfig {
    /// The key's name, which is passed to the backend.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The scope of the key's name, usually one tenant. It is not passed to the backend.
    #[serde(default)]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// A connect request whose tag differs from the holder's is rejected.
    #[serde(default)]
    #[schema(value_type = schemas::Tag)]
    pub tag: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyName<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
}

impl KeyName<'_> {
    pub fn with_tag(self, tag: impl Into<String>) -> KeyConfig {
        KeyConfig { namespace: self.namespace.to_owned(), name: self.name.to_owned(), tag: tag.into() }
    }
}

impl KeyConfig {
    #[doc(hidden)]
    pub fn as_name(&self) -> KeyName<'_> {
        KeyName { namespace: &self.namespace, name: &self.name }
    }

    pub fn check(&self) -> Result<(), FieldError> {
        if self.name.is_empty() {
            return Err(FieldError::new("key.name", "must not be empty"));
        }
        check_text("key.name", &self.name, KEY_NAME_BYTES_MAX)?;
        check_text("key.namespace", &self.namespace, KEY_NAMESPACE_BYTES_MAX)?;
        check_text("key.tag", &self.tag, KEY_TAG_BYTES_MAX)
    }
}
