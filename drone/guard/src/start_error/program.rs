//! Inspects the files that a command names, to explain why it fails.
//!
//! Invariant: these functions run only in a process with the backend's mounts, user and working directory, so
//! they see the same files as the exec and reveal nothing that the backend could not read.

use super::head::{self, HEAD_BYTES_MAX};
use super::{arguments, shown};
use crate::Arm;
use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// A copy of the API's `CODE_DIR`, since the guard does not link that crate.
const CODE_DIR: &str = "/run/holdfast-code";
const NOT_FOUND: &str = "No such file or directory";
const DENIED: &str = "Permission denied";

/// Explains the `error` of an exec, in a message to follow the program's name.
pub(super) fn obstacle(arm: &Arm, error: Errno) -> Option<String> {
    if !matches!(error, Errno::ENOENT | Errno::EACCES | Errno::ENOEXEC) {
        return None;
    }
    let name = arm.command.first()?;
    let Some(program) = find(arm, name) else {
        return Some(format!("{NOT_FOUND} ({})", why_missing(arm, name)?));
    };
    let Ok(found) = program.metadata() else {
        return Some(format!("{DENIED} (its user may not enter a directory on that path)"));
    };
    if !found.is_file() {
        let kind = if found.is_dir() { "a directory" } else { "a special file" };
        return Some(format!("{DENIED} (it is {kind}, not a program)"));
    }
    if !is_executable(&program) {
        return Some(format!("{DENIED} ({})", why_not_executable(arm, &program, found.mode())));
    }
    let head = read_head(&program)?;
    if let Some(flaw) = head::flaw(&head) {
        return Some(format!("it {flaw}"));
    }
    match head::interpreter_line(&head) {
        Some(line) if error == Errno::ENOENT && Path::new(line.first()?).is_file() => Some(format!(
            "its interpreter {} lacks an interpreter or loader of its own",
            shown(line.first()?)
        )),
        Some(line) => Some(format!("its interpreter {}: {}", shown(line.first()?), error.desc())),
        None => (error == Errno::ENOENT)
            .then(|| format!("{NOT_FOUND}: the file is there, but not the loader that it names")),
    }
}

/// Describes a likely mistake in the command. Its exec may still succeed, since libc falls back to `/bin/sh`.
pub(super) fn warning(arm: &Arm) -> Option<String> {
    let name = arm.command.first()?;
    let program = find(arm, name).filter(|program| is_executable(program))?;
    let head = read_head(&program).unwrap_or_default();
    if !head.is_empty()
        && let Some(flaw) = head::flaw(&head)
    {
        return Some(format!("{} {flaw}", shown(name)));
    }
    if let Some([env, interpreter]) = head::interpreter_line(&head).as_deref()
        && env.ends_with("/env")
        && !interpreter.starts_with('-')
        && find(arm, interpreter).is_none()
    {
        return Some(format!("{}: its interpreter {} is not in the PATH", shown(name), shown(interpreter)));
    }
    if let Some(variable) = arguments::unexpanded_variable(&arm.command, |name| arm.env.contains_key(name)) {
        return Some(format!(
            "the program gets ${0} as literal text, since no shell expands its arguments; run it through \
             one, as in: sh -c 'exec PROGRAM \"${0}\"'",
            shown(variable)
        ));
    }
    let script = arguments::script(&arm.command)?;
    if find_at(Path::new(script)).is_none() {
        return Some(format!("{} does not exist ({})", shown(script), lookup_hint(arm, script)?));
    }
    // Check only shell scripts, since other interpreters accept a BOM and CRLF.
    let head = if arguments::is_shell(name) { read_head(Path::new(script))? } else { return None };
    Some(format!("{} {}", shown(script), head::windows_flaw(&head)?))
}

/// Resolves the program `name` to a file, as the exec does.
pub(super) fn find(arm: &Arm, name: &str) -> Option<PathBuf> {
    if name.contains('/') {
        return find_at(Path::new(name));
    }
    // Fall back to this process's `PATH`, which the command of `holdfast run` inherits.
    let search_path = arm.env.get("PATH").map(Into::into).or_else(|| std::env::var_os("PATH"))?;
    let files = || std::env::split_paths(&search_path).map(|dir| dir.join(name)).filter(|it| it.is_file());
    files().find(|file| is_executable(file)).or_else(|| files().next())
}

/// Returns `path` unless it certainly does not exist.
fn find_at(path: &Path) -> Option<PathBuf> {
    path.try_exists().unwrap_or(true).then(|| path.to_owned())
}

fn is_executable(file: &Path) -> bool {
    file.is_file() && access(file, AccessFlags::X_OK).is_ok()
}

fn read_head(file: &Path) -> Option<Vec<u8>> {
    if !file.is_file() {
        return None;
    }
    let opened =
        File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(file).ok()?;
    let mut head = Vec::new();
    opened.take(HEAD_BYTES_MAX).read_to_end(&mut head).ok()?;
    Some(head)
}

fn code_dir(arm: &Arm) -> Option<&PathBuf> {
    arm.code_at.as_ref().or(arm.code.as_ref())
}

fn why_not_executable(arm: &Arm, program: &Path, mode: u32) -> &'static str {
    let is_in_code =
        code_dir(arm).zip(program.canonicalize().ok()).is_some_and(|(code, it)| it.starts_with(code));
    match mode & 0o111 {
        0 if is_in_code => {
            "it was not executable when the code was uploaded; run chmod +x, and upload it again"
        }
        0 => "it is not executable; run chmod +x, or put its interpreter before it",
        _ => "its user may not execute it, or its file system is mounted noexec",
    }
}

fn why_missing(arm: &Arm, name: &str) -> Option<String> {
    if name.contains(char::is_whitespace) {
        let advice =
            "the whole string was taken for the program's name; give each argument separately, or use sh -c";
        return Some(advice.to_owned());
    }
    if name.starts_with(['~', '$']) {
        return Some(
            "no shell expands ~ or variables in a command; give the full path, or use sh -c".to_owned(),
        );
    }
    if name.contains('/') {
        return lookup_hint(arm, name);
    }
    if Path::new(name).is_file() {
        return Some(format!("a bare name is looked up only in the PATH; write ./{}", shown(name)));
    }
    let whose = if is_backend(arm) { "the backend's PATH on its drone" } else { "the PATH" };
    Some(match path_in_code(arm, name) {
        Some(path) => format!("a bare name is looked up only in the PATH; write {path}"),
        None => format!("it is not in {whose}"),
    })
}

/// Returns false for the command of `holdfast run`, which has no log and runs on its user's machine.
fn is_backend(arm: &Arm) -> bool {
    arm.log.is_some()
}

fn path_in_code(arm: &Arm, relative: &str) -> Option<String> {
    let path = code_dir(arm)?.join(relative.trim_start_matches("./"));
    path.is_file().then(|| shown(&path.to_string_lossy()))
}

/// Explains why a path that exists for the user may be missing for a backend.
fn lookup_hint(arm: &Arm, name: &str) -> Option<String> {
    if !is_backend(arm) {
        return None;
    }
    let path = Path::new(name);
    if path.is_relative() {
        let cwd = shown(&arm.cwd.to_string_lossy());
        let start = format!("a relative path starts at the backend's working directory on its drone, {cwd}");
        return Some(match (path_in_code(arm, name), code_dir(arm)) {
            (Some(path), _) => format!("{start}; for the file in the template's code, write {path}"),
            (None, Some(_)) => format!("{start}; the template's code has no such file"),
            (None, None) => format!("{start}; give an absolute path, or upload the directory with --code"),
        });
    }
    if code_dir(arm).is_some_and(|code| path.starts_with(code)) {
        return Some("the template's code has no such file".to_owned());
    }
    if [&arm.work(), &arm.files, &arm.files_at, &arm.mount]
        .into_iter()
        .flatten()
        .any(|own| path.starts_with(own))
    {
        return None;
    }
    let why = if arm.hide.as_ref().is_some_and(|hidden| path.starts_with(hidden)) {
        "backends do not see the drone's --data-dir"
    } else if path.starts_with(CODE_DIR) {
        "the template has no code; upload it with --code"
    } else if arm.sandbox.is_some() && path.starts_with("/run") {
        "an isolated backend has its own /run"
    } else {
        "the path must exist on the drone's machine"
    };
    Some(why.to_owned())
}
