//! Refuses a field or query parameter that is nearly one of an operation's own. No IO.
//!
//! Most requests may have fields that this version does not know. A misspelt one must not pass for such a
//! field: without its `namespace`, a request deletes the files of another key. The names come from the
//! description of the operation.

use crate::error::Failure;
use holdfast_api::ApiErrorKind;
use holdfast_api::certificates::CertificateInfo;
use holdfast_api::templates::TemplateConfig;
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// These two bound the time that a request can cost. Further unknown names, and longer ones, are ignored.
const UNKNOWN_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;
/// Words that are left out when names are compared, so that `deadline_seconds` is near `deadline_ms`.
const UNITS: [&str; 7] = ["ms", "millis", "s", "sec", "secs", "seconds", "minutes"];
/// What people write for a name, although no rule would find it.
const GUESSES: [(&str, &str); 4] =
    [("ns", "namespace"), ("nspace", "namespace"), ("namesp", "namespace"), ("id", "save")];

#[derive(Debug, Clone, PartialEq, Eq)]
enum Location {
    Query,
    /// In the object at this path, such as `key.`. That of the body itself is empty.
    Body(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Name {
    location: Location,
    name: String,
}

impl Name {
    /// The name with the objects above it.
    fn path(&self) -> String {
        match &self.location {
            Location::Query => self.name.clone(),
            Location::Body(above) => format!("{above}{}", self.name),
        }
    }

    fn inside(&self) -> Location {
        Location::Body(format!("{}.", self.path()))
    }
}

/// The names that the requests of one operation can have.
#[derive(Debug, Default)]
pub struct Spelling(Vec<Name>);

impl Spelling {
    /// `body` is a JSON schema, and `schemas` has those that it refers to, by name.
    pub fn new(parameters: &[&str], body: &Value, schemas: &BTreeMap<String, Value>) -> Self {
        let names =
            parameters.iter().map(|name| Name { location: Location::Query, name: (*name).to_owned() });
        let mut spelling = Self(names.collect());
        spelling.add_fields(&Location::Body(String::new()), body, schemas);
        spelling
    }

    fn add_fields(&mut self, location: &Location, schema: &Value, schemas: &BTreeMap<String, Value>) {
        let target = schema["$ref"].as_str().and_then(|path| path.rsplit('/').next());
        // `routes/templates/fields.rs` names all unknown fields of a template, however far from a valid one.
        // Only responses have the certificate of a host.
        let is_checked = |name: &&str| *name != TemplateConfig::name() && *name != CertificateInfo::name();
        let target = target.filter(is_checked).and_then(|name| schemas.get(name));
        let parts = ["oneOf", "allOf"].into_iter().filter_map(|word| schema[word].as_array()).flatten();
        for part in parts.chain(target) {
            self.add_fields(location, part, schemas);
        }
        for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
            let field = Name { location: location.clone(), name: name.clone() };
            self.add_fields(&field.inside(), inner, schemas);
            self.0.push(field);
        }
    }

    /// Refuses the first misspelt or misplaced name. A body that is not a JSON object is left to the handler.
    pub fn check(&self, query: &[(String, String)], body: &[u8]) -> Result<(), Failure> {
        let parameters = query
            .iter()
            .map(|(name, value)| (Name { location: Location::Query, name: name.clone() }, value.clone()));
        let mut given: Vec<(Name, String)> = parameters.collect();
        self.read_fields(&Location::Body(String::new()), body, &mut given);
        let (known, unknown): (Vec<_>, Vec<_>) = given.iter().partition(|(name, _)| self.0.contains(name));
        let value_of =
            |real: &Name| known.iter().find(|(name, _)| name == real).map(|(_, value)| value.as_str());
        for (wrong, value) in unknown.into_iter().take(UNKNOWN_MAX) {
            // A client may send a value under two spellings, or in both places.
            let near = self.0.iter().filter_map(|real| Some((nearness(&wrong.name, &real.name)?, real)));
            let meant = near.filter(|(nearness, real)| match value_of(real).filter(|it| !it.is_empty()) {
                Some(real_value) => real_value != value && *nearness < Nearness::Possible,
                None => !value.is_empty() || wrong.location == Location::Query,
            });
            if let Some((_, real)) =
                meant.min_by_key(|(nearness, real)| (*nearness, real.location != wrong.location))
            {
                return Err(refusal(wrong, real));
            }
        }
        Ok(())
    }

    /// Whether it is an object of a known form. Others, such as `auth`, may hold anything.
    fn has_fields(&self, field: &Name) -> bool {
        let inside = field.inside();
        self.0.iter().any(|real| real.location == inside)
    }

    /// Adds the fields that are set, each with its value as a query would have it.
    fn read_fields(&self, location: &Location, object: &[u8], given: &mut Vec<(Name, String)>) {
        let fields: BTreeMap<String, &RawValue> = serde_json::from_slice(object).unwrap_or_default();
        for (name, json) in fields {
            let json = json.get();
            if matches!(json, "null" | "false") {
                continue;
            }
            let field = Name { location: location.clone(), name };
            // Some operations take the name and namespace in `key`, and others beside it.
            if json.starts_with('{') && (self.has_fields(&field) || field.name == "key") {
                self.read_fields(&field.inside(), json.as_bytes(), given);
            }
            let text = json.starts_with('"').then(|| serde_json::from_str(json).ok()).flatten();
            given.push((field, text.unwrap_or_else(|| json.to_owned())));
        }
    }
}

fn refusal(wrong: &Name, real: &Name) -> Failure {
    let meant = match (&wrong.location, &real.location) {
        (Location::Query, Location::Body(_)) => format!("the field `{}` of the body", real.path()),
        (Location::Body(_), Location::Query) => format!("the query parameter `{}`", real.path()),
        _ => format!("`{}`", real.path()),
    };
    let problem = match wrong.location {
        Location::Query => format!("query: unknown parameter `{}`", wrong.name),
        Location::Body(_) => format!("{}: unknown field `{}`", wrong.path(), wrong.name),
    };
    Failure::new(ApiErrorKind::InvalidRequest, format!("{problem}; did you mean {meant}?"))
}

/// How sure it is that one name stands for another, the surest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Nearness {
    /// They differ at most in case and separators.
    Same,
    Typo,
    /// The name may be intended, like `game` beside `name`, so it counts only if the other is absent.
    Possible,
}

fn nearness(given: &str, real: &str) -> Option<Nearness> {
    if given.len() > NAME_BYTES_MAX {
        return None;
    }
    let mut given = words(given);
    let mut real = words(real);
    let given_letters = given.concat();
    let real_letters = real.concat();
    if GUESSES.contains(&(&*given_letters, &*real_letters)) {
        return Some(Nearness::Possible);
    }
    match (strsim::osa_distance(&given_letters, &real_letters), real_letters.len()) {
        (0, _) => return Some(Nearness::Same),
        // Too many other names are near `id`, or end with it.
        (_, ..=3) => return None,
        (1, 4) => return Some(Nearness::Possible),
        (1, _) | (2, 8..) => return Some(Nearness::Typo),
        _ => {}
    }
    for words in [&mut given, &mut real] {
        words.pop_if(|last| UNITS.contains(&last.as_str()));
    }
    (given.starts_with(&real) || given.ends_with(&real)).then_some(Nearness::Possible)
}

/// The words of a name in any of the usual styles, in lower case.
fn words(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    let mut was_lower = false;
    for letter in name.chars() {
        if was_lower && letter.is_uppercase() {
            spaced.push(' ');
        }
        was_lower = letter.is_lowercase();
        spaced.extend(letter.to_lowercase());
    }
    spaced
        .split(|it: char| !it.is_alphanumeric())
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect()
}
