//! Runs `nft` and `iptables`.

use super::errors::IoResultExt;
use crate::config::RunCommand;
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::{env, io};

/// Runs `program` with `input`, and returns its output or the start of its error message.
pub fn output(run: RunCommand, program: &str, arguments: &[&str], input: &str) -> io::Result<String> {
    // Pass the input in a memfd. With a pipe, the program would apply half of it if the drone died.
    let stdin = File::from(memfd_create(c"input", MFdFlags::MFD_CLOEXEC)?);
    stdin.write_all_at(input.as_bytes(), 0)?;
    let path = env::var_os("PATH").unwrap_or_default();
    let directories = env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    let mut files = directories.map(|directory| directory.join(program));
    let Some(file) = files.find(|file| file.is_absolute() && file.is_file()) else {
        let package = if program == "nft" { "nftables" } else { "iptables" };
        return Err(io::Error::other(format!(
            "the program {program} is missing: install the package {package}"
        )));
    };
    let mut command = Command::new(file);
    command.args(arguments).env_clear().stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped());
    let output = run(&mut command).cannot(format_args!("run {program}"))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        let errors: Vec<&str> = errors.lines().map(str::trim).take(2).collect();
        return Err(io::Error::other(format!("{program} failed ({}): {}", output.status, errors.join(": "))));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
