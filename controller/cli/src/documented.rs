//! Tests that the documents name only commands and flags that exist, in running text too.

use crate::args::{CONFIG_VARIABLE, Cli};
use crate::spellings;
use clap::Command;
use std::fs;
use std::path::Path;

/// The first argument that should be a subcommand or a flag, and is neither.
fn unknown<'a>(mut command: &Command, arguments: &'a str) -> Option<&'a str> {
    let mut words =
        arguments.split_whitespace().take_while(|word| !["--", "|", "||", "#", "&&"].contains(word));
    while let Some(word) = words.next() {
        if let Some(flag) = word.trim_start_matches('[').strip_prefix("--") {
            let name = flag.split(|c: char| !c.is_ascii_lowercase() && c != '-').next();
            let Some(known) = command.get_arguments().find(|known| known.get_long() == name) else {
                return Some(word);
            };
            if known.get_action().takes_values() && !flag.contains('=') {
                words.next();
            }
        } else if let Some(inner) = command.find_subcommand(word) {
            command = inner;
        } else if command.has_subcommands() {
            // Report only a word that looks like a command, and not a placeholder or a list of choices.
            return word.chars().all(|c| c.is_ascii_lowercase() || c == '-').then_some(word);
        }
    }
    None
}

#[test]
fn the_documents_name_only_commands_and_flags_that_exist() {
    let mut command = spellings::adapt(holdfast_settings::command::<Cli>(CONFIG_VARIABLE), &["--key"]);
    command.build();
    assert_eq!(unknown(&command, "--timeout 1s cluster ad a:1"), Some("ad"));
    assert_eq!(unknown(&command, "cluster add a:1 --json --force"), Some("--force"));

    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut pages = vec![root.join("README.md"), root.join("CONTRIBUTING.md")];
    let mut folders = vec![root.join("docs")];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|it| it == "md") {
                pages.push(path);
            }
        }
    }
    let mut checked = 0;
    for page in pages {
        let text = fs::read_to_string(&page).unwrap().replace("\\\n", " ");
        // Splitting at single backquotes also finds fenced code, since a fence has an odd number of them.
        for code in text.split('`').skip(1).step_by(2).flat_map(str::lines) {
            let code = code.trim_start_matches([' ', '$']);
            if let Some(arguments) = code.strip_prefix("holdfast ") {
                assert_eq!(unknown(&command, arguments), None, "{}: {code}", page.display());
                checked += 1;
            }
        }
    }
    assert!(checked > 100, "only {checked} commands were found");
}
