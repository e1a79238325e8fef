//! Parses an `--env-file`, in the syntax that dotenv libraries have in common.
//!
//! The `dotenvy` crate is unsuitable: it expands `$NAME` and rejects unquoted values with spaces. Errors give
//! only the line number, since even an apparent variable name may be part of a secret.

const NOT_A_VARIABLE: &str = "is not NAME=VALUE; a value of several lines needs quotes around it";
/// Lower bound on the line length at which tools wrap base64.
const WRAPPED_BYTES_MIN: usize = 60;

pub(crate) fn parse(text: &str, is_name: fn(&str) -> bool) -> Result<Vec<(String, String)>, String> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut variables = Vec::new();
    let mut rest = text.as_str();
    let mut number = 1;
    let mut previous = "";
    while !rest.is_empty() {
        let (line, mut next) = split_line(rest);
        if !is_blank(line) {
            let failed = |problem: &str| format!("line {number} {problem}");
            let (before, _) = line.split_once('=').unwrap_or_default();
            let name = match before.split_whitespace().collect::<Vec<_>>()[..] {
                [name] | ["export", name] if !continues_base64(previous, line.trim()) => name,
                _ => return Err(failed(NOT_A_VARIABLE)),
            };
            if !is_name(name) {
                return Err(failed("has no valid name, which consists of letters, digits and '_'"));
            }
            let (value, after) = read_value(&rest[before.len() + 1..]).map_err(failed)?;
            variables.push((name.to_owned(), value));
            next = after;
        }
        number += rest[..rest.len() - next.len()].matches('\n').count();
        previous = line;
        rest = next;
    }
    Ok(variables)
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

fn is_blank(line: &str) -> bool {
    line.trim_start().chars().next().is_none_or(|first| first == '#')
}

/// Returns true if `line` looks like the rest of a wrapped base64 value, so that its `=` is padding.
fn continues_base64(previous: &str, line: &str) -> bool {
    let is_base64 = |text: &str| {
        text.len().is_multiple_of(4)
            && text.contains(char::is_lowercase)
            && text.contains(char::is_uppercase)
            && text.trim_end_matches('=').chars().all(|it| it.is_ascii_alphanumeric() || "+/".contains(it))
    };
    let (_, value) = previous.rsplit_once('=').unwrap_or_default();
    value.len() >= WRAPPED_BYTES_MIN && is_base64(value) && is_base64(line)
}

/// Parses the value after a `=`. Returns it, and the text after its last line.
fn read_value(text: &str) -> Result<(String, &str), &'static str> {
    let (line, next) = split_line(text);
    let Some(quote @ ('"' | '\'')) = line.trim_start().chars().next() else {
        let comment = line.match_indices('#').find(|(at, _)| line[..*at].ends_with([' ', '\t']));
        return Ok((comment.map_or(line, |(at, _)| &line[..at]).trim().to_owned(), next));
    };
    read_quoted(&text.trim_start()[1..], quote)
}

fn read_quoted(text: &str, quote: char) -> Result<(String, &str), &'static str> {
    let mut value = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        if character == quote {
            let (after, next) = split_line(characters.as_str());
            if !is_blank(after) {
                return Err(
                    "has a value with text after its closing quote; put \\ before a quote within a value",
                );
            }
            return Ok((value, next));
        }
        if character != '\\' {
            value.push(character);
            continue;
        }
        match (quote, characters.next()) {
            ('"', Some('n')) => value.push('\n'),
            ('"', Some('r')) => value.push('\r'),
            ('"', Some('t')) => value.push('\t'),
            ('"', Some(escaped @ ('"' | '\\'))) | ('\'', Some(escaped @ '\'')) => value.push(escaped),
            (_, other) => value.extend(['\\'].into_iter().chain(other)),
        }
    }
    Err("has a quote that is never closed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_people_write_them() {
        for (text, value) in [
            ("export\tA = two words # why", "two words"),
            ("A=\" #x \" # y", " #x "),
            (r#"A='{"a": "$B\n\\"}'"#, r#"{"a": "$B\n\\"}"#),
            ("A=", ""),
            ("A=é#=", "é#="),
            ("A= # none", ""),
            ("A=\"--BEGIN--\r\nYQ==\r\n\r\n# x \r\n--END--\" # key", "--BEGIN--\nYQ==\n\n# x \n--END--"),
            ("A='one\ntwo'", "one\ntwo"),
            (r#"A="{\"a\": 1}""#, r#"{"a": 1}"#),
            (r"A='it\'s'", "it's"),
            (r#"A="C:\\data\\""#, r"C:\data\"),
            (r#"A="one\n\t\\n""#, "one\n\t\\n"),
            ("A=\"one\\\"\ntwo\"", "one\"\ntwo"),
            ("A=one\t# March", "one"),
        ] {
            let variables = parse(&format!("# app\r\n\r\n{text}\r\nB=\"#\""), |_| true).unwrap();
            let expected =
                [("A", value), ("B", "#")].map(|(name, value)| (name.to_owned(), value.to_owned()));
            assert_eq!(variables, expected, "{text}");
        }
    }

    #[test]
    fn a_wrong_line_is_named_and_not_shown() {
        let before = format!("LINES='1\n2'\nWRAPPED={}", "YWJj".repeat(19));
        for line in [
            "secret",
            "=secret",
            "A B=secret",
            "A=\"secret",
            r#"A="secret\""#,
            "A='a'secret'",
            "secret/=1",
            "secretQ=",
        ] {
            let error = parse(&format!("{before}\n{line}\n"), |name| !name.contains('/')).unwrap_err();
            assert!(error.starts_with("line 4 ") && !error.contains("secret"), "{line}: {error}");
        }
    }
}
