//! Parses the JSON of a request. Each refusal names the field that is wrong or unknown. No IO.

use crate::error::{Failure, shortened};
use holdfast_api::limits::BODY_CONTAINERS_MAX;
use holdfast_api::{message, whole_numbers};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_ignored::Path;
use serde_json::error::Category;

/// Parses a JSON object, and refuses any field that `T` skips.
///
/// Serde reports no skipped field below a flattened struct or in a `Value`. Templates and executables are of that kind, and
/// `routes/spawn_fields.rs` checks their fields.
pub fn parse_object<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    check_outline(body)?;
    let rewritten = whole_numbers::as_integers(body);
    let mut json = serde_json::Deserializer::from_slice(&rewritten);
    let mut unknown = None;
    let parsed = serde_ignored::deserialize(&mut json, |path| {
        unknown.get_or_insert_with(|| dotted(&path));
    });
    // Report an unknown field first, since a typo also causes a less helpful "missing field".
    if let Some(field) = unknown {
        return Err(Failure::bad_request(format!("{field}: unknown field")));
    }
    parsed
        .and_then(|value| json.end().map(|()| value))
        .map_err(|error| first_error::<T>(body).unwrap_or_else(|| not_json(&error)))
}

/// Parses a JSON object that wraps other bodies, which stay unparsed. `T` must deny unknown fields.
pub fn parse_envelope<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Failure> {
    check_outline(body)?;
    serde_json::from_slice(body).map_err(|error| named_error::<T>(body).unwrap_or_else(|| not_json(&error)))
}

/// Reparses an invalid body to name the faulty field. Tracking paths is too slow for every request.
pub fn first_error<T: DeserializeOwned>(body: &[u8]) -> Option<Failure> {
    named_error::<T>(&whole_numbers::as_integers(body))
}

fn named_error<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Option<Failure> {
    let mut json = serde_json::Deserializer::from_slice(body);
    let error = serde_path_to_error::deserialize::<_, T>(&mut json).err()?;
    let problem = message::without_string(error.inner());
    Some(match (error.inner().classify(), error.path().to_string().as_str()) {
        (Category::Data, "." | "?") => Failure::bad_request(format!("body: {problem}")),
        (Category::Data, path) => Failure::bad_request(format!("{path}: {problem}")),
        _ => not_json(error.inner()),
    })
}

fn not_json(error: &serde_json::Error) -> Failure {
    Failure::bad_request(format!("body is not JSON: {error}"))
}

/// Rejects a body before parsing if serde would give a confusing error, misread it, or use too much memory.
fn check_outline(body: &[u8]) -> Result<(), Failure> {
    let containers =
        || whole_numbers::tokens(body).filter(|(_, token)| matches!(*token, b"{" | b"[")).count();
    match body.trim_ascii_start() {
        [] => Err(Failure::bad_request("body is empty, but JSON is expected")),
        // Reject arrays, which serde would accept as the fields of a struct.
        [b'[', ..] => Err(Failure::bad_request("body: an object is expected, not an array")),
        _ if encoding_rs::Encoding::for_bom(body).is_some() => Err(Failure::bad_request(
            "body is not JSON: it begins with a byte-order mark; send UTF-8 without one",
        )),
        _ if body.len() > BODY_CONTAINERS_MAX && containers() > BODY_CONTAINERS_MAX => {
            Err(Failure::bad_request(format!("body has more than {BODY_CONTAINERS_MAX} objects and arrays")))
        }
        _ => Ok(()),
    }
}

/// Formats `path` like `keys[2].name`. The recursion is only as deep as the request's Rust type is nested.
fn dotted(path: &Path<'_>) -> String {
    match path {
        Path::Root => String::new(),
        Path::Seq { parent, index } => format!("{}[{index}]", dotted(parent)),
        Path::Map { parent, key } => match dotted(parent).as_str() {
            "" => shortened(key),
            above => format!("{above}.{}", shortened(key)),
        },
        Path::Some { parent } | Path::NewtypeStruct { parent } | Path::NewtypeVariant { parent } => {
            dotted(parent)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::ApiErrorKind;
    use holdfast_api::http::ConnectRequest;
    use holdfast_api::lock::RenewLocks;

    #[test]
    fn wrong_types_name_the_field() {
        for (body, named) in [
            (r#"{"key":{"name":5}}"#, "key.name"),
            (r#"{"key":{}}"#, "key"),
            (
                r#"{"spawn_config":{"executable":{},"lifetime_limit_seconds":"x"}}"#,
                "spawn_config.lifetime_limit_seconds",
            ),
            (r#"{"wait_ms":-1}"#, "wait_ms"),
            (r#"{"wait_ms":300.5}"#, "wait_ms: invalid type: floating point `300.5`"),
            (r#"{"spawn_config":"{\"env\": 1}"}"#, "spawn_config: invalid type: string, expected"),
            ("[]", "body"),
            ("{", "body is not JSON"),
            ("{} x", "body is not JSON"),
            ("", "body is empty"),
            ("\u{0}", "body is not JSON"),
            ("\u{feff}{}", "body is not JSON: it begins with a byte-order mark"),
        ] {
            let failure = parse_object::<ConnectRequest>(body.as_bytes()).unwrap_err();
            assert_eq!(failure.kind, ApiErrorKind::InvalidRequest);
            assert!(failure.message.starts_with(named), "{body}: {}", failure.message);
        }
    }

    #[test]
    fn an_unknown_field_is_named_by_its_path_whatever_its_value() {
        let connect =
            |body: &str| parse_object::<ConnectRequest>(body.as_bytes()).map(drop).map_err(|it| it.message);
        for (body, field) in [
            (r#"{"waitMs":null}"#, "waitMs"),
            (r#"{"key":{"name":"k","name_space":"a"}}"#, "key.name_space"),
            (r#"{"key":{"nmae":"k"}}"#, "key.nmae"),
            (
                r#"{"spawn_config":{"executable":{},"live":{"http":"/","failure":1}}}"#,
                "spawn_config.live.failure",
            ),
        ] {
            assert_eq!(connect(body), Err(format!("{field}: unknown field")));
        }
        assert_eq!(connect(r#"{"auth":{"any":{"name":1}}}"#), Ok(()));
        let round = br#"{"round":"r","keys":[{"name":"k","token":1,"ttl_ms":1}]}"#;
        assert_eq!(parse_object::<RenewLocks>(round).unwrap_err().message, "keys[0].ttl_ms: unknown field");
    }

    #[test]
    fn objects_and_arrays_are_counted_outside_of_strings() {
        let parse = |item: &str, count: usize| {
            let body = format!(r#"{{"auth":{{"a":[{}]}}}}"#, vec![item; count].join(","));
            parse_object::<ConnectRequest>(body.as_bytes()).map(drop).map_err(|failure| failure.message)
        };
        assert_eq!(parse("{}", BODY_CONTAINERS_MAX - 3), Ok(()));
        assert_eq!(parse(r#""{[""#, BODY_CONTAINERS_MAX), Ok(()));
        assert!(parse("{}", BODY_CONTAINERS_MAX - 2).unwrap_err().starts_with("body has more than"));
    }
}
