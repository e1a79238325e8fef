//! A backend's executable and run options: the part of a connect or template that is sent to the drone.
//!
//! Below [`FORMAT_LEVEL_TYPED_OPTIONS`], a launch is stored as one JSON string, with the options inside the
//! executable. Only this module knows that layout. A value keeps the layout in which it was proposed, so
//! every replica writes the same bytes.

use crate::entry::{Extensible, extensible};
use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use holdfast_tables::codec::FORMAT_LEVEL_FIRST;
use holdfast_tables::old_levels::{
    FORMAT_LEVEL_CODE, FORMAT_LEVEL_DRAIN_TIMEOUT, FORMAT_LEVEL_ISOLATION, FORMAT_LEVEL_KEY_OUTPUT,
    FORMAT_LEVEL_KEY_SETTINGS, FORMAT_LEVEL_PAGED_SAVES, FORMAT_LEVEL_TYPED_OPTIONS,
    FORMAT_LEVEL_VISITOR_PROBES,
};
use holdfast_types::files::{Code, FilesConfig, SaveFormat};
use holdfast_types::offer::BackendKind;
use holdfast_types::run_options::RunOptions;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use std::collections::BTreeMap;

// The field order is the stored format. Only append fields.
extensible!(RunOptions {
    ;
    grace_seconds: FORMAT_LEVEL_TYPED_OPTIONS,
    ready_timeout_seconds: FORMAT_LEVEL_TYPED_OPTIONS,
    ready: FORMAT_LEVEL_TYPED_OPTIONS,
    request_id: FORMAT_LEVEL_TYPED_OPTIONS,
    live: FORMAT_LEVEL_TYPED_OPTIONS,
    files: FORMAT_LEVEL_TYPED_OPTIONS,
    allow: FORMAT_LEVEL_TYPED_OPTIONS,
    lease: FORMAT_LEVEL_TYPED_OPTIONS,
    started_by: FORMAT_LEVEL_TYPED_OPTIONS,
    proxy_secret: FORMAT_LEVEL_TYPED_OPTIONS,
    no_idle_limit: FORMAT_LEVEL_TYPED_OPTIONS,
    key_env: FORMAT_LEVEL_KEY_SETTINGS,
    egress: FORMAT_LEVEL_ISOLATION,
    drain_seconds: FORMAT_LEVEL_DRAIN_TIMEOUT,
    probe_as_visitor: FORMAT_LEVEL_VISITOR_PROBES,
    visitor_origins: FORMAT_LEVEL_VISITOR_PROBES,
    provenance: FORMAT_LEVEL_KEY_OUTPUT,
    code: FORMAT_LEVEL_CODE,
});

/// The first field of a `Launch` in its typed encoding. The older encoding begins with nonempty JSON instead.
const TYPED_MARK: &str = "";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Launch {
    /// The executable as JSON, so that drones can support forms that controllers do not know.
    executable_json: String,
    options: RunOptions,
    memory_bytes: u64,
    has_mount: bool,
    is_typed: bool,
}

/// The fields of an executable that controllers read. They are the same for processes and containers.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ExecutableFields {
    run_options: RunOptions,
    resource_limits: Value,
    mount: Value,
}

impl Default for Launch {
    fn default() -> Self {
        Self::with_fields("{}".to_owned(), ExecutableFields::default())
    }
}

impl Launch {
    pub fn new(executable: Value, options: RunOptions) -> Self {
        // Strip any options from inside the executable, because they have not been validated.
        let executable = RunOptions::default().with(executable);
        let fields = ExecutableFields::deserialize(&executable).unwrap_or_default();
        Self { options, is_typed: true, ..Self::with_fields(executable.to_string(), fields) }
    }

    /// Parses the JSON form of format levels 1 to 3. Keeps the text, so all replicas store the same bytes.
    pub fn from_json(json: String) -> Self {
        let fields = serde_json::from_str(&json).unwrap_or_default();
        Self::with_fields(json, fields)
    }

    fn with_fields(executable_json: String, fields: ExecutableFields) -> Self {
        Self {
            executable_json,
            options: fields.run_options,
            memory_bytes: fields.resource_limits["memory_limit_bytes"].as_u64().unwrap_or(0),
            has_mount: matches!(fields.mount, Value::Bool(true) | Value::String(_)),
            is_typed: false,
        }
    }

    /// Sets the key's environment variables. Only a `Launch` in the typed encoding, not JSON, stores them.
    #[must_use]
    pub fn with_key_env(mut self, key_env: BTreeMap<String, String>) -> Self {
        self.options.key_env = key_env;
        self
    }

    /// Sets the template's code, which only the typed encoding stores, not the older JSON string.
    #[must_use]
    pub fn with_code(mut self, code: Code) -> Self {
        self.options.code = Some(Box::new(code));
        self
    }

    /// Copies the `egress` option from `other`. If that changes it, the launch is then stored with typed
    /// fields, because the older form, a JSON string, has no such option.
    #[must_use]
    pub fn with_egress_of(mut self, other: &Self) -> Self {
        self.is_typed |= self.options.egress != other.options.egress;
        self.options.egress.clone_from(&other.options.egress);
        self
    }

    pub fn code(&self) -> Option<&Code> {
        self.options.code.as_deref()
    }

    /// Returns the lowest format level that supports this layout and these options.
    pub fn level(&self) -> u32 {
        let of_layout = if self.is_typed {
            self.options.level().max(FORMAT_LEVEL_TYPED_OPTIONS)
        } else {
            FORMAT_LEVEL_FIRST
        };
        match self.files_format() {
            SaveFormat::V1 => of_layout,
            SaveFormat::V2 => of_layout.max(FORMAT_LEVEL_PAGED_SAVES),
        }
    }

    /// Returns the save format that a drone must support for the `files` option.
    pub fn files_format(&self) -> SaveFormat {
        self.options.files.as_ref().map_or(SaveFormat::V1, FilesConfig::needed_format)
    }

    /// Returns true if the drone must have `--isolate-backends`. Any other drone would ignore `egress`.
    pub fn needs_isolation(&self) -> bool {
        self.options.egress.is_some()
    }

    pub fn options(&self) -> &RunOptions {
        &self.options
    }

    /// Returns the declared memory limit, or 0 if there is none.
    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub fn has_mount(&self) -> bool {
        self.has_mount
    }

    /// Returns true if the launch has environment variables or code.
    pub fn has_secrets(&self) -> bool {
        let executable: Value = serde_json::from_str(&self.executable_json).unwrap_or_default();
        executable["env"].as_object().is_some_and(|env| !env.is_empty())
            || !self.options.key_env.is_empty()
            || self.options.code.is_some()
    }

    /// Returns whether this is a process or a container, or `None` for a form that controllers do not know.
    pub fn kind(&self) -> Option<BackendKind> {
        let fields: BTreeMap<String, IgnoredAny> = serde_json::from_str(&self.executable_json).ok()?;
        let kinds = [("command", BackendKind::Process), ("image", BackendKind::Container)];
        kinds.into_iter().find(|(field, _)| fields.contains_key(*field)).map(|(_, kind)| kind)
    }

    pub fn executable_bytes(&self) -> usize {
        self.executable_json.len()
    }

    /// Returns the executable with `options` embedded. Fails only on invalid JSON, which is never proposed.
    pub fn executable_with(&self, options: &RunOptions) -> Result<Value, serde_json::Error> {
        Ok(options.with(serde_json::from_str(&self.executable_json)?))
    }
}

impl Encode for Launch {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        if !self.is_typed {
            return self.executable_json.encode(encoder);
        }
        (TYPED_MARK, &self.executable_json, self.memory_bytes, self.has_mount).encode(encoder)?;
        self.options.encode_all(encoder)
    }
}

impl<C> Decode<C> for Launch {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let first = String::decode(decoder)?;
        if first != TYPED_MARK {
            return Ok(Self::from_json(first));
        }
        let (executable_json, memory_bytes, has_mount) = Decode::decode(decoder)?;
        let options = RunOptions::decode_all(decoder)?;
        Ok(Self { executable_json, options, memory_bytes, has_mount, is_typed: true })
    }
}

bincode::impl_borrow_decode!(Launch);
