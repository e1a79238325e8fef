//! Parses human-written durations, sizes and whole numbers, for every flag, variable and setting.

use crate::field_error::FieldError;
use bytesize::{ByteSize, ParseOptions};
use humantime::DurationError;

/// Maximum digits in a duration, so that it stays below `u64::MAX` seconds, where `humantime` may panic.
const DURATION_DIGITS_MAX: usize = 13;
const NO_UNIT: &str = "a number has no unit";
const UNKNOWN_UNIT: &str = "the units are ms, s, m, h, d and w";
const TOO_MANY_DIGITS: &str = "a number has too many digits";
/// The magnitude below which an `f64` distinguishes every whole number from nearby fractions.
const EXACT_MAX: f64 = 1e15;

/// Parses a duration such as `250ms`, `1.5s`, `5 s` or `1h 30m`. Returns milliseconds.
pub fn parse_duration_ms(field: &'static str, text: &str) -> Result<u64, FieldError> {
    let text = text.trim();
    duration_ms(text).map_err(|why| {
        FieldError::new(
            field,
            format!("has {text:?}, which is not a duration like 250ms, 30s or 1h30m: {why}"),
        )
    })
}

fn duration_ms(text: &str) -> Result<u64, &'static str> {
    // Reject input that `humantime` would misread: `1M` as 30.44 days, and `1 30m` as 130 minutes.
    let is_month_or_year = |unit: &str| unit.starts_with(['M', 'y']) || unit.starts_with("mo");
    if text.split(|c: char| !c.is_alphabetic()).any(is_month_or_year) {
        return Err(UNKNOWN_UNIT);
    }
    if text.split(char::is_alphabetic).any(|number| number.trim().contains(char::is_whitespace)) {
        return Err(NO_UNIT);
    }
    if text.bytes().filter(u8::is_ascii_digit).count() > DURATION_DIGITS_MAX {
        return Err(TOO_MANY_DIGITS);
    }
    let duration = humantime::parse_duration(text).map_err(|error| match error {
        DurationError::UnknownUnit { unit, .. } if unit.is_empty() => NO_UNIT,
        DurationError::UnknownUnit { .. } => UNKNOWN_UNIT,
        DurationError::NumberOverflow => TOO_MANY_DIGITS,
        _ => "a number must be digits, with at most one decimal point between them and no sign or comma",
    })?;
    if !duration.subsec_nanos().is_multiple_of(1_000_000) {
        return Err("it has a fraction of a millisecond");
    }
    duration.as_millis().try_into().map_err(|_| TOO_MANY_DIGITS)
}

/// Parses a size such as `1048576`, `64MB`, `64Mi` or `1.5 GiB` into bytes, rounded down.
pub fn parse_size_bytes(text: &str) -> Result<u64, &'static str> {
    let text = text.trim();
    // Reject short units: Docker reads `1G` as a power of 1024, and Kubernetes as a power of 1000.
    match ParseOptions::default().reject_short_units().parse(text) {
        Err(_) => {
            Err("it must be one number, and its unit clearly a power of 1000 or of 1024, such as MB or MiB")
        }
        // `bytesize` saturates on overflow, and would read `1.5` as one byte. Reject both.
        Ok(ByteSize::MAX) => Err(TOO_MANY_DIGITS),
        Ok(_) if text.contains('.') && !text.trim_end_matches(['b', 'B']).ends_with(char::is_alphabetic) => {
            Err("bytes must be a whole number")
        }
        Ok(size) => Ok(size.as_u64()),
    }
}

/// Converts a float such as `300.0` to an integer. `None` if it has a fraction or is too large to be exact.
pub fn whole_number(float: f64) -> Option<i64> {
    (float.fract() == 0.0 && float.abs() < EXACT_MAX).then_some(float as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_may_have_fractions_spaces_and_several_units() {
        for (text, ms) in [
            ("0", 0),
            ("250ms", 250),
            ("1m30s", 90_000),
            ("1.5s", 1_500),
            ("1.001s", 1_001),
            ("0.5h", 1_800_000),
            ("2000us", 2),
            ("7 days", 604_800_000),
            ("1w", 604_800_000),
            (" 5 s\r", 5_000),
            ("5\u{a0}min", 300_000),
            ("1d 2h 3m 4s 5ms", 93_784_005),
            ("2 hours 30 minutes", 9_000_000),
            ("9999999999999ms", 9_999_999_999_999),
        ] {
            assert_eq!(parse_duration_ms("wait", text), Ok(ms), "{text}");
        }
    }

    #[test]
    fn what_is_wrong_with_a_duration_is_named() {
        for (text, why) in [
            ("30", "no unit"),
            ("1m30", "no unit"),
            ("1 500ms", "no unit"),
            ("1M", "the units are"),
            ("1d 2months", "the units are"),
            ("1y", "the units are"),
            ("2 years", "the units are"),
            ("5S", "the units are"),
            ("5µs", "fraction of a millisecond"),
            ("0.5ms", "fraction of a millisecond"),
            ("1,5s", "comma"),
            ("-1s", "sign"),
            ("1.2.3s", "one decimal point"),
            ("", "must be digits"),
            ("s", "must be digits"),
            ("18446744073709551615s 1000ms", "too many digits"),
            ("9999999999999w", "too many digits"),
            ("99999999999999999999d", "too many digits"),
        ] {
            let error = parse_duration_ms("wait", text).unwrap_err().to_string();
            assert!(error.starts_with(&format!("wait has {text:?}")) && error.contains(why), "{error}");
        }
    }

    #[test]
    fn a_size_is_read_unless_it_is_ambiguous() {
        for (text, bytes) in [
            ("5", 5),
            ("5 B", 5),
            ("64Mi", 64 << 20),
            ("1.5 GiB", 3 << 29),
            ("1tib", 1 << 40),
            ("0.1KiB", 102),
            ("64MB", 64_000_000),
            ("2.01 kB\r", 2_010),
        ] {
            assert_eq!(parse_size_bytes(text), Ok(bytes), "{text}");
        }
        for (text, why) in [
            ("1M", "1000 or of 1024"),
            ("1g", "1000 or of 1024"),
            ("1.024", "whole number"),
            ("1.5 B", "whole number"),
            ("18446744073709551616", "too many digits"),
            ("16777216TiB", "too many digits"),
            ("1,024KiB", "one number"),
            ("1 024", "one number"),
            ("1GiB1MiB", "one number"),
        ] {
            assert!(parse_size_bytes(text).unwrap_err().contains(why), "{text}");
        }
    }

    #[test]
    fn only_an_exact_float_is_a_whole_number() {
        assert_eq!([300.0, -0.0, -2.0].map(whole_number), [Some(300), Some(0), Some(-2)]);
        assert_eq!([300.5, 9_007_199_254_740_992.0, f64::NAN, f64::INFINITY].map(whole_number), [None; 4]);
    }
}
