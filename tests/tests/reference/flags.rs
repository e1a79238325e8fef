//! Generates `docs/reference/flags.md` from the `--help` of each program and subcommand.

use super::{assert_current, row, table_head};
use holdfast_tests::harness::{binary, command};

const PROGRAMS: [&str; 4] = ["holdfast", "holdfast-controller", "holdfast-drone", "holdfast-proxy"];
/// clap indents the name of an entry by less than this, and further lines of its description by at least this.
const DESCRIPTION_INDENT: &str = "          ";
/// Begins the line in which a subcommand names the global options. The page lists them once.
const GLOBAL_OPTIONS_LINE: &str = "Global options: --";

const INTRODUCTION: &str = "\
# Flags

<!-- Made by `make reference` from the programs' --help. Change the help texts, not this file. -->

[Settings](../operating/operations.md#settings) explains how flags, variables and the settings file combine, and how to write
durations and sizes. The global options of `holdfast` apply to all its subcommands. Deprecated flags still work, but are not
listed.
";

/// A subcommand, argument or flag in a help text.
#[derive(Debug)]
struct Entry {
    /// The heading that it is listed under, such as `Commands for operators` or `Options`.
    section: String,
    /// Such as `list`, `<NAME>` or `--limit <ROWS>`.
    name: String,
    /// The description on one line. Each part is followed by a space.
    description: String,
}

/// The output of `--help`, in either of clap's layouts: with descriptions beside the names, or below them.
#[derive(Debug)]
struct Help {
    about: String,
    usage: String,
    entries: Vec<Entry>,
    /// The text after the last entry, such as examples.
    notes: String,
}

impl Help {
    fn of(words: &[&str]) -> Self {
        let output = command(&binary(words[0]), None).args(&words[1..]).arg("--help").output().unwrap();
        assert!(output.status.success(), "{words:?}: {output:?}");
        Self::parse(&String::from_utf8(output.stdout).unwrap())
    }

    fn parse(text: &str) -> Self {
        let (about, rest) = text.split_at(text.find("Usage: ").expect(text));
        let (usage, rest) = rest.split_once("\n\n").expect(text);
        let lines: Vec<&str> = rest.lines().collect();
        let mut entries = Vec::<Entry>::new();
        let mut section = "";
        let mut notes = String::new();
        for (at, line) in lines.iter().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
            let content = line.trim();
            if line.starts_with(DESCRIPTION_INDENT) {
                let line_break = if content.starts_with("- ") { "<br>" } else { "" };
                entries.last_mut().expect(text).description += &format!("{line_break}{content} ");
            } else if line.starts_with(' ') {
                let (name, beside) = content.split_once("  ").unwrap_or((content, ""));
                let description = format!("{} ", beside.trim());
                entries.push(Entry { section: section.to_owned(), name: name.to_owned(), description });
            } else if !line.starts_with(GLOBAL_OPTIONS_LINE) {
                // Notes have headings too, such as "Examples:", but no flags below them.
                let lists_flags = lines.get(at + 1).is_some_and(|next| next.trim_start().starts_with('-'));
                match content.strip_suffix(':') {
                    Some(heading)
                        if lists_flags || heading.starts_with("Commands") || heading == "Arguments" =>
                    {
                        section = heading;
                    }
                    _ => {
                        notes = lines[at..].join("\n");
                        break;
                    }
                }
            }
        }
        Self { about: about.trim().to_owned(), usage: usage.to_owned(), entries, notes }
    }
}

/// Removes `[LABEL: VALUE]` from a description, and returns the value.
fn take_note(description: &mut String, label: &str) -> Option<String> {
    let (before, rest) = description.split_once(&format!("[{label}: "))?;
    let (value, after) = rest.split_once("] ")?;
    let value = value.to_owned();
    *description = format!("{before}{after}");
    Some(value)
}

/// The variable that sets a flag of a command, by the rule of `holdfast_settings`. Arguments have none.
fn variable(words: &[&str], name: &str) -> Option<String> {
    let flag = name.split_once("--")?.1.split([' ', '[', '=']).next()?;
    let parts = [&["holdfast"], &words[1..], &[flag]].concat();
    Some(parts.join("_").replace('-', "_").to_uppercase())
}

fn entry_row(words: &[&str], entry: &Entry) -> String {
    let code = |text: String| format!("`{text}`");
    let mut description = entry.description.clone();
    let variable = take_note(&mut description, "env").or_else(|| variable(words, &entry.name));
    // Some defaults are described in words.
    let default = take_note(&mut description, "default")
        .map(|default| if default.contains(' ') { default } else { code(default) });
    let meaning = description.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(!meaning.is_empty(), "{words:?}: {} has no help text", entry.name);
    row(&[
        &code(entry.name.clone()),
        &variable.map(code).unwrap_or_default(),
        &default.unwrap_or_default(),
        &meaning,
    ])
}

/// Appends the section of a command, and then those of its subcommands.
fn describe(words: &[&str], page: &mut String) {
    let Help { about, usage, entries, notes } = Help::of(words);
    let level = "#".repeat(words.len() + 1);
    let block = format!("{usage}\n\n{notes}");
    *page += &format!("\n{level} {}\n\n{about}\n\n```text\n{}\n```\n", words.join(" "), block.trim_end());

    let is_listed = |entry: &&Entry| {
        let is_inherited = words.len() > 1 && entry.section == "Global options";
        !is_inherited && !matches!(entry.name.as_str(), "help" | "-h, --help" | "-V, --version")
    };
    let (subcommands, flags): (Vec<&Entry>, Vec<&Entry>) =
        entries.iter().filter(is_listed).partition(|entry| entry.section.starts_with("Commands"));
    for group in subcommands.chunk_by(|a, b| a.section == b.section) {
        let heading = group[0].section.replace("Commands", "Subcommands");
        let link = |entry: &&Entry| format!("[{0}](#{1}-{0})", entry.name, words.join("-"));
        *page += &format!("\n{heading}: {}.\n", group.iter().map(link).collect::<Vec<_>>().join(", "));
    }
    if !flags.is_empty() {
        *page += &table_head(&["flag or argument", "variable", "default", "meaning"]);
    }
    for group in flags.chunk_by(|a, b| a.section == b.section) {
        let section = group[0].section.as_str();
        if !matches!(section, "Arguments" | "Options") {
            *page += &row(&[&format!("**{section}**"), "", "", ""]);
        }
        page.extend(group.iter().map(|entry| entry_row(words, entry)));
    }
    for subcommand in subcommands {
        describe(&[words, &[subcommand.name.as_str()]].concat(), page);
    }
}

#[test]
fn the_page_is_generated_from_the_help_of_the_programs() {
    let links = PROGRAMS.map(|program| format!("[{program}](#{program})"));
    let mut page = format!("{INTRODUCTION}\nPrograms: {}.\n", links.join(", "));
    for program in PROGRAMS {
        describe(&[program], &mut page);
    }
    // One row from each layout, so that a change in clap cannot empty the tables unnoticed.
    for expected in [
        "| `--limit <ROWS>` | `HOLDFAST_KEYS_LIST_LIMIT` | `",
        "| `--election-timeout <DURATION>` | `HOLDFAST_ELECTION_TIMEOUT` | `",
        "| `--config <FILE>` | `HOLDFAST_DRONE_CONFIG` |",
    ] {
        assert!(page.contains(expected), "{expected} is missing from:\n{page}");
    }
    assert_current("flags.md", &page);
}
