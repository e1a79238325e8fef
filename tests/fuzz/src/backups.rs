//! Backups, as `holdfast snapshot inspect` and a restore read them.

use crate::Seeds;
use crate::fixtures::files;
use holdfast_backup::{MAGIC, Reader, Writer, inspect};

/// Makes the checksum of each frame fit. Frames follow the magic and the number of the format.
fn seal(backup: &mut [u8]) -> Option<()> {
    let mut rest = backup.get_mut(MAGIC.len() + size_of::<u32>()..)?;
    loop {
        let (length, after) = rest.split_first_chunk_mut::<4>()?;
        let (crc, after) = after.split_first_chunk_mut::<4>()?;
        let (payload, after) = after.split_at_mut_checked(u32::from_le_bytes(*length) as usize)?;
        *crc = crc32fast::hash(payload).to_le_bytes();
        rest = after;
    }
}

/// Writes what can be read of a backup again, which makes its digest fit.
fn rewritten(backup: &[u8]) -> Option<Vec<u8>> {
    let mut reader = Reader::open(backup).ok()?;
    let (mut writer, mut bytes) = Writer::new(reader.header());
    while let Ok(Some(rows)) = reader.next_rows() {
        for row in rows {
            bytes.extend(writer.row(row.table, &row.key, &row.value).unwrap().unwrap_or_default());
        }
    }
    Some([bytes, writer.finish()].concat())
}

pub fn run(input: &[u8]) -> bool {
    let _ = inspect(input);
    let mut sealed = input.to_vec();
    seal(&mut sealed);
    rewritten(&sealed).is_some_and(|backup| inspect(&backup[..]).is_ok())
}

pub fn seeds() -> Seeds {
    files("backup")
}
