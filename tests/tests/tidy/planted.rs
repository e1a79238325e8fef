//! Checks the patches in `tests/planted`, so that a change to the code cannot leave one behind unnoticed.

use super::{files, function_name, has_extension, root};
use std::collections::BTreeSet;
use std::process::Command;

fn is_patch(path: &str) -> bool {
    path.starts_with("tests/planted/") && has_extension(path, &["patch"])
}

#[test]
fn every_planted_bug_applies() {
    let mut problems = Vec::new();
    for path in files().keys().filter(|path| is_patch(path)) {
        let output =
            Command::new("git").args(["apply", "--check", path]).current_dir(root()).output().unwrap();
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr);
            problems.push(format!("{path}: make this patch again (docs/internals/testing.md):\n{error}"));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn every_planted_bug_names_a_test_that_exists() {
    let files = files();
    let mut functions = BTreeSet::new();
    for (path, text) in files.iter().filter(|(path, _)| has_extension(path, &["rs"])) {
        let manifest =
            path.rmatch_indices('/').find_map(|(at, _)| files.get(&format!("{}/Cargo.toml", &path[..at])));
        let package = manifest
            .and_then(|text| text.lines().find_map(|line| line.strip_prefix("name = \"")?.strip_suffix('"')));
        functions.extend(text.lines().filter_map(|line| package.zip(function_name(line))));
    }
    let mut problems = Vec::new();
    for (path, patch) in files.iter().filter(|(path, _)| is_patch(path)) {
        let lines: Vec<&str> = patch.lines().filter_map(|line| line.strip_prefix("Caught-by: ")).collect();
        if lines.is_empty() {
            problems.push(format!("{path}: add a line \"Caught-by: PACKAGE TARGET TEST\""));
        }
        for line in lines {
            match line.split(' ').collect::<Vec<_>>()[..] {
                [package, target, test] if target.starts_with("--") => {
                    if !functions.contains(&(package, test)) {
                        problems.push(format!("{path}: {package} has no test named {test}"));
                    }
                }
                _ => problems.push(format!("{path}: {line:?} is not \"PACKAGE TARGET TEST\"")),
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
