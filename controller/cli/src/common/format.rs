use holdfast_api::KeyConfig;
use holdfast_api::alarms::rfc3339;
use holdfast_api::code::CODE_NAMESPACE;
use holdfast_api::http::BackendInfo;
pub(crate) use holdfast_api::text::count;
use nix::sys::signal::Signal;
use serde::Serialize;

/// Formats a duration in at most two units: `350ms`, `42s`, `3m 5s`, `2h 10m`, `3d 4h`. `humantime` is not
/// used because it prints months, which no flag accepts.
pub(crate) fn duration(ms: u64) -> String {
    let two = |big: u64, big_unit: &str, small: u64, small_unit: &str| match small {
        0 => format!("{big}{big_unit}"),
        _ => format!("{big}{big_unit} {small}{small_unit}"),
    };
    let seconds = ms / 1_000;
    match seconds {
        0 => format!("{ms}ms"),
        1..60 => format!("{seconds}s"),
        60..3_600 => two(seconds / 60, "m", seconds % 60, "s"),
        3_600..86_400 => two(seconds / 3_600, "h", seconds / 60 % 60, "m"),
        _ => two(seconds / 86_400, "d", seconds / 3_600 % 24, "h"),
    }
}

pub(crate) fn time_left(ms: i64) -> String {
    match u64::try_from(ms) {
        Ok(ms) if ms > 0 => duration(ms),
        _ => "expired".to_owned(),
    }
}

/// Formats a Unix time as `2026-11-24T22:56:22Z`. For a cluster time, use `Clock::time`.
pub(crate) fn time(ms: u64) -> String {
    format!("{:.19}Z", rfc3339(ms))
}

/// Makes untrusted text safe to print. Tables and field lists do this for their own content.
pub(crate) fn clean(text: &str) -> String {
    holdfast_logging::clean(text).into_owned()
}

/// Formats a key as `name` or `namespace/name`, or describes the reserved key of a template's code.
pub(crate) fn key(namespace: &str, name: &str) -> String {
    match namespace {
        "" => clean(name),
        CODE_NAMESPACE => format!("the code of template {}", clean(name)),
        _ => format!("{}/{}", clean(namespace), clean(name)),
    }
}

pub(crate) fn named(config: &KeyConfig) -> String {
    key(&config.namespace, &config.name)
}

/// Formats `TEMPLATE@VERSION`, or an empty string for a backend without a template.
pub(crate) fn started_from(template: Option<&str>, version: Option<u64>) -> String {
    template.zip(version).map(|(name, version)| format!("{name}@{version}")).unwrap_or_default()
}

pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

pub(crate) fn yes_no(truth: bool) -> String {
    if truth { "yes" } else { "no" }.to_owned()
}

/// Lists up to five names, as in `a, b, c, d, e and 2 more`.
pub(crate) fn first_few(names: &[String]) -> String {
    first_names(names, 5)
}

pub(super) fn first_names(names: &[String], named_max: usize) -> String {
    let first = names[..names.len().min(named_max)].join(", ");
    match names.len().saturating_sub(named_max) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// Quotes `word` for a POSIX shell if necessary. `shlex` is not used because it mixes quote styles at a `^`
/// or a backslash, and the settings files need one pair of single quotes around a value.
pub(crate) fn shell_word(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,=@%+".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

pub(crate) fn exit(code: Option<i32>, by: Option<i32>) -> Option<String> {
    by.map(|by| format!("ended by {}", signal(by))).or_else(|| code.map(|code| format!("exit code {code}")))
}

/// Formats a backend's status, followed by any known causes of its termination.
pub(crate) fn outcome(backend: &BackendInfo) -> String {
    let reason = backend.termination_reason.map(|reason| word(&reason));
    let causes = [reason, exit(backend.exit_code, backend.signal), backend.message.clone()];
    causes.into_iter().flatten().fold(backend.status.to_string(), |text, cause| format!("{text}, {cause}"))
}

pub(crate) fn cause(ended: &BackendInfo) -> String {
    format!("{} {}", ended.id, clean(&outcome(ended)))
}

pub(crate) fn signal(number: i32) -> String {
    Signal::try_from(number).map_or_else(|_| format!("signal {number}"), |signal| signal.to_string())
}

/// Returns the string to which `value` serializes in JSON, such as an enum variant's name.
pub(crate) fn word(value: &impl Serialize) -> String {
    serde_json::to_value(value).ok().and_then(|v| v.as_str().map(str::to_owned)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_at_most_two_units() {
        for (ms, text) in [
            (0, "0ms"),
            (999, "999ms"),
            (1_000, "1s"),
            (42_999, "42s"),
            (60_000, "1m"),
            (185_000, "3m 5s"),
            (7_800_000, "2h 10m"),
            (86_400_000, "1d"),
            (273_661_000, "3d 4h"),
        ] {
            assert_eq!(duration(ms), text);
        }
        assert_eq!(time_left(-5), "expired");
        assert_eq!(time_left(42_000), "42s");
        duration(u64::MAX);
    }

    #[test]
    fn times_are_in_utc() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400_000, "2000-02-29T00:00:00Z"),
            (1_709_251_199_999, "2024-02-29T23:59:59Z"),
            (1_709_251_200_000, "2024-03-01T00:00:00Z"),
            (1_795_560_982_000, "2026-11-24T22:56:22Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00Z"),
            (u64::MAX, "9999-12-31T23:59:59Z"),
        ] {
            assert_eq!(time(ms), text);
        }
    }

    #[test]
    fn a_terminal_gets_no_control_characters() {
        assert_eq!(clean("a\u{1b}[2Jb"), r"a\u{1b}[2Jb");
        assert_eq!(key("n\n", "é"), r"n\n/é");
    }

    #[test]
    fn words_survive_a_shell() {
        assert_eq!(shell_word("./holdfast"), "./holdfast");
        assert_eq!(shell_word("a b"), "'a b'");
        assert_eq!(shell_word("it's"), r"'it'\''s'");
        assert_eq!(shell_word(r"a^b\c"), r"'a^b\c'");
        assert_eq!(shell_word(""), "''");
    }
}
