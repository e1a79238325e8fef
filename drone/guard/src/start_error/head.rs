//! Diagnoses a program from the first bytes of its file. No IO.

use std::env::consts::ARCH;

/// How many bytes of a file the kernel reads to decide how to run it.
pub(super) const HEAD_BYTES_MAX: u64 = 256;
/// The values of `e_machine` in an ELF header, with Rust's names for them.
const MACHINES: [(u16, &str); 7] = [
    (3, "x86"),
    (21, "powerpc64"),
    (22, "s390x"),
    (40, "arm"),
    (62, "x86_64"),
    (183, "aarch64"),
    (243, "riscv64"),
];

pub(super) fn interpreter_line(head: &[u8]) -> Option<Vec<String>> {
    let line = String::from_utf8_lossy(first_line(head.strip_prefix(b"#!")?));
    Some(line.split_ascii_whitespace().map(str::to_owned).collect())
}

fn first_line(head: &[u8]) -> &[u8] {
    head.split(|byte| *byte == b'\n').next().unwrap_or_default()
}

/// Detects a BOM or CRLF line endings, and returns a message to follow the script's name.
pub(super) fn windows_flaw(head: &[u8]) -> Option<&'static str> {
    match head {
        [0xEF, 0xBB, 0xBF, ..] | [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] => Some(
            "begins with a byte order mark (BOM), as editors on Windows write it; save it as UTF-8 without \
             a BOM, with LF line endings",
        ),
        _ if first_line(head).ends_with(b"\r") => {
            Some("has Windows line endings (CRLF); save it with LF line endings")
        }
        _ => None,
    }
}

/// Returns why a file may not run on this machine, as a message to follow its name.
pub(super) fn flaw(head: &[u8]) -> Option<String> {
    match head {
        [0x7F, b'E', b'L', b'F', ..] => {
            foreign_machine(head).map(|machine| format!("is built for {machine}, but this machine is {ARCH}"))
        }
        [0xCF, 0xFA, 0xED, 0xFE, ..] => Some("is built for macOS, not for Linux".to_owned()),
        [b'M', b'Z', ..] if head.contains(&0) => Some("is built for Windows, not for Linux".to_owned()),
        [b'#', b'!', ..] | [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] => windows_flaw(head).map(str::to_owned),
        _ if head.contains(&0) => Some("is neither a Linux program nor a script".to_owned()),
        _ => Some(
            windows_flaw(head)
                .unwrap_or("has no #! line that names its interpreter, so it is taken for a shell script")
                .to_owned(),
        ),
    }
}

/// Returns an ELF file's architecture if this machine cannot run it.
fn foreign_machine(head: &[u8]) -> Option<&'static str> {
    const BIG_ENDIAN: u8 = 2;
    let bytes = *head.get(18..)?.first_chunk()?;
    let is_big_endian = head.get(5) == Some(&BIG_ENDIAN);
    let number = if is_big_endian { u16::from_be_bytes(bytes) } else { u16::from_le_bytes(bytes) };
    let (_, machine) = *MACHINES.iter().find(|(known, _)| *known == number)?;
    let runs = machine == ARCH || matches!((ARCH, machine), ("x86_64", "x86") | ("aarch64", "arm"));
    (!runs).then_some(machine)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_for_another_system_is_named_and_a_good_one_is_not() {
        let big_endian = [&b"\x7fELF\x02\x02"[..], &[0; 12], &[0, 22]].concat();
        for (head, expected) in [
            (&big_endian[..], "built for s390x"),
            (b"\xcf\xfa\xed\xfe\x0c\0", "macOS"),
            (b"MZ\x90\0", "built for Windows"),
            (b"\xff\xfe#\0!\0", "BOM"),
            (b"PK\x03\x04\0", "neither"),
            (b"MZ=1\n", "no #! line"),
        ] {
            assert!(flaw(head).is_some_and(|flaw| flaw.contains(expected)), "{expected}: {:?}", flaw(head));
        }
        let own = std::fs::read("/bin/sh").unwrap();
        for good in [&own[..], b"#!/bin/sh\nprintf 'a\r\n'", b"\x7fELF"] {
            assert_eq!(flaw(good), None);
        }
    }
}
