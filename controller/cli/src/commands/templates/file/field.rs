use holdfast_api::http::{DockerExecutable, ProcessExecutable, ProcessLimits};
use holdfast_api::schemas::ContainerLimits;
use holdfast_api::templates::TemplateConfig;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;
use utoipa::PartialSchema;

/// Maps the name of a template's field to the table in which it belongs, such as `executable`.
static USUAL_TABLES: LazyLock<BTreeMap<String, &str>> = LazyLock::new(|| {
    let schemas = [
        (json!(ProcessExecutable::schema()), "executable"),
        (json!(DockerExecutable::schema()), "executable"),
        (json!(ProcessLimits::schema()), "executable.resource_limits"),
        (json!(ContainerLimits::schema()), "executable.resource_limits"),
        (json!(TemplateConfig::flat_schema()), ""),
    ];
    let fields =
        schemas.iter().filter_map(|(schema, table)| Some((schema["properties"].as_object()?, *table)));
    fields.flat_map(|(fields, table)| fields.keys().map(move |name| (name.clone(), table))).collect()
});

pub(super) fn is_top_level(name: &str) -> bool {
    USUAL_TABLES.get(name) == Some(&"")
}

#[derive(Debug)]
pub(super) struct Problem {
    pub(super) field: FieldPath,
    /// A sentence that names the field.
    pub(super) text: String,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PathStep {
    Name(String),
    Index(usize),
}

/// The path of a field, displayed as `executable.command[1]`. It is empty for the template itself.
#[derive(Debug, Clone, Default)]
pub(super) struct FieldPath(pub(super) Vec<PathStep>);

impl FieldPath {
    /// Parses a displayed path. Uses `config` to tell whether a dot is part of the last name.
    pub(super) fn resolve(mut shown: &str, config: &Value) -> Self {
        let mut path = Self::default();
        while !shown.is_empty() {
            let table = path.value(config);
            let split = shown.split_once(['.', '[']).filter(|_| table.get(shown).is_none());
            let (name, rest) = split.unwrap_or((shown, ""));
            let index = name.strip_suffix(']').and_then(|digits| digits.parse().ok());
            path.0.push(index.map_or_else(|| PathStep::Name(name.to_owned()), PathStep::Index));
            shown = rest;
        }
        path
    }

    pub(super) fn with(&self, step: PathStep) -> Self {
        Self(self.0.iter().cloned().chain([step]).collect())
    }

    pub(super) fn value<'a>(&self, config: &'a Value) -> &'a Value {
        self.0.iter().fold(config, |value, step| match step {
            PathStep::Name(name) => &value[name],
            PathStep::Index(index) => &value[index],
        })
    }

    pub(super) fn children(&self, config: &Value) -> Vec<Self> {
        match self.value(config) {
            Value::Object(fields) => {
                fields.keys().map(|name| self.with(PathStep::Name(name.clone()))).collect()
            }
            Value::Array(items) => (0..items.len()).map(|index| self.with(PathStep::Index(index))).collect(),
            _ => Vec::new(),
        }
    }

    pub(super) fn parent(&self) -> Self {
        Self(self.0.split_last().map_or(&[][..], |(_, above)| above).to_vec())
    }

    /// Returns the field's name, or `""` for the template itself and for a list item.
    pub(super) fn name(&self) -> &str {
        match self.0.last() {
            Some(PathStep::Name(name)) => name,
            _ => "",
        }
    }

    /// If the field is misplaced, returns the table in which its name belongs (`""` for the top level).
    pub(super) fn usual_table(&self) -> Option<&'static str> {
        USUAL_TABLES.get(self.name()).copied().filter(|usual| *usual != self.parent().to_string())
    }
}

impl fmt::Display for FieldPath {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().enumerate().try_for_each(|(depth, step)| match step {
            PathStep::Name(name) if depth == 0 => formatter.write_str(name),
            PathStep::Name(name) => write!(formatter, ".{name}"),
            PathStep::Index(index) => write!(formatter, "[{index}]"),
        })
    }
}
