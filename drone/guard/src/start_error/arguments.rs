//! Detects common mistakes in a command's arguments. No IO.

use std::path::Path;

const SHELLS: [&str; 8] = ["sh", "ash", "bash", "dash", "fish", "ksh", "mksh", "zsh"];
const SCRIPT_EXTENSIONS: [&str; 10] = ["cjs", "jar", "js", "mjs", "php", "pl", "py", "rb", "sh", "ts"];

pub(super) fn is_shell(program: &str) -> bool {
    program.rsplit('/').next().is_some_and(|name| SHELLS.contains(&name))
}

/// Returns true if the command runs a shell with `-c`, even behind a wrapper such as `env`.
fn has_shell_script(command: &[String]) -> bool {
    let is_script_flag =
        |word: &String| word.starts_with('-') && !word.starts_with("--") && word.contains('c');
    command.iter().skip_while(|word| !is_shell(word)).any(is_script_flag)
}

/// Returns the first set variable that the command uses as if a shell would expand it. Skips arguments with a
/// space, which are usually code that the program interprets or passes to a shell.
pub(super) fn unexpanded_variable(command: &[String], is_set: impl Fn(&str) -> bool) -> Option<&str> {
    if has_shell_script(command) {
        return None;
    }
    let plain = command.iter().filter(|word| !word.contains(char::is_whitespace));
    let after_dollar = plain.flat_map(|word| word.split('$').skip(1));
    let names = after_dollar.filter_map(|rest| {
        rest.trim_start_matches('{').split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next()
    });
    names.into_iter().find(|name| is_set(name))
}

/// Returns the script that an interpreter is to run, as in `python3 -u app.py`.
pub(super) fn script(command: &[String]) -> Option<&str> {
    let first = command.iter().skip(1).find(|word| !word.starts_with('-'))?;
    let is_script = SCRIPT_EXTENSIONS.contains(&Path::new(first).extension()?.to_str()?);
    let is_path = !first.contains(|c: char| c.is_whitespace() || c == ':' || c == '=');
    (is_script && is_path && !has_shell_script(command)).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(command: &str) -> Vec<String> {
        command.split('|').map(str::to_owned).collect()
    }

    #[test]
    fn a_variable_counts_only_where_nothing_expands_it() {
        for (command, expected) in [
            ("serve|$PORT", Some("PORT")),
            ("serve|--port=${PORT:-80}", Some("PORT")),
            ("gunicorn|-c|conf.py|-b|$HOST:$PORT", Some("HOST")),
            ("sh|run.sh|$PORT", Some("PORT")),
            ("serve|$PORTAL|PORT|$|${", None),
            ("sh|-c|exec serve $PORT", None),
            ("env|A=1|/bin/bash|-o|pipefail|-ec|serve$PORT", None),
            ("perl|-e|my $PORT = 1", None),
        ] {
            let is_set = |name: &str| ["HOST", "PORT"].contains(&name);
            assert_eq!(unexpanded_variable(&words(command), is_set), expected, "{command}");
        }
    }

    #[test]
    fn only_the_first_operand_can_be_a_script() {
        for (command, expected) in [
            ("python3|-u|src/app.py|b.py", Some("src/app.py")),
            ("python3|-m|http.server|a.py", None),
            ("sh|-c|app.sh", None),
            ("bun|https://a.example/app.ts", None),
            ("./app.py", None),
        ] {
            assert_eq!(script(&words(command)), expected, "{command}");
        }
    }
}
