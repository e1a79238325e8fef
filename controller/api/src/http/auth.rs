//! Validates the numbers in a connect's `auth`, since parsing it as JSON would silently round some of them.

use holdfast_types::FieldError;

/// The number of significant decimal digits that suffices to identify any 64-bit float.
const FLOAT_DIGITS_MAX: usize = 17;

/// Checks that every number in `json` reaches the backend without rounding.
pub fn check_auth_numbers(json: &str) -> Result<(), FieldError> {
    let unescaped = json.replace(r"\\", "").replace("\\\"", "");
    let outside_strings = unescaped.split('"').step_by(2);
    let words =
        outside_strings.flat_map(|text| text.split(|c: char| c.is_whitespace() || "{}[]:,".contains(c)));
    match words.filter(|word| word.ends_with(|c: char| c.is_ascii_digit())).find(|number| !is_exact(number)) {
        None => Ok(()),
        Some(number) => Err(FieldError::new(
            "auth",
            format!(
                "has the number {number:.40}, which does not fit in 64 bits and would be rounded; send it as a string"
            ),
        )),
    }
}

fn is_exact(number: &str) -> bool {
    if !number.contains(['.', 'e', 'E']) {
        return number.parse::<i64>().is_ok() || number.parse::<u64>().is_ok();
    }
    let (written, Ok(float)) = (digits(number), number.parse::<f64>()) else { return false };
    // Accept the float's shortest form, or a longer form as `%.17g` prints it.
    let precision = written.len().clamp(1, FLOAT_DIGITS_MAX) - 1;
    written == digits(&format!("{float:e}")) || written == digits(&format!("{float:.precision$e}"))
}

/// Returns the significant digits of `number`.
fn digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa.replace(['-', '.'], "").trim_matches('0').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_that_would_be_rounded_are_refused() {
        let kept = r#"{"a": [18446744073709551615, -9223372036854775808, 0.30000000000000004, 0.10000000000000001, 0.0, 1.50000000000000000000e300],
            "b\\": true, "c": "\" 123456789012345678901234567890 ", "123456789012345678901234567890": null}"#;
        assert_eq!(check_auth_numbers(kept), Ok(()));
        for number in [
            "18446744073709551616",
            "-9223372036854775809",
            "0.123456789012345678",
            "9007199254740993.0",
            "1e-400",
        ] {
            let error = check_auth_numbers(&format!(r#"{{"a\\": "\"", "id":[{number}]}}"#)).unwrap_err();
            assert!(error.to_string().contains(number), "{error}");
        }
    }
}
