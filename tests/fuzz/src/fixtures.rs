//! Bytes that Holdfast has written and that other tests pin.

use crate::Seeds;
use std::process::Command;

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/v0.1/files.tar.gz");

/// The pinned encodings whose line begins with `prefix`: a kind, or a kind and a name.
pub fn pinned(prefix: &str) -> Seeds {
    let lines = include_str!("../../../raft-store/state/tests/fixtures/bytes-v1.txt").lines();
    let found = lines.filter_map(|line| line.strip_prefix(prefix)?.strip_prefix(' ')?.rsplit(' ').next());
    let bytes = |hex: &str| {
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    };
    found.map(bytes).collect()
}

/// The files of a real controller, drone and backup that match a pattern.
pub fn files(pattern: &str) -> Seeds {
    let tar = |mode: &str, pattern: &str| {
        let arguments = [mode, ARCHIVE, "--wildcards", pattern];
        let output = Command::new("tar").args(arguments).output().expect("tar");
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    String::from_utf8(tar("-tzf", pattern)).unwrap().lines().map(|name| tar("-xzOf", name)).collect()
}

/// Each line as a seed.
pub fn lines(text: &str) -> Seeds {
    text.lines().map(Vec::from).collect()
}
