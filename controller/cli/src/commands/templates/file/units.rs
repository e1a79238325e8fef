//! Converts sizes and durations with a unit, such as `"1GB"` and `"15m"`, into the numbers of the API.

use super::field::{FieldPath, Problem};
use holdfast_settings::{duration_ms, size_bytes};
use serde_json::Value;

#[derive(Debug, Clone, Copy)]
enum ApiUnit {
    Bytes,
    Seconds,
    Milliseconds,
    Microseconds,
}

/// The full path of each field that has a unit. A bare name could also match a variable or a label.
const FIELDS: [(&str, ApiUnit); 13] = [
    ("ttl_ms", ApiUnit::Milliseconds),
    ("max_idle_seconds", ApiUnit::Seconds),
    ("lifetime_limit_seconds", ApiUnit::Seconds),
    ("grace_seconds", ApiUnit::Seconds),
    ("drain_seconds", ApiUnit::Seconds),
    ("ready_timeout_seconds", ApiUnit::Seconds),
    ("live.every_seconds", ApiUnit::Seconds),
    ("files.every_seconds", ApiUnit::Seconds),
    ("files.max_bytes", ApiUnit::Bytes),
    ("executable.resource_limits.memory_limit_bytes", ApiUnit::Bytes),
    ("executable.resource_limits.disk_limit_bytes", ApiUnit::Bytes),
    ("executable.resource_limits.cpu_time_limit", ApiUnit::Seconds),
    ("executable.resource_limits.cpu_period", ApiUnit::Microseconds),
];

/// Replaces the strings in the [`FIELDS`] by numbers, and leaves everything else unchanged.
pub(super) fn convert(config: &mut Value) -> Result<(), Problem> {
    for (path, unit) in FIELDS {
        let field = FieldPath::resolve(path, &Value::Null);
        if let Some(value) = config.pointer_mut(&format!("/{}", path.replace('.', "/")))
            && let Some(text) = value.as_str()
        {
            *value = number(path, text, unit).map_err(|text| Problem { field, text })?.into();
        }
    }
    Ok(())
}

fn number(path: &'static str, text: &str, unit: ApiUnit) -> Result<u64, String> {
    let ms = || duration_ms(path, 0..=u64::MAX / 1000)(text).map_err(|error| error.to_string());
    match unit {
        ApiUnit::Bytes => size_bytes(path, u64::MAX)(text).map_err(|error| error.to_string()),
        ApiUnit::Seconds => match ms()? {
            ms if ms.is_multiple_of(1000) => Ok(ms / 1000),
            _ => Err(format!("{path} must be whole seconds, got {text}")),
        },
        ApiUnit::Milliseconds => ms(),
        ApiUnit::Microseconds => Ok(ms()? * 1000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::files_record::FilesConfig;
    use holdfast_api::http::{LiveCheck, ProcessLimits};
    use holdfast_api::templates::TemplateConfig;
    use serde_json::json;
    use utoipa::PartialSchema;

    #[test]
    fn a_quantity_becomes_a_number_in_the_unit_of_its_field() {
        let mut config = json!({"ttl_ms": "1.5m", "max_idle_seconds": "1h 30m", "grace_seconds": 5,
            "files": {"max_bytes": "1.5 GB"}, "executable": {"resource_limits":
                {"memory_limit_bytes": "64MiB", "disk_limit_bytes": "2kB", "cpu_period": "50ms"}}});
        convert(&mut config).unwrap();
        let expected = json!({"ttl_ms": 90_000, "max_idle_seconds": 5400, "grace_seconds": 5,
            "files": {"max_bytes": 1_500_000_000}, "executable": {"resource_limits":
                {"memory_limit_bytes": 64 << 20, "disk_limit_bytes": 2000, "cpu_period": 50_000}}});
        assert_eq!(config, expected);
        for size in ["GB", ".GB", "-1GB", "+1GB", "1,5GB", "1.2.3GB", "99999999999TB", "512m"] {
            assert!(number("size", size, ApiUnit::Bytes).is_err(), "{size}");
        }
    }

    #[test]
    fn text_and_unknown_fields_stay_as_they_are() {
        let written = json!({"labels": {"ttl_ms": "6s"}, "files": true, "live": {"new_seconds": "6s"},
            "executable": {"command": ["sleep", "6s"], "env": {"max_bytes": "1GB"}}});
        let mut config = written.clone();
        convert(&mut config).unwrap();
        assert_eq!(config, written);
    }

    #[test]
    fn every_field_that_is_named_after_a_unit_takes_units() {
        for (table, schema) in [
            ("", json!(TemplateConfig::flat_schema())),
            ("files.", json!(FilesConfig::schema())),
            ("live.", json!(LiveCheck::schema())),
            ("executable.resource_limits.", json!(ProcessLimits::schema())),
        ] {
            for name in schema["properties"].as_object().unwrap().keys() {
                let has_unit = ["_ms", "_seconds", "_bytes"].iter().any(|unit| name.ends_with(unit));
                let is_listed = FIELDS.iter().any(|(path, _)| *path == format!("{table}{name}"));
                assert_eq!(is_listed, has_unit, "{table}{name}");
            }
        }
    }
}
