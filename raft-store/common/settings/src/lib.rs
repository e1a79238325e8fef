//! Reads the settings of every Holdfast program from flags, environment variables and a TOML file.
//!
//! A program declares its flags with clap's derive. [`read`] installs the values from the environment and the
//! file as the flags' defaults. So clap alone resolves precedence, and `--help` shows the effective defaults.

mod controllers;
mod near_misses;
mod process;
mod toml_text;
mod values;

pub use controllers::ControllerAccess;
pub use process::{Signals, raise_open_files};
pub use toml_text::{TomlError, parse_toml};
pub use values::{checked, duration_ms, duration_text, lease, listen_addr, number, size_bytes, size_text};

use clap::builder::{BoolishValueParser, OsStr, Resettable, Str};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, Command, CommandFactory, Error, FromArgMatches};
use holdfast_logging::{Filter, abridged};
use holdfast_types::quantity::whole_number;
use holdfast_types::written::read_text;
use holdfast_types::{Build, FieldError};
use near_misses::{GUESSED_NAMESPACE, ignored_namespace, near_misses};
use std::any::TypeId;
use std::error::Error as _;
use std::ffi::OsString;
use std::fs::File;
use std::path::PathBuf;
use std::process::ExitCode;
use toml::Spanned;
use toml::de::{DeTable, DeValue};
use toml_text::KEY_BYTES_MAX;

const PREFIX: &str = "HOLDFAST";
/// The conventional log filter variable. A flag may declare it as a fallback (`env = "RUST_LOG"`), which
/// applies only if the command line, the `HOLDFAST_` variable and the file have no value.
const RUST_LOG: &str = "RUST_LOG";
/// Id and name of the flag whose value must stay off the command line, which every local user can read.
const SECRET: (&str, &str) = ("access_token", "token");
const FILE_BYTES_MAX: u64 = 1024 * 1024;
/// Maximum bytes to show of an invalid value, or of an error that contains one.
const QUOTE_BYTES_MAX: usize = 1024;

/// Reads a program's settings from `args` (including the program name), the environment, and the file named
/// by `--config` or `config_variable`. A misspelt variable, `--help` and `--version` return an error.
pub fn read<P: CommandFactory + FromArgMatches>(
    config_variable: &str,
    args: impl IntoIterator<Item = impl Into<OsString>>,
    env: impl Fn(&str) -> Option<OsString>,
) -> Result<P, Error> {
    read_adapted(config_variable, args, env, |command| command)
}

/// Like [`read`], but `adapt` may change the command after its defaults are set and before it parses.
pub fn read_adapted<P: CommandFactory + FromArgMatches>(
    config_variable: &str,
    args: impl IntoIterator<Item = impl Into<OsString>>,
    env: impl Fn(&str) -> Option<OsString>,
    adapt: impl Fn(Command) -> Command,
) -> Result<P, Error> {
    // Treat an empty variable as absent, since that is how service managers and containers unset one.
    let env = |name: &str| env(name).filter(|value| !value.is_empty());
    let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
    let refuse = |problem: String| match adapt(command::<P>(config_variable)).try_get_matches_from(&args) {
        // `--help` and `--version` work even with invalid settings.
        Err(help) if !help.use_stderr() => help,
        _ => usage_error(&problem),
    };
    let described = command::<P>(config_variable);
    // `env` cannot list variables, so list the process's own and keep those for which `env` has a value.
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let misspelt = near_misses(&described, config_variable, names.filter(|name| env(name).is_some()));
    if !misspelt.is_empty() {
        return Err(refuse(misspelt.join("\n")));
    }
    let file = config_flag(&args).or_else(|| env(config_variable)).map(PathBuf::from);
    let text = file.as_ref().map_or(Ok(String::new()), |file| {
        File::open(file).and_then(|file| read_text(file, FILE_BYTES_MAX)).map_err(|error| error.to_string())
    });
    let mut command = text
        .and_then(|text| with_defaults(described, parse_table(&text)?, &args, &env, PREFIX, ""))
        .map(&adapt)
        .map_err(|problem| {
            refuse(format!("settings file {}: {problem}", file.unwrap_or_default().display()))
        })?;
    let matches = command.try_get_matches_from_mut(&args).and_then(|matches| {
        if let Some(problem) = env(GUESSED_NAMESPACE).and_then(|it| ignored_namespace(&command, &matches, &it)) {
            return Err(usage_error(&problem));
        }
        let (id, name) = SECRET;
        let has_secret = command.get_arguments().any(|arg| arg.get_id() == id);
        if has_secret && matches.value_source(id) == Some(ValueSource::CommandLine) {
            return Err(usage_error(&format!(
                "{name} must not be given on the command line, which every user can read: use --{name}-file or {}",
                variable(PREFIX, name)
            )));
        }
        Ok(matches)
    });
    matches.and_then(|mut matches| P::from_arg_matches_mut(&mut matches)).map_err(with_bounded_value)
}

fn with_bounded_value(mut error: Error) -> Error {
    // A `FieldError` already names the flag and the value.
    if let Some(wrong) = error.source().and_then(|source| source.downcast_ref::<FieldError>()) {
        return usage_error(&abridged(&wrong.to_string(), QUOTE_BYTES_MAX));
    }
    if let Some(ContextValue::String(value)) = error.get(ContextKind::InvalidValue) {
        let value = abridged(value, QUOTE_BYTES_MAX).into_owned();
        error.insert(ContextKind::InvalidValue, ContextValue::String(value));
    }
    error
}

/// Returns the program's command for help and completions, with `--config` and a note on precedence.
pub fn command<P: CommandFactory>(config_variable: &str) -> Command {
    let command = P::command().version(Build::current().to_string()).mut_args(as_switch);
    let has_commands = command.has_subcommands();
    let heading = command.get_arguments().next().and_then(Arg::get_help_heading).map(str::to_owned);
    let config = Arg::new("config")
        .long("config")
        .value_name("FILE")
        .help(format!("TOML file with settings [env: {config_variable}]"))
        .global(has_commands);
    let flag = command.get_arguments().find_map(Arg::get_long).unwrap_or("config");
    let mut help = format!(
        "Each flag can also be set by an environment variable (--{flag} by {}; an empty one is ignored)\n\
         and in a TOML file ({flag} = \"...\"). The command line takes precedence, then the environment, then the file.",
        variable(PREFIX, flag)
    );
    if let Some(own) = command.get_after_help() {
        help.push_str(&format!("\n\n{own}"));
    }
    command.next_help_heading(Resettable::from(heading.map(Str::from))).arg(config).after_help(help)
}

/// Turns a flag with `value_name = "BOOL"` into a switch with an optional value, so that the command line can
/// turn off what the file turns on. It defaults to false, unless it is an `Option<bool>`.
fn as_switch(arg: Arg) -> Arg {
    if !matches!(arg.get_value_names(), Some([name]) if name.as_str() == "BOOL") {
        return arg;
    }
    let default = matches!(arg.get_action(), ArgAction::SetTrue).then_some("false");
    arg.action(ArgAction::Set)
        .num_args(0..=1)
        .default_missing_value("true")
        .default_value(default)
        .hide_possible_values(true)
        .value_parser(BoolishValueParser::new())
}

pub fn usage_error(problem: &(impl std::fmt::Display + ?Sized)) -> Error {
    Error::raw(ErrorKind::ValueValidation, format!("{problem}\n\nFor more information, try '--help'.\n"))
}

/// Prints the error or the requested help, and returns the exit code. Never blocks on standard error.
pub fn report(error: &Error) -> ExitCode {
    if error.use_stderr() {
        holdfast_logging::lines(error.render().to_string().trim_end());
    } else {
        // Ignore the error: if stdout is closed, nobody can read the help.
        let _ = error.print();
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
}

/// Returns the value of `--config` before any `--`. It is needed before clap parses, to set the defaults.
fn config_flag(args: &[OsString]) -> Option<OsString> {
    let mut rest = args.iter().skip(1).take_while(|arg| *arg != "--");
    while let Some(arg) = rest.next() {
        if arg == "--config" {
            return rest.next().cloned();
        }
        if let Some(file) = arg.to_str().and_then(|arg| arg.strip_prefix("--config=")) {
            return Some(file.into());
        }
    }
    None
}

fn parse_table(text: &str) -> Result<DeTable<'_>, String> {
    // Without a settings file, avoid starting the thread on which `parse_toml` runs.
    if text.is_empty() {
        return Ok(DeTable::new());
    }
    parse_toml(text).map_err(|TomlError { line, cause }| {
        // Hint at curly quotes and non-ASCII spaces, which come with text pasted from a web page or document.
        let hint = match text.lines().nth(line - 1).unwrap_or_default() {
            line if line.contains(['“', '”', '‘', '’']) => "; the line has curly quotes",
            line if line.contains(|c: char| c.is_whitespace() && !c.is_ascii()) => {
                "; the line has a non-ASCII space"
            }
            _ => "",
        };
        format!("line {line}: {cause}{hint}")
    })
}

/// Sets the defaults of `command` and its subcommands from the environment and `file`. `prefix` is the prefix
/// of its variable names, and `path` that of its keys in the file.
fn with_defaults(
    command: Command,
    mut file: DeTable<'_>,
    args: &[OsString],
    env: &impl Fn(&str) -> Option<OsString>,
    prefix: &str,
    path: &str,
) -> Result<Command, String> {
    let mut problem = None;
    let mut command = command.mut_args(|mut arg| {
        let Some(long) = arg.get_long().map(str::to_owned) else { return arg };
        // `--config` cannot be set from the settings file itself.
        if long == "config" {
            return arg;
        }
        // A flag may name a second variable with `env = …`. Read that here, as the last fallback: if clap
        // read it, it would override the flag's `HOLDFAST_` variable and the settings file.
        let second = arg.get_env().and_then(|name| name.to_str()).map(str::to_owned);
        arg = arg.env(None::<&str>);
        if matches!(arg.get_action(), ArgAction::SetTrue) {
            arg = arg.value_parser(BoolishValueParser::new());
        }
        let in_file = take(&mut file, &long).map(|value| texts(&value, &arg));
        let in_env = env(&variable(prefix, &long)).map(|value| vec![value]);
        let values = match (in_env, in_file) {
            (Some(values), _) | (None, Some(Ok(values))) => values,
            (None, None) => {
                let second = second.and_then(|name| Some((env(&name)?, name)));
                match second.filter(|(value, name)| name != RUST_LOG || is_log_filter(value)) {
                    Some((value, _)) => vec![value],
                    None => return arg,
                }
            }
            (None, Some(Err(wrong))) => {
                problem = Some(format!("{path}{long} {wrong}"));
                return arg;
            }
        };
        // The help must not show the token of a URL like https://TOKEN@HOST.
        if values.iter().any(|value| value.to_string_lossy().contains('@')) {
            arg = arg.hide_default_value(true);
        }
        arg.required(false).default_values(values.into_iter().map(OsStr::from))
    });
    let names: Vec<String> = command.get_subcommands().map(|sub| sub.get_name().to_owned()).collect();
    for name in names {
        let table = match take(&mut file, &name) {
            None => DeTable::new(),
            Some(DeValue::Table(table)) => table,
            Some(_) => return Err(format!("{path}{name} must be a table")),
        };
        command = command.mut_subcommand(&name, |sub| {
            // Skip a subcommand that was not typed, unless the file has settings for it to validate.
            let is_typed = |name: &str| args.iter().any(|arg| arg == name);
            if table.is_empty() && !is_typed(&name) && !sub.get_all_aliases().any(is_typed) {
                return sub;
            }
            let path = format!("{path}{name}.");
            with_defaults(sub, table, args, env, &variable(prefix, &name), &path).unwrap_or_else(|error| {
                problem = Some(error);
                Command::default()
            })
        });
    }
    match (problem, file.keys().next()) {
        (Some(problem), _) => Err(problem),
        (None, Some(unknown)) => {
            Err(format!("{path}{} is not a setting", abridged(unknown.get_ref(), KEY_BYTES_MAX)))
        }
        (None, None) => Ok(command),
    }
}

/// Returns whether `value` from `RUST_LOG` is a valid filter, and only warns if not. The variable is often
/// set for other programs, so it must not keep this one from starting.
fn is_log_filter(value: &std::ffi::OsStr) -> bool {
    let problem = match value.to_str().map(str::parse::<Filter>) {
        Some(Ok(_)) => return true,
        Some(Err(error)) => error.to_string(),
        None => "not UTF-8".to_owned(),
    };
    holdfast_logging::line(&format!("warning: {RUST_LOG}={value:?} is ignored: {problem}"));
    false
}

/// Returns a setting's variable name: `data-dir` under `HOLDFAST` is `HOLDFAST_DATA_DIR`.
fn variable(prefix: &str, name: &str) -> String {
    format!("{prefix}_{}", name.replace('-', "_").to_uppercase())
}

/// Removes the setting `name` from `table`, accepting underscores in place of dashes.
fn take<'a>(table: &mut DeTable<'a>, name: &str) -> Option<DeValue<'a>> {
    table.remove(name).or_else(|| table.remove(name.replace('-', "_").as_str())).map(Spanned::into_inner)
}

/// Converts a TOML value to its command-line strings, or returns why it is invalid.
fn texts(value: &DeValue<'_>, arg: &Arg) -> Result<Vec<OsString>, String> {
    let text = match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Integer(number) => {
            i64::from_str_radix(number.as_str(), number.radix()).map_err(|_| "is out of range")?.to_string()
        }
        DeValue::Boolean(truth) => truth.to_string(),
        DeValue::Float(float) => {
            // Reject a float for a string flag: `pool = 1.0` must not name the pool "1".
            let parsed = arg.get_value_parser().type_id();
            if parsed == TypeId::of::<String>() || parsed == TypeId::of::<PathBuf>() {
                return Err("must be a string: put it in quotes".to_owned());
            }
            let float: f64 = float.as_str().parse().map_err(|_| "is not a number")?;
            let wrong = || format!("must be a whole number, or a string with a unit, got {float:?}");
            whole_number(float).ok_or_else(wrong)?.to_string()
        }
        DeValue::Array(values) => {
            let all =
                values.iter().map(|value| texts(value.get_ref(), arg)).collect::<Result<Vec<_>, _>>()?;
            return Ok(all.concat());
        }
        _ => return Err("must be a string, a number, a boolean, or an array of them".to_owned()),
    };
    Ok(vec![text.into()])
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args, Parser, Subcommand};

    #[derive(Debug, Parser)]
    #[command(name = "program")]
    struct Program {
        #[arg(long)]
        data_dir: String,
        #[arg(long, global = true, value_delimiter = ',', default_value = "a,b")]
        url: Vec<String>,
        #[arg(long)]
        json: bool,
        #[arg(long, env = "RUST_LOG", default_value = "info")]
        log: Filter,
        #[arg(long, default_value = "1s", value_parser = duration_ms("pause", 50..=2_000))]
        pause: u64,
        #[command(subcommand)]
        command: Option<Sub>,
    }

    #[derive(Debug, Subcommand)]
    enum Sub {
        List(List),
    }

    #[derive(Debug, Args)]
    struct List {
        #[arg(long, default_value_t = 5)]
        rows: u8,
    }

    /// Reads with `file` as the settings file; an empty one is not given.
    fn parse(args: &[&str], env: &[(&str, &str)], file: &str) -> Result<Program, String> {
        let on_disk = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&on_disk, file).unwrap();
        let env = |name: &str| match name {
            "PROGRAM_CONFIG" => (!file.is_empty()).then(|| on_disk.path().into()),
            _ => env.iter().find(|(n, _)| *n == name).map(|(_, value)| value.into()),
        };
        read("PROGRAM_CONFIG", ["program"].iter().chain(args), env).map_err(|error| error.to_string())
    }

    #[test]
    fn the_first_source_that_has_a_value_wins() {
        let args = ["--data-dir=flag"];
        let env = [("HOLDFAST_DATA_DIR", "env")];
        let file = "data-dir = \"file\"";
        assert_eq!(parse(&args, &env, file).unwrap().data_dir, "flag");
        assert_eq!(parse(&[], &env, file).unwrap().data_dir, "env");
        assert_eq!(parse(&[], &[("HOLDFAST_DATA_DIR", "")], file).unwrap().data_dir, "file");
        assert!(parse(&[], &[], "").unwrap_err().contains("--data-dir"));
        assert_eq!(parse(&args, &[], "").unwrap().url, ["a", "b"]);
    }

    #[test]
    fn rust_log_comes_after_the_file_and_is_ignored_if_it_is_invalid() {
        let log = |args: &[&str], env: &[(&str, &str)], file: &str| {
            let args = [&["--data-dir=d"], args].concat();
            parse(&args, env, file).map(|program| program.log.to_string())
        };
        let rust_log = ("RUST_LOG", "debug");
        let file = "log = \"warn\"";
        assert_eq!(log(&[], &[("HOLDFAST_LOG", "error"), rust_log], file).unwrap(), "error");
        assert_eq!(log(&[], &[("HOLDFAST_LOG", ""), rust_log], file).unwrap(), "warn");
        assert_eq!(log(&[], &[rust_log], "").unwrap(), "debug");
        let invalid = "info,foo=verbose";
        assert_eq!(log(&[], &[("RUST_LOG", invalid)], "").unwrap(), "info");
        // What was written for this program must be valid.
        assert!(log(&[&format!("--log={invalid}")], &[], "").unwrap_err().contains(invalid));
        assert!(log(&[], &[("HOLDFAST_LOG", invalid)], "").unwrap_err().contains(invalid));
        assert!(log(&[], &[], &format!("log = \"{invalid}\"")).unwrap_err().contains(invalid));
    }

    #[test]
    fn lists_switches_and_commands_are_set_by_all_sources() {
        let file = "data_dir = \"d\"\nurl = [\"x\", \"y,z\"]\njson = true\n[list]\nrows = 7";
        let program = parse(&["list"], &[], file).unwrap();
        assert!(program.json);
        assert_eq!(program.url, ["x", "y", "z"]);
        assert!(matches!(program.command, Some(Sub::List(List { rows: 7 }))));
        let env = [("HOLDFAST_URL", "v,w"), ("HOLDFAST_JSON", "0"), ("HOLDFAST_LIST_ROWS", "8")];
        let program = parse(&["list"], &env, file).unwrap();
        assert!(!program.json);
        assert_eq!(program.url, ["v", "w"]);
        assert!(matches!(program.command, Some(Sub::List(List { rows: 8 }))));
    }

    #[test]
    fn the_file_may_have_a_byte_order_mark_and_whole_floats() {
        for rows in ["30.0", "3e1"] {
            let file = format!("\u{feff}data-dir = 'd'\r\npause = '1.5 s'\r\n[list]\r\nrows = {rows}");
            let program = parse(&["list"], &[], &file).unwrap();
            assert_eq!(program.pause, 1_500);
            assert!(matches!(program.command, Some(Sub::List(List { rows: 30 }))));
        }
    }

    #[test]
    fn a_mistake_in_the_file_is_named() {
        for (file, message) in [
            ("colour = 1", "colour is not a setting"),
            ("config = \"x\"", "config is not a setting"),
            ("[list]\nrow = 1", "list.row is not a setting"),
            ("list = 1", "list must be a table"),
            ("pause = {}", "pause must be a string, a number"),
            ("pause = 1.5", "pause must be a whole number, or a string with a unit, got 1.5"),
            ("pause = 300.0", "a number has no unit"),
            ("url = [1.0]", "url must be a string: put it in quotes"),
            ("[list]\nrows = 7.5", "list.rows must be a whole number"),
            ("pause", "expected"),
            ("\npause\u{a0}= \"1s\"", "the line has a non-ASCII space"),
            ("token = “hf-secret”", "the line has curly quotes"),
            ("\ntoken = hf-secret", "line 2: string values must be quoted"),
            ("pause = \"20ms\"", "pause must be 50..=2000 ms, got 20 ms"),
        ] {
            let error = parse(&["--data-dir=d"], &[], file).unwrap_err();
            assert!(error.contains(message) && !error.contains("hf-secret"), "{file}: {error}");
        }
    }

    #[test]
    fn a_deep_or_long_mistake_in_the_file_gets_a_short_error() {
        let long = "x".repeat(100_000);
        let deep = format!("{{{}a = ", "a.".repeat(78)).repeat(78);
        for (file, message) in [
            (format!("url = {deep}1{}", "}".repeat(78)), "line 1: it is nested more than 16 levels deep"),
            (format!("{long} = 1"), "is not a setting"),
            (format!("{long} = 1\n{long} = 1"), "duplicate key"),
            (format!("pause = '{long}'"), "not a duration"),
            (format!("[list]\nrows = '{long}'"), "--rows"),
        ] {
            let error = parse(&["--data-dir=d", "list"], &[], &file).unwrap_err();
            assert!(error.contains(message) && error.len() < 2 * QUOTE_BYTES_MAX, "{error}");
        }
    }

    #[test]
    fn the_help_shows_what_would_be_in_force() {
        let env = [("HOLDFAST_PAUSE", "2s")];
        let help = parse(&["--help"], &env, "").unwrap_err();
        for line in ["[default: 2s]", "[default: info]", "--config <FILE>", "--data-dir by HOLDFAST_DATA_DIR"]
        {
            assert!(help.contains(line), "{line}: {help}");
        }
    }

    #[test]
    fn the_file_is_found_before_the_command_line_is_parsed() {
        let flag = |args: &[&str]| config_flag(&args.iter().map(OsString::from).collect::<Vec<_>>());
        assert_eq!(flag(&["p", "list", "--config", "x"]), Some("x".into()));
        assert_eq!(flag(&["p", "--config=y", "list"]), Some("y".into()));
        assert_eq!(flag(&["p", "list", "--", "--config", "x"]), None);
        assert!(parse(&["--config=/no/such", "--help"], &[], "").unwrap_err().contains("Usage"));
        let error = parse(&["--config=/no/such"], &[], "").unwrap_err();
        assert!(error.contains("settings file /no/such: No such file"), "{error}");
    }
}
