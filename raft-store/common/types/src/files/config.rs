use super::SaveFormat;
use crate::added_fields::{decode_added, encode_added};
use crate::builders;
use crate::field_error::FieldError;
use crate::names::check_text;
use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub const EVERY_SECONDS_MAX: u32 = 86_400;
const EVERY_SECONDS_DEFAULT: u32 = 10;
/// The largest [`FilesConfig::max_bytes`] and [`FilesConfig::max_files`], which any JSON parser keeps exact.
pub const LIMIT_MAX: u64 = (1 << 53) - 1;
const PATTERNS_MAX: usize = 128;
const PATTERN_BYTES_MAX: usize = 256;
/// Maximum total size of the `exclude` patterns, which are copied into each backend record and spawn message.
const EXCLUDE_BYTES_MAX: usize = 4096;
/// The default `exclude` pattern if the directory is the backend's `HOME`. The pattern limits ignore it.
pub const CACHE_PATTERN: &str = "/.cache";
pub const EXCLUDE_FIELD: &str = "spawn_config.files.exclude";

/// The policy for a key whose unsaved files are on a lost machine.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode, ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum OnLoss {
    /// The key resumes from its last save.
    #[default]
    Resume,
    /// The key waits until the machine returns or is declared lost, or until a save is restored.
    Wait,
}

/// Whether responses wait for a save.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode, ToSchema,
)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum SaveMode {
    /// The proxy holds the response to any request other than GET, HEAD or OPTIONS until the files are saved.
    Response,
    /// The proxy holds no response for a save. Files are saved periodically, so a crash can lose writes.
    Interval,
    /// The proxy holds every byte for a client, also of reads, streams and WebSockets, until the files are
    /// saved.
    #[default]
    Always,
}

/// Gives a key a directory that follows it from drone to drone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct FilesConfig {
    /// The policy if the machine with unsaved files is lost; by default `resume`.
    pub on_loss: OnLoss,
    /// Whether responses wait for a save; by default `always`.
    #[serde(default = "absent_save")]
    pub save: SaveMode,
    /// The interval at which changes are saved while the backend runs, in seconds; by default 10.
    #[schema(minimum = 1, maximum = 86_400)]
    pub every_seconds: u32,
    /// Patterns as in `.gitignore`. Matching files are not saved, and may be absent at the next start. At
    /// most 128 patterns of 256 bytes each, and 4096 bytes together.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// The backend is killed if the directory takes more than this many bytes of its drone's disk, including
    /// excluded files.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 9_007_199_254_740_991_u64)]
    pub max_bytes: Option<u64>,
    /// The backend is killed if the directory has more than this many files, directories and links.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 9_007_199_254_740_991_u64)]
    pub max_files: Option<u64>,
    /// Makes the directory the backend's `HOME`, unless `env` sets `HOME`. If a request omits this, a process
    /// without its own `HOME` gets `true` and the pattern `/.cache` in `exclude`, and a container gets
    /// `false`.
    #[serde(default = "absent_home", skip_serializing_if = "Option::is_none")]
    pub home: Option<bool>,
}

/// Returns the `save` mode of socket messages and stored data that omit the field. An API request that omits
/// it gets a different default, `always`.
fn absent_save() -> SaveMode {
    SaveMode::Response
}

/// Returns the `home` setting of socket messages and stored data that omit it.
fn absent_home() -> Option<bool> {
    Some(false)
}

impl Default for FilesConfig {
    fn default() -> Self {
        Self {
            on_loss: OnLoss::default(),
            save: SaveMode::default(),
            every_seconds: EVERY_SECONDS_DEFAULT,
            exclude: Vec::new(),
            max_bytes: None,
            max_files: None,
            home: None,
        }
    }
}

impl FilesConfig {
    builders! {
        with_on_loss(on_loss: OnLoss) = on_loss;
        with_save(save: SaveMode) = save;
        with_every_seconds(every_seconds: u32) = every_seconds;
        with_exclude(exclude: impl IntoIterator<Item = impl Into<String>>) = exclude.into_iter().map(Into::into).collect();
        with_max_bytes(max_bytes: u64) = Some(max_bytes);
        with_max_files(max_files: u64) = Some(max_files);
        with_home(home: bool) = Some(home);
    }

    /// Returns the name of the first setting in use that needs [`SaveFormat::V2`], for error messages.
    pub fn setting_of_format_2(&self) -> Option<&'static str> {
        let settings = [
            (!self.exclude.is_empty(), EXCLUDE_FIELD),
            (self.save == SaveMode::Always, "spawn_config.files.save \"always\""),
            (self.max_bytes.is_some(), "spawn_config.files.max_bytes"),
            (self.max_files.is_some(), "spawn_config.files.max_files"),
            (self.home == Some(true), "spawn_config.files.home"),
        ];
        settings.into_iter().find_map(|(is_set, name)| is_set.then_some(name))
    }

    /// Returns the save format that a drone must support for these settings.
    pub fn needed_format(&self) -> SaveFormat {
        if self.setting_of_format_2().is_some() { SaveFormat::V2 } else { SaveFormat::V1 }
    }

    /// Checks every field, except for the syntax of the patterns, which the controller checks.
    pub fn check(&self) -> Result<(), FieldError> {
        if !(1..=EVERY_SECONDS_MAX).contains(&self.every_seconds) {
            let problem = format!("must be 1..={EVERY_SECONDS_MAX}, got {}", self.every_seconds);
            return Err(FieldError::new("spawn_config.files.every_seconds", problem));
        }
        let limits = [
            ("spawn_config.files.max_bytes", self.max_bytes),
            ("spawn_config.files.max_files", self.max_files),
        ];
        for (field, limit) in limits {
            if let Some(limit) = limit.filter(|limit| !(1..=LIMIT_MAX).contains(limit)) {
                return Err(FieldError::new(field, format!("must be 1..={LIMIT_MAX}, got {limit}")));
            }
        }
        self.check_exclude().map_err(|problem| FieldError::new(EXCLUDE_FIELD, problem))
    }

    fn check_exclude(&self) -> Result<(), String> {
        let patterns = match self.exclude.as_slice() {
            [first, rest @ ..] if first == CACHE_PATTERN => rest,
            all => all,
        };
        let count = patterns.len();
        if count > PATTERNS_MAX {
            return Err(format!("has {count} patterns, at most {PATTERNS_MAX} are allowed"));
        }
        for pattern in patterns {
            check_text(EXCLUDE_FIELD, pattern, PATTERN_BYTES_MAX).map_err(|error| {
                let shown = &pattern[..pattern.floor_char_boundary(PATTERN_BYTES_MAX)];
                format!("pattern {shown:?} {}", error.problem)
            })?;
        }
        let bytes: usize = patterns.iter().map(String::len).sum();
        if bytes > EXCLUDE_BYTES_MAX {
            return Err(format!("has {bytes} bytes of patterns, at most {EXCLUDE_BYTES_MAX} are allowed"));
        }
        Ok(())
    }
}

impl Encode for FilesConfig {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        let Self { on_loss, save, every_seconds, exclude, max_bytes, max_files, home } = self;
        encode_added(&(exclude.clone(), *max_bytes, *max_files, *home == Some(true)), encoder)?;
        (on_loss, save, every_seconds).encode(encoder)
    }
}

impl<C> Decode<C> for FilesConfig {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let ((exclude, max_bytes, max_files, home), waits) = decode_added(decoder)?;
        let on_loss = if waits { OnLoss::Wait } else { OnLoss::Resume };
        let (save, every_seconds) = Decode::decode(decoder)?;
        Ok(Self { on_loss, save, every_seconds, exclude, max_bytes, max_files, home: Some(home) })
    }
}

bincode::impl_borrow_decode!(FilesConfig);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_bounded_in_number_and_bytes_and_have_no_control_characters() {
        let check =
            |count: usize, pattern: &str| FilesConfig::default().with_exclude(vec![pattern; count]).check();
        let longest = "x".repeat(PATTERN_BYTES_MAX);
        assert_eq!(check(PATTERNS_MAX, "*.log"), Ok(()));
        assert_eq!(check(16, &longest), Ok(()));
        for (checked, says) in [
            (check(PATTERNS_MAX + 1, "*.log"), "has 129 patterns, at most 128"),
            (check(17, &longest), "has 4352 bytes of patterns, at most 4096"),
            (check(1, &format!("x{}", "é".repeat(128))), "is 257 bytes, at most 256"),
            (check(1, "a\nb"), r#"pattern "a\nb" must not contain control characters"#),
            (check(1, "a\0"), "control characters"),
        ] {
            let error = checked.unwrap_err();
            assert!(error.field == EXCLUDE_FIELD && error.problem.contains(says), "{error}");
        }
    }
}
