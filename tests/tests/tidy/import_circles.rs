//! The files and folders of a production crate do not import each other in a circle, at any depth. A folder
//! imports whatever a file below it imports.
//!
//! Comments and tests do not count, nor do imports between a module and the files below it.

use std::collections::{BTreeMap, BTreeSet};

/// The code of a crate's files by module path, such as `crate::log::store`.
type Modules = BTreeMap<String, String>;

/// The text without comment lines and without items under `#[cfg(test)]`. It must be formatted by rustfmt.
fn production_code(text: &str) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    let mut kept = Vec::new();
    while let Some(line) = lines.next() {
        if line.trim() == "#[cfg(test)]" {
            lines.find(|last| indent(last) == indent(line) && last.ends_with([';', '}', ',']));
        } else {
            kept.push(line);
        }
    }
    kept.join("\n")
}

/// Takes the path at the start of `text` and expands its groups: `a::{b, c}` gives `a::b` and `a::c`.
fn take_paths(text: &mut &str) -> Vec<String> {
    let end = text.find(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | ':' | '*'));
    let (prefix, rest) = text.split_at(end.unwrap_or(text.len()));
    *text = rest;
    if !text.starts_with('{') {
        return vec![prefix.to_owned()];
    }
    let mut paths = Vec::new();
    while let Some(member) = text.strip_prefix(['{', ',']) {
        *text = member.trim_start();
        let tails = take_paths(text).into_iter().filter(|tail| !tail.is_empty());
        paths.extend(tails.map(|tail| format!("{prefix}{tail}")));
        *text = text.trim_start_matches(|c| !matches!(c, ',' | '}'));
    }
    *text = text.strip_prefix('}').unwrap_or(text);
    paths
}

/// The module that defines what `path` names inside the module `from`. Re-exports are followed.
fn resolve(modules: &Modules, from: &str, path: &str) -> String {
    let mut module = from.to_owned();
    for name in path.split("::").filter(|name| *name != "self") {
        let child = format!("{module}::{name}");
        if name == "crate" {
            module.truncate(name.len());
        } else if name == "super" {
            module.truncate(module.rfind("::").unwrap_or(module.len()));
        } else if modules.contains_key(&child) {
            module = child;
        } else if module == from {
            break;
        } else {
            return origin(modules, &module, name).unwrap_or(module);
        }
    }
    module
}

/// The module from which `module` imports `name`, if it does.
fn origin(modules: &Modules, module: &str, name: &str) -> Option<String> {
    let mut imports = modules.get(module)?.split("use ").skip(1).flat_map(|mut text| take_paths(&mut text));
    imports.find_map(|path| match path.rsplit_once("::")? {
        (source, "*") => Some(resolve(modules, module, source)).filter(|source| {
            let declares = |kind: &&str| super::has_words(&modules[source], &format!("{kind} {name}"));
            ["struct", "enum", "trait", "type", "const", "fn"].iter().any(declares)
        }),
        (_, last) => (last == name).then(|| resolve(modules, module, &path)),
    })
}

/// The two files or folders with a common parent that hold these modules. `None` if one module is within the
/// other.
fn siblings(from: &str, to: &str) -> Option<(String, String)> {
    let depth = from.split("::").zip(to.split("::")).position(|(one, other)| one != other)?;
    let ancestor = |module: &str| module.split("::").take(depth + 1).collect::<Vec<_>>().join("::");
    Some((ancestor(from), ancestor(to)))
}

/// The imports that are part of a circle.
fn circular_imports(modules: &Modules) -> Vec<String> {
    let mut arrows: BTreeMap<(String, String), BTreeSet<String>> = BTreeMap::new();
    for (from, code) in modules {
        let starts = code.match_indices("crate::").chain(code.match_indices("super::"));
        let starts = starts.filter(|(at, _)| !code[..*at].ends_with("::"));
        for path in starts.flat_map(|(at, _)| take_paths(&mut &code[at..])) {
            if let Some(arrow) = siblings(from, &resolve(modules, from, &path)) {
                arrows.entry(arrow).or_default().insert(path);
            }
        }
    }
    let reaches = |start: &String, goal: &String| {
        let mut seen = BTreeSet::new();
        let mut next = vec![start];
        while let Some(module) = next.pop() {
            if seen.insert(module) {
                next.extend(arrows.keys().filter(|(from, _)| from == module).map(|(_, to)| to));
            }
        }
        seen.contains(goal)
    };
    let circular = arrows.iter().filter(|((from, to), _)| reaches(to, from));
    circular.map(|((from, to), paths)| format!("{from} imports {to} by {paths:?}")).collect()
}

fn modules_by_crate() -> BTreeMap<String, Modules> {
    let mut crates: BTreeMap<String, Modules> = BTreeMap::new();
    for (path, text) in super::files() {
        let Some((folder, file)) = path.strip_suffix(".rs").and_then(|path| path.split_once("/src/")) else {
            continue;
        };
        if folder.starts_with("tests") || file.ends_with("_test") || file.ends_with("tests") {
            continue;
        }
        let code = production_code(&text);
        let module = match file {
            "lib" | "main" => "crate".to_owned(),
            _ => format!("crate::{}", file.trim_end_matches("/mod").replace('/', "::")),
        };
        crates.entry(folder.to_owned()).or_default().entry(module).or_default().push_str(&code);
    }
    crates
}

/// The table in the head of the crate lists its folders from top to bottom.
#[test]
fn a_feature_of_the_state_machine_imports_only_those_below_it() {
    let head = &super::files()["raft-store/state/src/lib.rs"];
    let order =
        Vec::from_iter(head.lines().filter_map(|line| line.strip_prefix("//! | [`")?.split('`').next()));
    let rank =
        |folder: &str| order.iter().position(|it| *it == folder).unwrap_or_else(|| panic!("list {folder}"));
    for (module, code) in &modules_by_crate()["raft-store/state"] {
        let Some(own) = module.split("::").nth(1) else { continue };
        for rest in code.split("crate::").skip(1) {
            let used = rest.split("::").next().unwrap();
            assert!(rank(used) >= rank(own), "{module} imports {used}, which is above it");
        }
    }
}

#[test]
fn modules_form_no_import_circle() {
    let crates = modules_by_crate();
    assert!(crates["raft-store"].len() > 50, "the modules of raft-store were not found");
    let mut problems = Vec::new();
    for (folder, modules) in &crates {
        problems.extend(circular_imports(modules).iter().map(|import| format!("{folder}: {import}")));
    }
    assert!(
        problems.is_empty(),
        "move what both sides need into a file of its own:\n{}",
        problems.join("\n")
    );
}

#[test]
fn a_circle_is_found_through_groups_and_re_exports() {
    let imports_with = |b: &str| {
        let files = [("crate", "pub use a::A;"), ("crate::a", "use super::{b::{self, B}};"), ("crate::b", b)];
        circular_imports(&files.map(|(module, text)| (module.to_owned(), production_code(text))).into()).len()
    };
    assert_eq!(imports_with("#[cfg(test)]\nmod tests;\nuse crate::A;"), 2);
    assert_eq!(imports_with("/// See [`crate::A`].\n#[cfg(test)]\nmod tests {\n    use crate::A;\n}"), 0);
}

#[test]
fn a_circle_of_folders_is_found_although_their_files_form_none() {
    let files = [
        ("crate::top", ""),
        ("crate::top::a", ""),
        ("crate::top::a::high", "use crate::top::b::Middle;"),
        ("crate::top::a::low", ""),
        ("crate::top::b", "use super::a::low::Low;"),
    ];
    let modules = files.map(|(module, text)| (module.to_owned(), text.to_owned())).into();
    assert_eq!(circular_imports(&modules).len(), 2);
}
