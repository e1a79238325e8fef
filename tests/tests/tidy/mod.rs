//! Keeps the source tree tidy. It needs only the standard library, so `make tidy` runs it within a second.

mod import_circles;
mod planted;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// CI runs the doctests of this folder alone.
const WITH_DOCTESTS: &str = "controller/client/src/";

/// Which of our crates each crate may use. An arrow points down: nothing in `raft-store/` knows what is above it, and the
/// drone knows nothing of Raft.
const ARROWS: &[(&str, &[&str])] = &[
    ("holdfast-types", &[]),
    ("holdfast-api", &["types"]),
    ("holdfast-logging", &[]),
    ("holdfast-resolver", &["tls"]),
    ("holdfast-tls", &["types"]),
    ("holdfast-settings", &["logging", "tls", "types"]),
    ("holdfast-members", &["api", "resolver"]),
    ("holdfast-link", &["api", "members", "resolver", "tls"]),
    ("holdfast-metrics", &[]),
    ("holdfast-sockets", &[]),
    ("holdfast-tables", &["types"]),
    ("holdfast-keys", &["tables", "types"]),
    ("holdfast-state", &["keys", "tables", "types"]),
    ("holdfast-backup", &["keys", "state", "tables", "types"]),
    ("holdfast-raft-store", &["backup", "keys", "resolver", "sockets", "state", "tables", "tls", "types"]),
    ("holdfast-acme", &["resolver", "tls", "types"]),
    ("holdfast-joining", &["api", "tls", "types"]),
    ("holdfast-proxy", &["api", "link", "logging", "metrics", "settings", "tls", "types"]),
    ("holdfast-client", &["api", "members", "resolver", "tls"]),
    (
        "holdfast-cli",
        &[
            "api", "backup", "client", "files", "guard", "joining", "logging", "resolver", "settings",
            "sockets", "tables", "tls",
        ],
    ),
    (
        "holdfast-controller",
        &[
            "acme",
            "api",
            "client",
            "copies",
            "files",
            "joining",
            "keys",
            "link",
            "logging",
            "raft-store",
            "resolver",
            "settings",
            "sockets",
            "state",
            "tables",
            "tls",
            "types",
        ],
    ),
    ("holdfast-copies", &["api", "files", "keys", "state", "tables", "types"]),
    ("holdfast-guard", &["logging", "types"]),
    ("holdfast-network", &["types"]),
    ("holdfast-agent", &["api", "types"]),
    ("holdfast-files", &["members", "resolver", "tls", "types"]),
    (
        "holdfast-drone",
        &[
            "agent", "api", "files", "guard", "link", "logging", "metrics", "network", "settings", "sockets",
            "types",
        ],
    ),
    ("holdfast-model", &["agent", "api", "keys", "state", "tables", "types"]),
    (
        "holdfast-simulation",
        &["agent", "api", "controller", "guard", "keys", "raft-store", "state", "tables", "types"],
    ),
    (
        "holdfast-tests",
        &[
            "agent",
            "api",
            "client",
            "drone",
            "files",
            "keys",
            "raft-store",
            "tables",
            "test-s3",
            "test-support",
            "types",
        ],
    ),
    ("holdfast-fake-controller", &["api"]),
    ("holdfast-test-features", &["api", "resolver", "tls"]),
    ("holdfast-test-s3", &["test-support"]),
    ("holdfast-test-support", &["tls"]),
    (
        "holdfast-fuzz",
        &[
            "agent",
            "api",
            "backup",
            "controller",
            "drone",
            "files",
            "guard",
            "keys",
            "proxy",
            "raft-store",
            "state",
            "tables",
            "types",
        ],
    ),
    ("holdfast-bench", &["agent", "api", "client", "tests"]),
];
/// Arrows that are allowed in `[dev-dependencies]` alone: the controller's tests use the simulated drones,
/// those of the command line and the client a fake controller, and those of the drone and of saved files
/// start an S3 server and report skipped tests. Every crate may also have `test-features` there.
const TEST_ARROWS: &[(&str, &str)] = &[
    ("controller", "tests"),
    ("controller", "test-support"),
    ("cli", "fake-controller"),
    ("cli", "test-support"),
    ("client", "fake-controller"),
    ("drone", "test-support"),
    ("drone", "test-s3"),
    ("files", "test-s3"),
    ("files", "test-support"),
    ("copies", "test-support"),
    ("network", "test-support"),
    ("proxy", "test-support"),
];
/// The code that may name the format levels below the lowest one that serves.
const OLD_LEVELS: &[&str] = &[
    "raft-store/keys/",
    "raft-store/state/",
    "raft-store/tables/",
    "raft-store/src/migration/",
    "tests/tests/tidy/",
];
/// Libraries that only these crates may use.
const RESERVED: &[(&str, &[&str])] =
    &[("rocksdb", &["raft-store"]), ("openraft", &["raft-store", "simulation"])];
/// Crates without an async runtime, network or database: the compiler keeps them so, because they have none to use.
const SMALL: &[&str] = &["logging", "types", "tables", "keys", "state", "backup", "api", "agent", "guard"];
const LARGE: &[&str] = &["tokio", "rocksdb", "openraft", "reqwest", "axum", "hyper"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// All text files of the repository, by their paths from its root.
fn files() -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    let mut folders = vec![root().to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if path.is_dir() {
                if !matches!(name.as_str(), "target" | ".git" | ".demo") {
                    folders.push(path);
                }
            } else if let Ok(text) = fs::read_to_string(&path) {
                files.insert(path.strip_prefix(root()).unwrap().to_string_lossy().into_owned(), text);
            }
        }
    }
    files
}

fn has_extension(path: &str, extensions: &[&str]) -> bool {
    Path::new(path).extension().is_some_and(|own| extensions.iter().any(|extension| own == *extension))
}

/// Whether `text` holds `phrase` as whole words.
fn has_words(text: &str, phrase: &str) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(phrase)
        .any(|(at, _)| !text[..at].ends_with(is_part) && !text[at + phrase.len()..].starts_with(is_part))
}

/// The names of the functions that a line declares: one at most.
fn function_name(line: &str) -> Option<&str> {
    let rest = line.split_once("fn ")?.1;
    let name = &rest[..rest.find(|c: char| !c.is_alphanumeric() && c != '_')?];
    (!name.is_empty() && !line.trim_start().starts_with("//")).then_some(name)
}

/// The places of a file that break a rule, and what to do there.
fn faults_of(path: &str, text: &str) -> Vec<String> {
    let mut faults = Vec::new();
    let mut add = |line: usize, advice: String| faults.push(format!("{path}:{line}: {advice}"));
    let is_rust = has_extension(path, &["rs"]);
    let mut in_code_block = false;
    let is_prose = is_rust || has_extension(path, &["md", "sh", "toml", "yaml", "pl", "service", "example"]);
    for (at, line) in text.lines().enumerate().map(|(at, line)| (at + 1, line)) {
        let is_comment = line.trim_start().starts_with(if is_rust { "//" } else { "#" });
        // This file holds the pattern that it looks for.
        if is_prose && path != "tests/tests/tidy/mod.rs" && line.contains("> /etc/holdfast/") {
            let advice =
                "everyone can read such a file: write secrets by \"| install -m 0600 /dev/stdin FILE\"";
            add(at, advice.to_owned());
        }
        let comment = line.trim_start().trim_start_matches(['/', '!', ' ']);
        if is_rust
            && is_comment
            && let Some(language) = comment.strip_prefix("```")
        {
            in_code_block = !in_code_block;
            if in_code_block && matches!(language, "" | "rust" | "no_run") && !path.starts_with(WITH_DOCTESTS)
            {
                add(
                    at,
                    "no test runs code in comments: make it an example (tests/tests/examples.rs)".to_owned(),
                );
            }
        }
        if is_rust && line.contains("old_levels") && !OLD_LEVELS.iter().any(|folder| path.starts_with(folder))
        {
            add(at, "a cluster that serves has every old level: only `apply` compares with them".to_owned());
        }
        if is_rust && line.trim_start().starts_with("#[path") {
            add(at, "move the file to where its module belongs instead of using #[path]".to_owned());
        }
    }
    faults
}

/// The name of a golden script, which is a test.
fn script_name(path: &str) -> Option<&str> {
    path.rsplit_once("/scripts/").map(|(_, name)| name).filter(|name| !name.contains(['.', '/']))
}

#[test]
fn the_source_tree_is_tidy() {
    let faults: Vec<String> = files().iter().flat_map(|(path, text)| faults_of(path, text)).collect();
    assert!(faults.is_empty(), "{} problems:\n{}", faults.len(), faults.join("\n"));
}

/// Names in the dependency tables of a manifest, those for tests and builds included.
fn dependencies(manifest: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut in_table = false;
    for line in manifest.lines() {
        if line.starts_with('[') {
            in_table = line.trim_end().ends_with("dependencies]") && !line.starts_with("[workspace");
        } else if in_table && let Some(end) = line.find(['.', ' ', '=']).filter(|_| !line.starts_with('#')) {
            names.insert(line[..end].to_owned());
        }
    }
    names
}

#[test]
fn crates_use_only_what_is_below_them() {
    let mut problems = Vec::new();
    for (path, manifest) in files().iter().filter(|(path, _)| path.ends_with("/Cargo.toml")) {
        let Some(name) = manifest.lines().find_map(|line| line.strip_prefix("name = \"")?.strip_suffix('"'))
        else {
            continue;
        };
        let short = name.strip_prefix("holdfast-").unwrap_or(name);
        let Some((_, allowed)) = ARROWS.iter().find(|(of, _)| *of == name) else {
            problems.push(format!(
                "{path}: say in ARROWS (tests/tests/tidy/mod.rs) which of our crates {name} may use"
            ));
            continue;
        };
        let outside_tests = dependencies(&manifest.replace("[dev-dependencies]", "[skipped]"));
        for used in dependencies(manifest) {
            if let Some(own) = used.strip_prefix("holdfast-") {
                let is_for_tests = own == "test-features" || TEST_ARROWS.contains(&(short, own));
                let is_test_arrow = is_for_tests && !outside_tests.contains(&used);
                if !allowed.contains(&own) && !is_test_arrow {
                    problems.push(format!("{path}: {name} must not use {used}; it may use {allowed:?}"));
                }
            } else if SMALL.contains(&short) && LARGE.contains(&used.as_str()) {
                problems
                    .push(format!("{path}: {name} must work without {LARGE:?}, so it must not use {used}"));
            } else if let Some((_, users)) = RESERVED.iter().find(|(of, _)| *of == used)
                && !users.contains(&short)
            {
                problems.push(format!("{path}: only {users:?} may use {used}"));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn raft_store_uses_no_crate_outside_its_folder() {
    let workspace = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let is_inside = |name: &str| workspace.contains(&format!("\n{name} = {{ path = \"raft-store"));
    for (path, manifest) in files().iter().filter(|(path, _)| path.starts_with("raft-store/")) {
        if path.ends_with("/Cargo.toml") {
            let mut used = dependencies(&manifest.replace("[dev-dependencies]", "[skipped]"));
            used.retain(|name| name.starts_with("holdfast-") && !is_inside(name));
            assert!(used.is_empty(), "{path} uses {used:?}");
        }
    }
}

/// The anchor that a heading gets where Markdown is shown.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    text.chars()
        .filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'))
        .collect::<String>()
        .replace(' ', "-")
}

/// Whether a text in backquotes is the path of a file or folder of this repository.
fn is_path(quoted: &str) -> bool {
    const TOP: &[&str] = &["controller/", "deploy/", "docs/", "drone/", "raft-store/", "tests/"];
    TOP.iter().any(|folder| quoted.starts_with(folder)) && !quoted.contains([' ', '*', '…', ':'])
}

#[test]
fn links_and_paths_in_documents_exist() {
    let files = files();
    let mut problems = Vec::new();
    for (path, text) in files.iter().filter(|(path, _)| has_extension(path, &["md"])) {
        let folder = Path::new(path).parent().unwrap();
        for quoted in text.split('`').skip(1).step_by(2).filter(|quoted| is_path(quoted)) {
            if !root().join(quoted).exists() {
                problems.push(format!("{path}: there is no {quoted}"));
            }
        }
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if link.contains("://") {
                continue;
            }
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let mut target = PathBuf::new();
            for part in
                if file.is_empty() { Path::new(path).to_owned() } else { folder.join(file) }.components()
            {
                match part {
                    std::path::Component::ParentDir => drop(target.pop()),
                    part => target.push(part),
                }
            }
            if !root().join(&target).exists() {
                problems.push(format!("{path}: the link to {link:?} leads to no file"));
            } else if !heading.is_empty()
                && let Some(text) = files.get(&*target.to_string_lossy())
                && !text.lines().any(|line| line.starts_with('#') && anchor(line) == heading)
            {
                problems.push(format!("{path}: {} has no heading for {link:?}", target.display()));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// Pages whose commands build, test or measure Holdfast itself.
const FOR_DEVELOPERS: &[&str] = &["CONTRIBUTING.md", "docs/internals/testing.md"];
/// Languages of the blocks that hold no commands.
const NOT_SHELL: &[&str] =
    &["haproxy", "js", "json", "nginx", "python", "rust", "sql", "text", "toml", "yaml"];

/// Whether a script names a block of a page, by the arguments of `block` in `tests/deploy/documents.sh`.
fn names_block(script: &str, path: &str, heading: &str, number: usize) -> bool {
    let page = path.strip_prefix("docs/").map_or_else(|| format!("../{path}"), str::to_owned);
    let quote = if heading.contains(' ') { "\"" } else { "" };
    let arguments = format!(" {} {quote}{heading}{quote}", page.trim_end_matches(".md"));
    let code = script.lines().filter(|line| !line.trim_start().starts_with('#'));
    code.filter_map(|line| line.split_once(&arguments)).any(|(_, rest)| {
        let digits: String = rest.trim_start().chars().take_while(char::is_ascii_digit).collect();
        !rest.starts_with(char::is_alphanumeric) && digits.parse().unwrap_or(1) == number
    })
}

/// `examples.rs` runs the pages that it includes, and the scripts in `tests/deploy` and `tests/apps` run the blocks
/// that they name.
#[test]
fn a_test_runs_each_block_of_commands_in_the_documents() {
    let files = files();
    let scripts =
        files.iter().filter(|(path, _)| path.starts_with("tests/deploy/") || *path == "tests/apps/run.sh");
    let scripts: String = scripts.map(|(_, text)| text.as_str()).collect();
    let mut problems = Vec::new();
    for (path, text) in &files {
        if !has_extension(path, &["md"]) || FOR_DEVELOPERS.contains(&path.as_str()) {
            continue;
        }
        let is_included = files["tests/tests/examples.rs"].contains(&format!("\"../../{path}\""));
        let mut heading = "";
        let mut previous = "";
        let mut number = 0;
        let mut in_block = false;
        for (at, line) in text.lines().enumerate().map(|(at, line)| (at + 1, line.trim_start())) {
            if let Some(language) = line.strip_prefix("```") {
                in_block = !in_block;
                if language == "sh" {
                    number += 1;
                    let is_exempt = previous.strip_prefix("<!-- not run: ").is_some_and(|why| why != "-->");
                    if !is_included && !is_exempt && !names_block(&scripts, path, heading, number) {
                        let advice = "run it in tests/deploy, or write <!-- not run: REASON --> above it";
                        problems.push(format!("{path}:{at}: no test runs this block: {advice}"));
                    }
                } else if in_block && !NOT_SHELL.contains(&language) {
                    problems.push(format!("{path}:{at}: mark the block as sh, or as one of {NOT_SHELL:?}"));
                }
            } else if !in_block && line.starts_with('#') {
                (heading, number) = (line.trim_start_matches(['#', ' ']), 0);
            }
            previous = line;
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// The existing name that shares most words with one that does not exist.
fn nearest<'a>(name: &str, names: &'a BTreeSet<String>) -> &'a str {
    let words: BTreeSet<&str> = name.split(['_', '…']).filter(|word| word.len() > 3).collect();
    let shared = |other: &&String| {
        let others: BTreeSet<&str> = other.split('_').collect();
        (words.intersection(&others).count(), usize::MAX - others.len())
    };
    names.iter().max_by_key(shared).map_or("", String::as_str)
}

/// Whether `name` is `pattern`, in which `…` stands for any part.
fn is_like(name: &str, pattern: &str) -> bool {
    let mut left = name;
    let has_parts = pattern.split('…').all(|part| {
        let found = left.split_once(part);
        left = found.map_or("", |(_, after)| after);
        found.is_some()
    });
    name == pattern || pattern.contains('…') && has_parts
}

/// `docs/internals/invariants.md` names a test by its function, or by the file of a golden script, and never by its place:
/// so it may move. Whatever looks like a name in backquotes (two underscores or more) must exist, with `…` for any part of it.
#[test]
fn the_tests_that_invariants_md_names_exist() {
    const PAGE: &str = "docs/internals/invariants.md";
    let files = files();
    let functions = files.iter().filter(|(path, _)| has_extension(path, &["rs"]));
    let mut names: BTreeSet<String> =
        functions.flat_map(|(_, text)| text.lines().filter_map(function_name).map(str::to_owned)).collect();
    names.extend(files.keys().filter_map(|path| script_name(path)).map(str::to_owned));

    let mut problems = Vec::new();
    for (at, line) in files[PAGE].lines().enumerate().map(|(at, line)| (at + 1, line)) {
        for quoted in line.split('`').skip(1).step_by(2) {
            let is_name = quoted.matches('_').count() > 1
                && quoted.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '…'));
            if is_name && !names.iter().any(|name| is_like(name, quoted)) {
                let nearest = nearest(quoted, &names);
                problems
                    .push(format!("{PAGE}:{at}: no test is named {quoted}; was it renamed to {nearest}?"));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// A renamed test would otherwise leave its tier without a word. Regular expressions, which select modules, are not checked.
#[test]
fn the_tests_that_the_tiers_name_exist() {
    let files = files();
    let sources = files.iter().filter(|(path, _)| has_extension(path, &["rs"]));
    let names: BTreeSet<&str> =
        sources.flat_map(|(_, text)| text.lines().filter_map(function_name)).collect();
    for path in ["tests/tiers/quick.txt", "tests/tiers/long.txt"] {
        let patterns = files[path].split("test(").skip(1).filter(|rest| !rest.starts_with('/'));
        for part in patterns.filter_map(|rest| rest.split(')').next()?.rsplit("::").next()) {
            assert!(names.iter().any(|name| name.contains(part)), "{path}: no test has {part} in its name");
        }
    }
}
