//! Reads a template file, and adds its line numbers to errors and warnings.
//!
//! Only the controller validates the fields, since it may know more of them than this program does.

mod field;
mod messages;
mod syntax;
mod units;

use crate::common::format::clean;
use crate::common::local_files::read_file_or_stdin;
use crate::common::{CliError, Out, usage};
use field::{FieldPath, Problem};
use holdfast_api::ApiErrorKind::{InvalidRequest, NoClusterProvided};
use holdfast_client::ClientError;
use holdfast_logging::abridged;
use serde_json::{Map, Value};
use std::path::Path;
use syntax::Source;

/// Length limit of a message about a file, since it may quote a name or value of any length.
const MESSAGE_BYTES_MAX: usize = 512;

pub(super) struct TemplateFile {
    name: String,
    source: Source,
    /// The template as a JSON object, with sizes and durations converted to the API's units.
    config: Value,
}

impl TemplateFile {
    pub(super) fn read(path: &Path) -> Result<Self, CliError> {
        if path.is_dir() {
            let path = path.display();
            return Err(usage!(
                "{path} is a directory, not a template. Write a template with `holdfast templates new`, and upload \
                 the directory with --code {path}"
            ));
        }
        let (name, text) = read_file_or_stdin(path);
        let text = text.map_err(|error| usage!("{name}: {error}"))?;
        Self::parse(&name, &text)
    }

    pub(super) fn parse(name: &str, text: &str) -> Result<Self, CliError> {
        let mut source = Source::new(text);
        let config = source.parse().map_err(|error| CliError::Usage(at(name, error.line, &error.text)))?;
        let mut file = Self { name: name.to_owned(), source, config };
        // Use `Failed`, so that the exit code is the same as when the controller refuses a value.
        units::convert(&mut file.config).map_err(|problem| CliError::Failed(file.describe(&problem)))?;
        Ok(file)
    }

    pub(super) fn fields(&self) -> Map<String, Value> {
        self.config.as_object().cloned().unwrap_or_default()
    }

    /// Rewrites the controller's refusal of a field in terms of the file. Other errors pass unchanged.
    pub(super) fn explain(&self, error: impl Into<CliError>) -> CliError {
        let error = error.into();
        if let CliError::Client(ClientError::Refused(refusal, _)) = &error
            && matches!(refusal.kind, InvalidRequest | NoClusterProvided)
            && let Some(text) = self.locate(&refusal.message)
        {
            return CliError::Failed(text);
        }
        error
    }

    /// Prints the controller's warnings, and warns of settings misplaced in the `env` or `labels` TOML table.
    pub(super) fn warn(&self, warnings: &[String], out: &Out) {
        let located = warnings.iter().map(|warning| self.locate(warning).unwrap_or_else(|| clean(warning)));
        located.chain(self.misplaced_settings()).for_each(|warning| out.note(&format!("warning: {warning}")));
    }

    fn locate(&self, message: &str) -> Option<String> {
        let problems = messages::problems(message, &self.config)?;
        Some(Vec::from_iter(problems.iter().map(|problem| self.describe(problem))).join("\n"))
    }

    /// Finds settings misplaced in `executable.env` or `labels`, where the controller accepts any name.
    fn misplaced_settings(&self) -> Vec<String> {
        let tables = [("executable.env", "is read as a variable"), ("labels", "is read as a label")];
        let problems = tables.into_iter().flat_map(|(table, text)| {
            let fields = FieldPath::resolve(table, &self.config).children(&self.config);
            // In `labels`, a single word such as `pool` is probably a real label, not a misplaced setting.
            let settings = fields.into_iter().filter(move |field| {
                field.usual_table().is_some()
                    && (table != "labels" || field.name().contains('_'))
                    // Check this last, because it scans the file's text.
                    && self.source.is_below_header(field)
            });
            settings.map(move |field| Problem { text: format!("{field} {text}"), field })
        });
        problems.map(|problem| self.describe(&problem)).collect()
    }

    fn describe(&self, Problem { field, text }: &Problem) -> String {
        let name = field.name();
        let table = field.parent();
        let advice = match field.usual_table() {
            None => String::new(),
            Some(usual) if self.source.is_below_header(field) => {
                let place = if usual.is_empty() {
                    "above the first table".to_owned()
                } else {
                    format!("below [{usual}]")
                };
                format!(
                    "; in TOML a key belongs to the table above it, here [{table}], so move {name} {place}"
                )
            }
            Some(_) if text.contains("nearest valid field") => String::new(),
            Some("") => format!("; {name} belongs at the top level"),
            Some(usual) => format!("; did you mean {usual}.{name}?"),
        };
        at(&self.name, self.source.line(field), &format!("{text}{advice}"))
    }
}

fn at(file: &str, line: Option<usize>, text: &str) -> String {
    let line = line.map_or_default(|line| format!(", line {line}"));
    clean(&format!("{file}{line}: {}", abridged(text, MESSAGE_BYTES_MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn located(text: &str, message: &str) -> String {
        TemplateFile::parse("app", text).unwrap().locate(message).unwrap()
    }

    fn refused(text: &str) -> String {
        TemplateFile::parse("app", text).err().unwrap().to_string()
    }

    #[test]
    fn a_directory_is_named() {
        let said = TemplateFile::read(Path::new("/")).err().unwrap().to_string();
        assert!(said.ends_with("with --code /"), "{said}");
    }

    #[test]
    fn a_deep_or_long_mistake_gets_a_short_error() {
        let long = "x".repeat(100_000);
        let deep = format!("{{{}a = ", "a.".repeat(78)).repeat(78);
        for (text, cause) in [
            (
                format!("a = {deep}1{}", "}".repeat(78)),
                "line 1: invalid TOML: it is nested more than 16 levels",
            ),
            ("{\"a\":".repeat(100_000), "line 1: invalid JSON: recursion limit"),
            (format!("{long} = 1\n{long} = 1"), "duplicate key"),
            (format!("{long} = inf"), "cannot be inf"),
            (format!("ttl_ms = '{long}'"), "not a duration"),
            ("ttl_ms = 99999999999999999999".to_owned(), "ttl_ms is out of range"),
        ] {
            let said = refused(&text);
            assert!(said.contains(cause) && said.len() < 2 * MESSAGE_BYTES_MAX, "{said}");
        }
    }

    /// With a scan of the text for each variable, this takes minutes.
    #[test]
    fn a_file_of_many_variables_is_checked_in_linear_time() {
        let variables = String::from_iter((0..50_000).map(|number| format!("V{number} = '1'\n")));
        let began = std::time::Instant::now();
        let file =
            TemplateFile::parse("app", &format!("[executable.env]\n{variables}ttl_ms = '6s'")).unwrap();
        assert!(
            file.misplaced_settings().concat().starts_with("app, line 50002: executable.env.ttl_ms is read")
        );
        assert!(began.elapsed().as_secs() < 20, "{:?}", began.elapsed());
    }

    #[test]
    fn a_refusal_gets_the_full_path_and_the_line_in_either_format() {
        for (text, message, expected) in [
            (
                "pool = 'p'\n\nttl_ms = '1s'",
                "spawn_config.ttl_ms must be at least 6000, got 1000",
                "app, line 3: ttl_ms must be at least 6000, got 1000",
            ),
            (
                "{\"live\": {\"http\": \"/\",\r\n\"failures\":\r\n-1}}",
                "live.failures: invalid value: integer `-1`, expected u32 at line 1 column 20",
                "app, line 2: live.failures: -1 is out of range",
            ),
            (
                "[files]\nmax_files = 1e5\nsave = 'alwys'",
                "files: unknown variant `alwys`, expected one of `response`, `interval`, `always` at line 1 column 9",
                "app, line 3: files.save: unknown value `alwys`, expected one of `response`, `interval`, `always`",
            ),
            (
                "[executable]\ncommand = [\n'sleep',\n9]",
                "spawn_config.executable is not a process: invalid type: integer `9`, expected a string",
                "app, line 4: executable.command[1]: invalid type: integer `9`, expected a string",
            ),
            (
                "[executable.env]\na = ''\n'x.y' = 1",
                "spawn_config.executable.env must have a string as the value of \"x.y\"",
                "app, line 3: executable.env.x.y: env must have a string as the value of \"x.y\"",
            ),
            (
                "[executable.resource_limits]\ncpu_percent = 0",
                "spawn_config.executable.resource_limits must have a cpu_percent of 1..=9, got 0",
                "app, line 2: executable.resource_limits.cpu_percent: resource_limits must have a cpu_percent of 1..=9, got 0",
            ),
            (
                "{\"allowed_origins\": [\"https://a\",\n\"*\"]}",
                "allowed_origins has \"*\", a wildcard",
                "app, line 2: allowed_origins[1]: allowed_origins has \"*\", a wildcard",
            ),
            (
                "\n'a b' = 1",
                "\"a b\" is not a field of a template",
                "app, line 2: \"a b\" is not a field of a template",
            ),
            (
                "[live]\na = 1\nb = 1",
                "\"live.a\" is unknown. \"live.b\" is unknown",
                "app, line 2: \"live.a\" is unknown\napp, line 3: \"live.b\" is unknown",
            ),
            (
                "executable = {}\nready = true",
                "body is not JSON: expected value at line 1 column 49",
                "app, line 2: ready must be \"tcp\", \"none\", or a table with only `http`",
            ),
            (
                "executable = {}\nallow = [\n1]",
                "body is not JSON: expected value at line 1 column 9",
                "app, line 3: allow[0]: invalid type: integer `1`, expected a string",
            ),
            ("files = 1", "files: files must be true", "app, line 1: files must be true"),
            ("code = '1-1-1'", "the code 1-1-1 is not stored", "app, line 1: the code 1-1-1 is not stored"),
            (
                "pool = 'p'",
                "body: missing field `executable` at line 1 column 12",
                "app: missing field `executable`",
            ),
        ] {
            assert_eq!(located(text, message), expected);
        }
        let file = TemplateFile::parse("app", "name = 'n'").unwrap();
        assert_eq!(file.locate("name must not be empty"), None);
    }

    #[test]
    fn a_setting_in_the_wrong_table_is_told_where_it_belongs() {
        let message = |name: &str| format!("files: files has no field \"{name}\", only [\"save\"]");
        for (text, name, advice) in [
            (
                "[files]\nsave = 'always'\nttl_ms = '6s'",
                "ttl_ms",
                "[files], so move ttl_ms above the first table",
            ),
            ("[files]\nsave = 'always'\ncwd = '/'", "cwd", "[files], so move cwd below [executable]"),
            ("\n\nfiles = { ttl_ms = 1 }", "ttl_ms", "; ttl_ms belongs at the top level"),
            ("{\"files\": {\n\n\"cwd\": \"/\"}}", "cwd", "; did you mean executable.cwd?"),
        ] {
            let said = located(text, &message(name));
            assert!(said.starts_with(&format!("app, line 3: files.{name}: ")), "{said}");
            assert!(said.ends_with(advice), "{said}");
        }
        let text = "executable = {}\n[ready]\nhttp = '/'\npool = 'p'";
        let said = located(text, "body is not JSON: expected value");
        assert!(said.starts_with("app, line 4: ready.pool: ") && said.ends_with("first table"), "{said}");
        let text = "[labels]\npool = 'p'\n[executable.env]\nA = '1'\nmax_idle_seconds = '5m'";
        let warnings = TemplateFile::parse("app", text).unwrap().misplaced_settings();
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(
            warnings[0].starts_with("app, line 5: executable.env.max_idle_seconds is read as a variable")
        );
        let limit = TemplateFile::parse("app", "[executable.env]\nmemory_limit_bytes = '1GiB'").unwrap();
        assert!(limit.misplaced_settings()[0].ends_with("below [executable.resource_limits]"));
    }

    #[test]
    fn a_file_that_cannot_be_read_gets_its_line_and_cause_but_is_not_quoted() {
        for (text, start, cause) in [
            (" \n", "app: ", "is empty"),
            ("[{\"hunter2\": 1}]", "app: ", "not a JSON object"),
            ("// hunter2\n{}", "app, line 1: invalid JSON", "JSON has no comments"),
            ("\nttl_ms = 6s", "app, line 2: invalid TOML", "quoted"),
            ("\npool = “hunter2”", "app, line 2: invalid TOML", "curly quotes"),
            ("executable:\n  image: hunter2", "app, line 1: invalid TOML", "TOML or JSON"),
            ("[executable.env]\nDAY = 2027-01-31", "app, line 2: executable.env.DAY", "quotes"),
            ("pool = 'a'\npool = 'hunter2'", "app, line 2: invalid TOML", "duplicate key `pool`"),
            ("\nttl_ms = inf", "app, line 2: ttl_ms", "quotes"),
            ("\nttl_ms = '6'", "app, line 2: ttl_ms", "no unit"),
            ("\ngrace_seconds = '1500ms'", "app, line 2: grace_seconds", "whole seconds"),
            ("{\"files\": {\n\"max_bytes\": \"1G\"}}", "app, line 2: files.max_bytes", "1000 or of 1024"),
        ] {
            let said = refused(text);
            assert!(said.starts_with(start) && said.contains(cause) && !said.contains("hunter2"), "{said}");
        }
    }

    #[test]
    fn a_script_in_a_file_from_windows_has_no_carriage_returns() {
        let file = TemplateFile::parse("app", "executable.command = ['''\r\na\r\nb''']\r\n").unwrap();
        assert_eq!(file.config["executable"]["command"][0], "a\nb");
    }
}
