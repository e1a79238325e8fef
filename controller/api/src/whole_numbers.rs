//! Accepts `300.0` and `3e2` as the integer 300 in requests. JSON has only one number type, and Python's
//! `total_seconds()` produces such floats.
//!
//! The text is rewritten before serde reads it, which covers all request fields. The user's data in `auth` is left alone.

use holdfast_types::quantity::whole_number;
use std::borrow::Cow;

/// Rewrites the whole-number floats in `body` as integers. Invalid JSON stays invalid.
pub fn as_integers(body: &[u8]) -> Cow<'_, [u8]> {
    let mut rewritten = Vec::new();
    let mut copied = 0;
    let mut depth = 0_usize;
    let mut last_string = None;
    let mut is_in_auth = false;
    for (at, token) in tokens(body) {
        match token {
            [b'"', ..] => last_string = Some(token),
            b":" if depth == 1 => is_in_auth = last_string.take().is_some_and(is_auth),
            b"{" | b"[" => depth += 1,
            b"}" | b"]" => depth = depth.saturating_sub(1),
            [b'-' | b'0'..=b'9', ..] if depth > 0 && !is_in_auth => {
                if let Some(whole) = integer(token) {
                    rewritten.extend_from_slice(&body[copied..at]);
                    // Pad to the original width, so that the columns in error messages stay right.
                    rewritten.extend(format!("{whole:<width$}", width = token.len().min(32)).bytes());
                    copied = at + token.len();
                }
            }
            _ => {}
        }
    }
    if copied == 0 {
        return Cow::Borrowed(body);
    }
    rewritten.extend_from_slice(&body[copied..]);
    Cow::Owned(rewritten)
}

/// Returns whether the quoted, possibly escaped field name is `auth`.
fn is_auth(name: &[u8]) -> bool {
    name == br#""auth""#
        || name.contains(&b'\\') && serde_json::from_slice::<String>(name).is_ok_and(|name| name == "auth")
}

/// Splits JSON into strings, numbers and single bytes, each with its offset. It does not check the syntax.
pub fn tokens(json: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let start = at;
        at += token_len(&json[start..]);
        Some((start, json.get(start..at)?))
    })
    .fuse()
}

/// Returns the length of the string, number or single byte at the start of `json`.
fn token_len(json: &[u8]) -> usize {
    match json.first() {
        Some(b'"') => {
            let mut at = 1;
            while let Some(byte) = json.get(at).filter(|byte| **byte != b'"') {
                at += if *byte == b'\\' { 2 } else { 1 };
            }
            json.len().min(at + 1)
        }
        Some(b'-' | b'0'..=b'9') => json.iter().take_while(|byte| b"+-.0123456789eE".contains(byte)).count(),
        _ => 1,
    }
}

/// Returns the value of `number` if it is a whole number written as a float.
fn integer(number: &[u8]) -> Option<i64> {
    if !number.iter().any(|byte| b".eE".contains(byte)) {
        return None;
    }
    // Validate the syntax with serde_json, but parse with std, since serde_json may round the last digit.
    serde_json::from_slice::<f64>(number).ok()?;
    whole_number(str::from_utf8(number).ok()?.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(body: &str) -> String {
        String::from_utf8(as_integers(body.as_bytes()).into_owned()).unwrap()
    }

    #[test]
    fn whole_numbers_of_our_fields_become_integers() {
        for (body, expected) in [
            (
                r#"{"a":300.0,"b":3e2,"c":1.5E+3,"d":-0.0,"e":1e6}"#,
                r#"{"a":300  ,"b":300,"c":1500  ,"d":0   ,"e":1000000}"#,
            ),
            (
                r#"{"auth":{"a":1.0},"s":"\\","m":[{"id":1.0}]}"#,
                r#"{"auth":{"a":1.0},"s":"\\","m":[{"id":1  }]}"#,
            ),
            (
                r#"{"spawn_config":{"executable":{"resource_limits":{"cpu_percent":5.0}},"ttl_ms":6e3}}"#,
                r#"{"spawn_config":{"executable":{"resource_limits":{"cpu_percent":5  }},"ttl_ms":6000}}"#,
            ),
        ] {
            assert_eq!(rewritten(body), expected);
        }
    }

    #[test]
    fn users_data_fractions_and_invalid_json_stay_as_they_are() {
        for body in [
            r#"{"auth":{"a":1.0,"b":[2e0,{"c":{"d":{"e":{"f":{"g":3.0}}}}}],"wait_ms":1.0}}"#,
            r#"{"\u0061uth":{"a":1.0}}"#,
            r#"{"user":"\":1.0,","a":"3e2"}"#,
            r#"{"a":300.5,"b":9007199254740993.0,"c":1e400,"d":7}"#,
            r#"{"a":01.0,"b":1.,"c":1.0.0,"d":-}"#,
            r#"}]:1.0 "\"#,
            "",
        ] {
            assert!(matches!(as_integers(body.as_bytes()), Cow::Borrowed(_)), "{}", rewritten(body));
        }
    }
}
