//! `--env-file`: `NAME=VALUE` lines, as in a `.env` file. Nothing is expanded.

/// The variables in `text`. An error names the line but does not quote it, since it may hold a secret.
pub(crate) fn parse(text: &str) -> Result<Vec<(String, String)>, String> {
    let lines = text.lines().map(str::trim).zip(1..);
    lines
        .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
        .map(|(line, number)| variable(line).map_err(|problem| format!("line {number} {problem}")))
        .collect()
}

fn variable(line: &str) -> Result<(String, String), &'static str> {
    let (name, value) = line.strip_prefix("export ").unwrap_or(line).split_once('=').unwrap_or_default();
    let name = name.trim();
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err("is not NAME=VALUE");
    }
    let value = match value.trim_start().split_at_checked(1) {
        Some((quote @ ("\"" | "'"), rest)) => {
            let (quoted, after) =
                rest.split_once(quote).ok_or("has a quote that is not closed on that line")?;
            if !after.is_empty() && !after.trim_start().starts_with('#') {
                return Err("has text after the closing quote; use the other kind of quote around the value");
            }
            quoted
        }
        _ => value.split(" #").next().unwrap_or_default().trim(),
    };
    Ok((name.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_people_write_them() {
        let text = "# app\r\n\r\nA=1\r\nexport B = two words # why\nC=\" #x \" # y\nD='{\"a\": \"$B\"}'\nE=\nF=é#=\nG= # none";
        let expected = [
            ("A", "1"),
            ("B", "two words"),
            ("C", " #x "),
            ("D", r#"{"a": "$B"}"#),
            ("E", ""),
            ("F", "é#="),
            ("G", ""),
        ];
        assert_eq!(parse(text).unwrap(), expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }

    #[test]
    fn a_wrong_line_is_named_and_not_shown() {
        for line in ["secret", "=secret", "A B=secret", "A=\"secret", r#"A="a\"secret""#] {
            let error = parse(&format!("OK=1\n{line}\n")).unwrap_err();
            assert!(error.starts_with("line 2 ") && !error.contains("secret"), "{line}: {error}");
        }
    }
}
