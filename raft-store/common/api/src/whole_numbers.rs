//! `300.0` and `3e2` in a request mean 300. JSON has one type of number, and Python writes `total_seconds()` like this.
//!
//! The text is rewritten before serde reads it, which covers all request fields. Users' data is left alone.

use holdfast_types::quantity::whole_number;
use std::borrow::Cow;

/// The numbers of an executable that Holdfast reads. They stand in its `resource_limits`.
const LIMITS: [&str; 7] = [
    "cpu_percent",
    "cpu_period",
    "cpu_period_percent",
    "cpu_time_limit",
    "disk_limit_bytes",
    "memory_limit_bytes",
    "processes_max",
];
/// Levels of nesting whose field names are tracked: one more than the longest path that [`is_ours`] names.
const LEVELS: usize = 5;

/// Whether the number at this path is read by Holdfast, as opposed to being passed on.
fn is_ours(path: &[&str]) -> bool {
    match path {
        ["spawn_config", "executable", "resource_limits", limit]
        | ["executable", "resource_limits", limit] => LIMITS.contains(limit),
        ["auth" | "executable", ..] | ["spawn_config", "executable", ..] => false,
        _ => true,
    }
}

/// The body of a request with whole numbers written as integers. Invalid JSON stays invalid.
pub fn as_integers(body: &[u8]) -> Cow<'_, [u8]> {
    // The name of the current field at each level, with its quotes. In an array it is empty.
    let (mut names, mut depth) = ([&b""[..]; LEVELS], 0_usize);
    let (mut rewritten, mut copied) = (Vec::new(), 0);
    let (mut at, mut last_string) = (0, &b""[..]);
    while let Some(first) = body.get(at) {
        let token = &body[at..at + token_len(&body[at..])];
        match first {
            b'"' => last_string = token,
            b':' if (1..=LEVELS).contains(&depth) => names[depth - 1] = last_string,
            b'{' | b'[' => {
                if let Some(name) = names.get_mut(depth) {
                    *name = b"";
                }
                depth += 1;
            }
            b'}' | b']' => depth = depth.saturating_sub(1),
            b'-' | b'0'..=b'9' => {
                if let Some(whole) = integer(token, &names[..depth.min(LEVELS)]) {
                    rewritten.extend_from_slice(&body[copied..at]);
                    // Padded, so that the columns in error messages stay right.
                    rewritten.extend(format!("{whole:<width$}", width = token.len().min(32)).bytes());
                    copied = at + token.len();
                }
            }
            _ => {}
        }
        at += token.len();
    }
    if copied == 0 {
        return Cow::Borrowed(body);
    }
    rewritten.extend_from_slice(&body[copied..]);
    Cow::Owned(rewritten)
}

/// The length of the string, number or single byte with which `json` begins.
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

/// What to write instead of `number`, if it is a whole number that is written as a float in a field of ours.
fn integer(number: &[u8], names: &[&[u8]]) -> Option<i64> {
    // No name of ours is longer, even with every character escaped. This also bounds the work per number.
    const NAME_BYTES_MAX: usize = 256;
    if !number.iter().any(|byte| b".eE".contains(byte)) {
        return None;
    }
    // serde_json checks the syntax, but may round the last digit; the standard library does not.
    serde_json::from_slice::<f64>(number).ok()?;
    let whole = whole_number(str::from_utf8(number).ok()?.parse().ok()?)?;
    let decoded = |name: &&[u8]| match name.len() {
        1..=NAME_BYTES_MAX => serde_json::from_slice(name).ok(),
        _ => None,
    };
    // No request has an array of numbers, so the items of an array, which have no name, are left alone.
    names.last().filter(|name| !name.is_empty())?;
    let path: Vec<String> = names.iter().map(|name| decoded(name).unwrap_or_default()).collect();
    is_ours(&path.iter().map(String::as_str).collect::<Vec<_>>()).then_some(whole)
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
                r#"{"spawn_config":{"executable":{"resource_limits":{"cpu_percent":5.0,"new":5.0}},"ttl_ms":6e3}}"#,
                r#"{"spawn_config":{"executable":{"resource_limits":{"cpu_percent":5  ,"new":5.0}},"ttl_ms":6000}}"#,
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
            r#"{"spawn_config":{"executable":{"new":1.0,"env":{"cpu_percent":1.0}}}}"#,
            r#"{"spawn_config":{"executable":{"resource_limits":{"cpu_percent":{"a":1.0}}}}}"#,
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
