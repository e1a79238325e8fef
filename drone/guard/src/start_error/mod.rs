//! Says why a backend was not started, for people.
//!
//! Between fork and exec only an error number reaches the guard. So each step before the exec marks its errors, and an error
//! without a mark is that of the exec.

use crate::Arm;
use nix::errno::Errno;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Above all error numbers of the kernel, the largest of which is 4095.
const MARK: i32 = 0x1000;
/// Longest part of a name that is shown, in characters.
const SHOWN_MAX: usize = 200;
/// Longest first line of a script that the kernel reads, in bytes.
const FIRST_LINE_BYTES_MAX: u64 = 256;

/// A step between fork and exec.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SetupStage {
    Isolation = 1,
    WorkingDirectory = 2,
    User = 3,
    ControlGroup = 4,
    MountBase = 5,
}

impl SetupStage {
    /// Marks an error as that of this step, unless a step within it has marked it. Async-signal-safe.
    pub(crate) fn mark<T>(self, done: io::Result<T>) -> io::Result<T> {
        done.map_err(|e| {
            let number = e.raw_os_error().unwrap_or(libc::EIO);
            io::Error::from_raw_os_error(if number < MARK { number + MARK * self as i32 } else { number })
        })
    }
}

/// Why `arm.command` was not started. `error` is that of [`std::process::Command::spawn`].
pub(crate) fn describe(arm: &Arm, error: &io::Error) -> String {
    let Some(number) = error.raw_os_error() else { return error.to_string() };
    let problem = Errno::from_raw(number % MARK).desc();
    match number / MARK {
        step if step == SetupStage::Isolation as i32 => format!("its mounts cannot be made: {problem}"),
        step if step == SetupStage::MountBase as i32 => format!("the drone's --mount-base: {problem}"),
        step if step == SetupStage::WorkingDirectory as i32 => {
            format!("cwd {}: {problem}", shown(&arm.cwd.to_string_lossy()))
        }
        step if step == SetupStage::User as i32 => {
            format!("user {}: {problem}", shown(arm.user.as_deref().unwrap_or_default()))
        }
        step if step == SetupStage::ControlGroup as i32 => {
            format!("its control group cannot be entered: {problem}")
        }
        _ => {
            let program = shown(arm.command.first().map_or("", String::as_str));
            let part = match number {
                libc::ENOENT => missing_part(arm),
                libc::EACCES => denied_part(arm),
                _ => None,
            };
            match part {
                Some(part) => format!("{program}: {part}"),
                None => format!("{program}: {problem}"),
            }
        }
    }
}

/// As [`describe`], but opens no file: the guard can read files that this backend must learn nothing about.
pub(crate) fn describe_blindly(arm: &Arm, error: &io::Error) -> String {
    match arm.command.first() {
        Some(program) if error.raw_os_error() == Some(libc::ENOENT) => {
            format!("{}: No such file or directory (the program, or its interpreter)", shown(program))
        }
        _ => describe(arm, error),
    }
}

/// The search for a program fails with `EACCES` if it was not found, but could not enter some directory of
/// the `PATH`. Returns what a shell would report, which is what the calling process can see.
pub(crate) fn as_a_shell(arm: &Arm, error: io::Error) -> io::Error {
    let was_searched = arm.command.first().is_some_and(|program| !program.contains('/'));
    if error.raw_os_error() == Some(libc::EACCES) && was_searched && find(arm).is_none() {
        return io::Error::from_raw_os_error(libc::ENOENT);
    }
    error
}

fn shown(name: &str) -> String {
    name.chars().take(SHOWN_MAX).collect()
}

/// Finds what an existing program lacks, for which the kernel gives the same error as for a missing one.
fn missing_part(arm: &Arm) -> Option<String> {
    let program = find(arm)?;
    let is_own = arm.work().iter().chain(&arm.code).any(|own| program.starts_with(own));
    if !is_own && arm.hide.as_ref().is_some_and(|hidden| program.starts_with(hidden)) {
        return Some("No such file or directory (backends do not see the drone's --data-dir)".to_owned());
    }
    if arm.sandbox.is_some() && !is_own && program.starts_with("/run") {
        return Some("No such file or directory (an isolated backend has its own /run)".to_owned());
    }
    Some(match interpreter(&program).ok()? {
        Some(interpreter) => format!("its interpreter {}: No such file or directory", shown(&interpreter)),
        None => "No such file or directory: the file is there, but not the loader that it names".to_owned(),
    })
}

/// Why a program in the template's code was refused. Every user may read that, so this reveals nothing.
fn denied_part(arm: &Arm) -> Option<String> {
    let code = arm.code.as_ref()?;
    let program = find(arm)?.canonicalize().ok().filter(|program| program.starts_with(code))?;
    if program.metadata().ok()?.mode() & 0o111 == 0 {
        return Some("Permission denied (it was not executable when the code was uploaded)".to_owned());
    }
    Some(format!("its interpreter {}: Permission denied", shown(&interpreter(&program).ok()??)))
}

/// The program that the `#!` line of a script names.
fn interpreter(program: &Path) -> io::Result<Option<String>> {
    let mut start = Vec::new();
    File::open(program)?.take(FIRST_LINE_BYTES_MAX).read_to_end(&mut start)?;
    Ok(start.strip_prefix(b"#!").map(|line| {
        let line = String::from_utf8_lossy(line.split(|byte| *byte == b'\n').next().unwrap_or_default());
        line.split_ascii_whitespace().next().unwrap_or_default().to_owned()
    }))
}

/// The program's file, as the exec looks for it.
fn find(arm: &Arm) -> Option<PathBuf> {
    let program = Path::new(arm.command.first()?);
    // Unlike the backend, the guard has nothing mounted at `code_at`.
    let file_at = |path: PathBuf| {
        let in_code = arm.code_mount().and_then(|(code, at)| Some(code.join(path.strip_prefix(at).ok()?)));
        in_code.into_iter().chain([path]).find(|path| path.is_file())
    };
    if program.components().count() > 1 {
        return file_at(arm.cwd.join(program));
    }
    std::env::split_paths(arm.env.get("PATH")?).find_map(|dir| file_at(arm.cwd.join(dir).join(program)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_script_in_the_code_fails_with_its_real_cause() {
        let code = tempfile::tempdir().unwrap();
        let script = code.path().join("serve");
        fs::write(&script, "#!/root/venv/python -u\n").unwrap();
        let arm = Arm {
            command: vec!["/run/holdfast-code/serve".into()],
            code: Some(code.path().canonicalize().unwrap()),
            code_at: Some("/run/holdfast-code".into()),
            ..Arm::default()
        };
        let said = |error: Errno| describe(&arm, &error.into());
        assert!(said(Errno::EACCES).contains("was not executable"));
        fs::set_permissions(&script, Permissions::from_mode(0o755)).unwrap();
        assert!(said(Errno::EACCES).ends_with("its interpreter /root/venv/python: Permission denied"));
        assert!(said(Errno::ENOENT).contains("its interpreter /root/venv/python: No such file"));
    }
}
