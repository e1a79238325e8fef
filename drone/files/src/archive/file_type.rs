//! Detects a file's type from its first bytes, so that an import can decompress or reject it. No IO.

/// How many bytes of a file are examined. A Btrfs image has only zeros in its first 64 KiB.
pub(crate) const SIGNATURES_BYTES: usize = 68 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compression {
    Gzip,
    Zstd,
}

impl Compression {
    pub fn of(start: &[u8]) -> Option<Self> {
        match start {
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            // The second pattern is a skippable frame, with which the output of `pzstd` begins.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Self::Zstd),
            _ => None,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
        }
    }
}

const ARCHIVE: &str = "put it in a directory, and import the output of `tar -C DIRECTORY -c .`";
const MOUNT: &str = "mount it, and import the output of `tar -C DIRECTORY -c .`";

/// Known signatures as (offset, magic bytes, description, advice). The first match wins.
const SIGNATURES: [(usize, &[u8], &str, &str); 9] = [
    (0, b"\xfd7zXZ\0", "compressed with xz", "import the output of `xz -dc FILE`"),
    (0, b"BZh", "compressed with bzip2", "import the output of `bzip2 -dc FILE`"),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4", "import the output of `lz4 -dc FILE`"),
    (0, b"PK\x03\x04", "a zip archive", "unpack it, and import the output of `tar -C DIRECTORY -c .`"),
    (0, b"SQLite format 3\0", "an SQLite database", ARCHIVE),
    (0, b"HFFILES\n", "the manifest of a save", "make an archive of it with `holdfast files export`"),
    (
        0,
        b"\xff\xfe",
        "UTF-16 text",
        "if PowerShell has redirected an archive, write it again with `tar -f FILE`",
    ),
    (0, b"QFI\xfb", "a qcow2 disk image", MOUNT),
    (510, b"\x55\xaa", "a disk image with a boot sector", MOUNT),
];

/// Returns a description and advice for a non-tar file, given its first [`SIGNATURES_BYTES`].
pub(crate) fn describe(start: &[u8]) -> (&'static str, &'static str) {
    let has = |at: usize, bytes: &[u8]| start.get(at..).is_some_and(|rest| rest.starts_with(bytes));
    if let Some(&(_, _, what, remedy)) = SIGNATURES.iter().find(|(at, bytes, ..)| has(*at, bytes)) {
        return (what, remedy);
    }
    if start.is_empty() {
        ("empty", "check the command that wrote it")
    } else if Compression::of(start).is_some() {
        ("compressed again", "decompress it first")
    } else if start.iter().all(|&byte| byte == 0) {
        ("a blank disk image or an archive without members", "`holdfast files delete` empties a key")
    } else if has(0, &[0; 512]) {
        ("probably a disk image, since it begins with zeros", MOUNT)
    } else if has(257, b"ustar") {
        ("a tar archive whose first header is truncated or corrupt", "make it again")
    } else if start.iter().all(|byte| !byte.is_ascii_control() || byte.is_ascii_whitespace()) {
        ("text, not a tar archive", ARCHIVE)
    } else {
        ("not a tar archive", ARCHIVE)
    }
}
