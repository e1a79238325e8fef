//! The settings below `/proc/sys/net`.

use super::errors::IoResultExt;
use std::{fs, io};

/// Reads a setting. Returns `None` if the kernel has no such setting, or its link is gone.
pub fn get(name: &str) -> io::Result<Option<String>> {
    let path = format!("/proc/sys/net/{name}");
    let value = fs::read_to_string(&path).tolerate(libc::ENOENT).cannot(format_args!("read {path}"))?;
    Ok(value.map(|value| value.trim().to_owned()))
}

pub fn is(name: &str, value: &str) -> io::Result<bool> {
    Ok(get(name)?.as_deref() == Some(value))
}

/// Writes a setting, unless it does not exist or already has `value`.
pub fn set(name: &str, value: &str) -> io::Result<()> {
    if get(name)?.is_some_and(|current| current != value) {
        let path = format!("/proc/sys/net/{name}");
        fs::write(&path, value).tolerate(libc::ENOENT).cannot(format_args!("write {path}"))?;
    }
    Ok(())
}
