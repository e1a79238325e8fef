//! Accepts both `KEY` and `--key KEY`, and `--wait` with or without a value. clap can parse only one form of
//! each, so this module inspects the typed arguments and adapts the command's definition before parsing.
//!
//! A command declares one form of its key. Only if that is `--key` can the environment or a file set the key.

use crate::common::ANY_MS;
use clap::builder::{Resettable, StyledStr};
use clap::{Arg, Command};
use holdfast_settings::duration_ms;

/// Adapts `command` to the spellings used in `words`, which are the arguments before any `--`.
pub(crate) fn adapt(command: Command, words: &[&str]) -> Command {
    let has_key_flag = words.iter().any(|word| word.split('=').next() == Some("--key"));
    // `--wait WORD` can mean `--wait=WORD`, or a bare `--wait` followed by the key. If the environment
    // already supplies a key, WORD is always the value of `--wait`.
    let has_default_key =
        command.get_arguments().any(|arg| is_key_flag(arg) && !arg.get_default_values().is_empty());
    let command = if has_key_flag { command.mut_args(key_as_flag) } else { with_positional_key(command) };
    let value = words.iter().find_map(|word| word.strip_prefix("--wait=")).or(word_after_wait(words));
    let command = match value {
        // A number after `--wait` is a duration. Only in the environment variable does 1 mean true.
        Some(word) if word.starts_with(|c: char| c.is_ascii_digit()) => {
            change_wait(command, |arg| arg.value_parser(duration_ms("wait", ANY_MS)))
        }
        Some(_) if !has_default_key => change_wait(command, |arg| arg.require_equals(true)),
        _ => command,
    };
    command.mut_subcommands(|inner| adapt(inner, words))
}

/// Returns the word after `--wait`, which is either that flag's value or the key.
pub(crate) fn word_after_wait<'a>(words: &[&'a str]) -> Option<&'a str> {
    let next = words.iter().skip_while(|word| **word != "--wait").nth(1)?;
    (!next.starts_with('-')).then_some(next)
}

fn is_positional_key(arg: &Arg) -> bool {
    arg.is_positional() && matches!(arg.get_value_names(), Some([name]) if name.as_str() == "KEY")
}

fn is_key_flag(arg: &Arg) -> bool {
    arg.get_long() == Some("key")
}

fn key_as_flag(arg: Arg) -> Arg {
    if is_positional_key(&arg) { arg.long("key") } else { arg }
}

fn with_positional_key(command: Command) -> Command {
    let has_flag = command.get_arguments().any(is_key_flag);
    let command = command.mut_args(|arg| {
        if is_positional_key(&arg) {
            let help = arg.get_help().map(StyledStr::to_string).unwrap_or_default();
            arg.help(format!("{help}; may also be given as --key KEY"))
        } else if is_key_flag(&arg) {
            arg.long(Resettable::Reset)
        } else {
            arg
        }
    });
    if !has_flag {
        return command;
    }
    // Add a dummy `--key` flag so that the help lists it. This runs only if the arguments have no `--key`.
    command.arg(
        Arg::new("key_flag")
            .long("key")
            .value_name("KEY")
            .help("The same as the argument KEY")
            .help_heading(Resettable::Reset)
            .display_order(0),
    )
}

fn change_wait(command: Command, change: impl Fn(Arg) -> Arg) -> Command {
    let is_wait = |arg: &Arg| arg.get_long() == Some("wait") && arg.get_action().takes_values();
    command.mut_args(|arg| if is_wait(&arg) { change(arg) } else { arg })
}

#[cfg(test)]
mod tests {
    use crate::args::{Cli, read};
    use clap::{Arg, Command, CommandFactory};

    fn parsed(line: &str, env: &[(&str, &str)]) -> Result<String, String> {
        let env = |name: &str| env.iter().find(|(n, _)| *n == name).map(|(_, value)| value.into());
        read(line.split_whitespace(), env).map(|cli| format!("{cli:?}")).map_err(|error| error.to_string())
    }

    /// Goes by the help text, so that it also finds a key that is declared in a way that `adapt` misses.
    fn is_key(arg: &Arg) -> bool {
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        let is_copy = help.contains("to copy");
        arg.get_long() == Some("key") || (help.starts_with("Name of the key") && !is_copy)
    }

    /// For each command with a key: its required arguments, with `{}` in place of the key.
    fn lines(command: &Command, path: &str, found: &mut Vec<String>) {
        for inner in command.get_subcommands() {
            lines(inner, &format!("{path} {}", inner.get_name()), found);
        }
        if command.get_arguments().any(is_key) {
            let needed = command.get_arguments().filter(|arg| arg.is_required_set() || is_key(arg));
            let words = needed.map(|arg| match arg.get_long() {
                _ if is_key(arg) => "{}".to_owned(),
                Some(flag) => format!("--{flag} 7"),
                None if arg.is_last_set() => "-- x --key y".to_owned(),
                None => "x".to_owned(),
            });
            found.push(format!("{path} {}", words.collect::<Vec<_>>().join(" ")));
        }
    }

    #[test]
    fn every_command_takes_its_key_with_and_without_the_flag() {
        let mut found = Vec::new();
        lines(&Cli::command(), "holdfast", &mut found);
        assert!(found.len() > 30, "{found:#?}");
        found.push("holdfast keys env {} A=1 B=2".to_owned());
        found.push("holdfast files import {} notes.tar".to_owned());
        for line in found {
            let with =
                |key: &str| parsed(&line.replace("{}", key), &[]).unwrap_or_else(|e| panic!("{line}: {e}"));
            let bare = with("the-key");
            assert!(bare.contains("\"the-key\""), "{line}: {bare}");
            assert_eq!(with("--key the-key"), bare, "{line}");
            assert_eq!(with("--key=-k"), bare.replace("the-key", "-k"), "{line}");
        }
    }

    #[test]
    fn a_mistyped_wait_is_never_the_key_and_never_endless() {
        let key = [("HOLDFAST_RUN_KEY", "nightly")];
        for (line, env) in [
            ("run --wait 30 -- true", &key[..]),
            ("run --wait forever -- true", &key),
            ("lock acquire --wait 30", &[]),
            ("lock acquire k --wait=1", &[]),
        ] {
            let said = parsed(&format!("holdfast {line}"), env).unwrap_err();
            assert!(said.contains("not a duration"), "{line}: {said}");
        }
        let endless = parsed("holdfast run --wait k -- true", &[]);
        assert_eq!(
            parsed("holdfast run k -- true", &[("HOLDFAST_RUN_WAIT", "1")]).unwrap(),
            endless.unwrap()
        );
    }

    #[test]
    fn a_variable_still_gives_the_key_unless_one_is_typed() {
        let env = [("HOLDFAST_RUN_KEY", "from-env")];
        assert!(parsed("holdfast run -- true", &env).unwrap().contains("\"from-env\""));
        assert_eq!(parsed("holdfast run k -- true", &env), parsed("holdfast run --key k -- true", &[]));
    }
}
