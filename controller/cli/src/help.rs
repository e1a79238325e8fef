//! The layout of the help: commands in groups, and the global options in full only in `holdfast --help`.

use clap::{Arg, Command};

pub(crate) const GLOBAL: &str = "Global options";

/// Text that ends the help of each of the three restore commands.
pub(crate) const RESTORES: &str = "\
Which restore you need:
  holdfast files restore       one key's files go back to an earlier save, while the cluster runs
  holdfast restore             the whole cluster comes back, on machines that `holdfast init` has set up
  holdfast snapshot restore    one controller's data directory is made from a backup, in a cluster set up by hand";

/// Help headings, each with its commands. Every command that is not hidden must be in one group.
type Groups = &'static [(&'static str, &'static [&'static str])];

const PROGRAM_GROUPS: Groups = &[
    ("the key store", &["run", "lock", "keys"]),
    ("running backends", &["connect", "templates", "files", "hosts", "backends"]),
    ("your own machine", &["dev", "completions"]),
    ("setting up a cluster", &["init", "join", "leave", "upgrade"]),
    ("operating a cluster", &["cluster", "doctor", "machines", "drones"]),
    ("access", &["tokens", "join-tokens", "certs"]),
    ("backups", &["snapshot", "restore"]),
];

/// Help groups for the commands that have too many subcommands for one list.
const SUBCOMMAND_GROUPS: [(&str, Groups); 2] = [
    (
        "keys",
        &[
            ("any key", &["list", "show", "watch", "stop", "delete"]),
            ("a key's backend", &["logs", "exec", "env", "restart"]),
            ("starting keys", &["url", "keep", "unkeep", "kept", "wake", "alarm"]),
            ("revoking", &["revoke-tokens", "prevent-renewal", "allow-renewal", "revoke"]),
        ],
    ),
    (
        "files",
        &[
            ("a key's files", &["list", "show", "export", "import", "copy", "delete"]),
            ("a key's saves", &["save", "history", "restore", "forget"]),
            ("backups of all files", &["backup", "generations", "verify", "erase"]),
            ("stores", &["status", "move", "take-over"]),
        ],
    ),
];

/// Extends clap's `Command` with the help layout, because `#[command(...)]` can only call methods.
pub(crate) trait HelpLayout {
    /// Lays out the help of the program and its subcommands. Call it after adding the subcommands.
    fn with_help_layout(self) -> Self;
}

impl HelpLayout for Command {
    fn with_help_layout(self) -> Self {
        let template = template(&self, PROGRAM_GROUPS, GLOBAL);
        let program = SUBCOMMAND_GROUPS.into_iter().fold(self, |program, (name, groups)| {
            program.mut_subcommand(name, |inner| {
                let template = self::template(&inner, groups, "Options");
                inner.help_template(template)
            })
        });
        // Use `defer`, so that the options are shortened after clap has copied them into each subcommand.
        program.help_template(template).mut_subcommands(|inner| inner.defer(shorten_global_options))
    }
}

/// Builds a help template that lists subcommands in groups, since clap puts all under one heading.
fn template(program: &Command, groups: Groups, options_heading: &str) -> String {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let width = program.get_subcommands().map(|inner| inner.get_name().len()).max().unwrap_or(0);
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (task, names) in groups {
        text.push_str(&format!("\n{header}Commands for {task}:{header:#}\n"));
        for name in *names {
            let about = program.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            text.push_str(&format!("  {literal}{name:width$}{literal:#}  {about}\n"));
        }
    }
    text.push_str(&format!("\n{header}{options_heading}:{header:#}\n"));
    text.push_str("{options}{after-help}");
    text
}

fn is_shown_global(arg: &Arg) -> bool {
    arg.get_help_heading() == Some(GLOBAL) && !arg.is_hide_set()
}

/// Replaces the global options in the help of a subcommand, and of those below it, by one line.
fn shorten_global_options(command: Command) -> Command {
    let names: Vec<&str> =
        command.get_arguments().filter(|arg| is_shown_global(arg)).filter_map(Arg::get_long).collect();
    let line = format!("{GLOBAL}: --{}; see `holdfast --help`.", names.join(", --"));
    let command = command.mut_args(|arg| if is_shown_global(&arg) { arg.hide(true) } else { arg });
    with_note(command, &line)
}

fn with_note(command: Command, line: &str) -> Command {
    let notes = match command.get_after_help() {
        Some(own) => format!("{line}\n\n{own}"),
        None => line.to_owned(),
    };
    command.after_help(notes).mut_subcommands(|inner| with_note(inner, line))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, read};
    use clap::CommandFactory;

    #[test]
    fn each_command_that_is_not_hidden_is_in_one_group_of_the_help() {
        let program = Cli::command();
        for (name, groups) in [("", PROGRAM_GROUPS)].into_iter().chain(SUBCOMMAND_GROUPS) {
            let command = program.find_subcommand(name).unwrap_or(&program);
            let shown = command.get_subcommands().filter(|inner| !inner.is_hide_set());
            let mut shown: Vec<&str> = shown.map(Command::get_name).collect();
            let mut grouped: Vec<&str> = groups.iter().flat_map(|(_, names)| names.iter().copied()).collect();
            shown.sort_unstable();
            grouped.sort_unstable();
            assert_eq!(shown, grouped, "the groups in help.rs must name each command once");
            let help =
                read(format!("holdfast {name} --help").split_whitespace(), |_| None).unwrap_err().to_string();
            assert!(shown.iter().all(|name| help.contains(&format!("\n  {name} "))), "{help}");
        }
    }

    /// The calls of `holdfast` in a line of shell. Each variable is 1.
    fn calls(line: &str) -> Vec<Vec<String>> {
        let mut commands = vec![Vec::new()];
        let mut word = String::new();
        let mut quote = None;
        for c in line.chars().chain([' ']) {
            match (quote, c) {
                (None, '\'' | '"') => quote = Some(c),
                (Some(open), _) if open == c => quote = None,
                (None, '#') => break,
                (None, ' ' | '|' | '&' | ';' | '(' | ')' | '<' | '>') => {
                    let word = std::mem::take(&mut word);
                    let word = if word.starts_with('$') { "1".to_owned() } else { word };
                    commands.last_mut().unwrap().extend((!word.is_empty()).then_some(word));
                    commands.extend((c != ' ').then(Vec::new));
                }
                _ => word.push(c),
            }
        }
        commands.retain(|words| words.first().is_some_and(|first| first == "holdfast"));
        commands
    }

    fn collect_examples(command: &Command, path: &str, found: &mut Vec<(String, Vec<String>)>) {
        let notes =
            command.get_after_help().map(ToString::to_string).unwrap_or_default().replace("\\\n", " ");
        let lines =
            notes.lines().skip_while(|line| !line.starts_with("Example")).take_while(|line| !line.is_empty());
        found.extend(lines.flat_map(calls).map(|call| (path.to_owned(), call)));
        for inner in command.get_subcommands() {
            collect_examples(inner, format!("{path} {}", inner.get_name()).trim(), found);
        }
    }

    #[test]
    fn the_common_commands_have_examples_and_all_examples_parse() {
        let mut found = Vec::new();
        collect_examples(&Cli::command(), "", &mut found);
        for (path, call) in &found {
            read(call, |_| None).unwrap_or_else(|error| panic!("{path}: {call:?}: {error}"));
        }
        let common = "run,lock,lock acquire,lock renew,lock release,connect,keys,keys list,keys show,keys watch,keys stop,\
            keys logs,keys exec,keys env,keys restart,keys url,keys keep,keys delete,templates put,files,files save,\
            files restore,files export,files import,hosts add,backends,init,join,cluster,drones,tokens create,\
            snapshot save,snapshot restore,restore,";
        for command in common.split(',') {
            assert!(found.iter().any(|(path, _)| path == command), "`holdfast {command}` has no example");
        }
    }
}
