//! The layout of the help: commands in groups, and the global options in full only in `holdfast --help`.

use clap::{Arg, Command};

/// Heading of the flags that all commands have.
pub(crate) const GLOBAL: &str = "Global options";

/// The commands by who needs them. Each one that is not hidden must be in one group.
pub(crate) const GROUPS: [(&str, &[&str]); 2] = [
    (
        "Commands for developers",
        &["dev", "connect", "keys", "templates", "files", "hosts", "backends", "run", "lock", "completions"],
    ),
    (
        "Commands for operators",
        &[
            "init",
            "join",
            "leave",
            "upgrade",
            "restore",
            "doctor",
            "cluster",
            "machines",
            "drones",
            "snapshot",
            "tokens",
            "join-tokens",
            "certs",
        ],
    ),
];

/// This is a trait because `#[command(...)]` can only call methods.
pub(crate) trait HelpLayout {
    /// Lays out the help of the program and of its subcommands, which must have been added.
    fn with_help_layout(self) -> Self;
}

impl HelpLayout for Command {
    fn with_help_layout(self) -> Self {
        let template = template(&self);
        // clap calls a deferred function after it has copied the global options into the subcommand.
        self.help_template(template).mut_subcommands(|inner| inner.defer(shorten_global_options))
    }
}

/// clap lists all subcommands under one heading, so the groups are written into the template.
fn template(program: &Command) -> String {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let width = program.get_subcommands().map(|inner| inner.get_name().len()).max().unwrap_or(0);
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        text.push_str(&format!("\n{header}{heading}:{header:#}\n"));
        for name in names {
            let about = program.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            text.push_str(&format!("  {literal}{name:width$}{literal:#}  {about}\n"));
        }
    }
    text.push_str(&format!("\n{header}{GLOBAL}:{header:#}\n"));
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
