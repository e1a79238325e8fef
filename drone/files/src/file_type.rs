//! Recognises a file by its first bytes, so that an import can decompress it or say what it is. No IO.

/// So many bytes of a file include every signature.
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
            // The second is a skippable frame, with which `pzstd` begins.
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
const UNPACK: &str = "unpack it, and import the output of `tar -C DIRECTORY -c .`";
const DECOMPRESS: &str = "decompress it first";

/// The offset and the bytes of a signature, what has it, and what to do with that. The first match counts.
const SIGNATURES: [(usize, &[u8], &str, &str); 25] = [
    (0, b"\xfd7zXZ\0", "compressed with xz", "import the output of `xz -dc FILE`"),
    (0, b"BZh", "compressed with bzip2", "import the output of `bzip2 -dc FILE`"),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4", "import the output of `lz4 -dc FILE`"),
    (0, b"LZIP", "compressed with lzip", DECOMPRESS),
    (0, b"\x1f\x9d", "compressed with `compress`", DECOMPRESS),
    (0, b"PK\x03\x04", "a zip archive", UNPACK),
    (0, b"PK\x05\x06", "a zip archive", UNPACK),
    (0, b"7z\xbc\xaf\x27\x1c", "a 7z archive", UNPACK),
    (0, b"Rar!\x1a\x07", "a RAR archive", UNPACK),
    (0, b"07070", "a cpio archive", UNPACK),
    (0, b"SQLite format 3\0", "an SQLite database", ARCHIVE),
    (0, b"PGDMP", "a PostgreSQL dump", ARCHIVE),
    (0, b"HFFILES\n", "the manifest of a save", "make an archive of it with `holdfast files export`"),
    (
        0,
        b"\xff\xfe",
        "UTF-16 text",
        "if PowerShell has redirected an archive, write it again with `tar -f FILE`",
    ),
    (0, b"QFI\xfb", "a qcow2 disk image", MOUNT),
    (0, b"KDMV", "a VMDK disk image", MOUNT),
    (0, b"vhdxfile", "a VHDX disk image", MOUNT),
    (0, b"LUKS\xba\xbe", "an encrypted disk image", MOUNT),
    (0, b"hsqs", "a SquashFS disk image", MOUNT),
    (0, b"XFSB", "an XFS disk image", MOUNT),
    // A bootable ISO image also has a boot sector.
    (0x8001, b"CD001", "an ISO image", MOUNT),
    (0x1_0040, b"_BHRfS_M", "a Btrfs disk image", MOUNT),
    (512, b"EFI PART", "a disk image with partitions", MOUNT),
    (0x438, b"\x53\xef", "an ext2, ext3 or ext4 disk image", MOUNT),
    (510, b"\x55\xaa", "a disk image with a boot sector", MOUNT),
];

/// The type of a file without a tar header, and advice for it. `start` is its first [`SIGNATURES_BYTES`].
pub(crate) fn describe(start: &[u8]) -> (&'static str, &'static str) {
    let has = |at: usize, bytes: &[u8]| start.get(at..).is_some_and(|rest| rest.starts_with(bytes));
    if let Some(&(_, _, what, remedy)) = SIGNATURES.iter().find(|(at, bytes, ..)| has(*at, bytes)) {
        return (what, remedy);
    }
    if start.is_empty() {
        ("empty", "check the command that wrote it")
    } else if Compression::of(start).is_some() {
        ("compressed again", DECOMPRESS)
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
