//! Computes the mode to save for a file with a POSIX ACL, since saves store no ACLs. Such a file's group bits
//! are the ACL's mask, which may exceed the owning group's rights, so they are limited to that group's entry.

use std::os::fd::{AsRawFd, BorrowedFd};

const GROUP_BITS: u32 = 0o070;
const ATTRIBUTE: &str = "system.posix_acl_access";
/// The tag of the owning group's entry in `system.posix_acl_access`.
const GROUP_TAG: [u8; 2] = [4, 0];
/// Room for 500 ACL entries, the maximum on ext4.
const ATTRIBUTE_BYTES_MAX: usize = 4096;

/// Returns true if `mode` gives the group a permission that other users lack. Callers read the ACL only then,
/// since otherwise the group bits grant nothing beyond what everyone has.
pub(crate) fn favours_group(mode: u32) -> bool {
    mode & GROUP_BITS & !(mode << 3) != 0
}

fn limited(mode: u32, group_rights: u32) -> u32 {
    mode & (!GROUP_BITS | group_rights << 3)
}

pub(crate) fn mode_on_disk(dir: BorrowedFd<'_>, name: &[u8], mode: u32) -> u32 {
    let path = [format!("/proc/self/fd/{}/", dir.as_raw_fd()).as_bytes(), name].concat();
    let mut acl = [0; ATTRIBUTE_BYTES_MAX];
    match rustix::fs::lgetxattr(path.as_slice(), ATTRIBUTE, &mut acl[..]) {
        // The attribute is a 4-byte version followed by 8-byte entries: tag, permissions and id.
        Ok(len) => {
            let (entries, _) = acl.get(4..len).unwrap_or_default().as_chunks::<8>();
            match entries.iter().find(|it| it[..2] == GROUP_TAG) {
                Some(entry) => limited(mode, entry[2].into()),
                None => mode,
            }
        }
        Err(rustix::io::Errno::RANGE) => limited(mode, 0),
        Err(_) => mode,
    }
}

/// Returns the mode to save for a tar member with an `acl` such as `user::rw-,group::r--,mask::rw-`.
pub(crate) fn mode_in_archive(acl: &[u8], mode: u32) -> u32 {
    let mut entries = acl.split(|byte| b",\n".contains(byte));
    let Some(rights) = entries.find_map(|entry| entry.strip_prefix(b"group::")) else { return mode };
    let rights = rights.get(..3).unwrap_or(rights);
    let bits = [(b'r', 4), (b'w', 2), (b'x', 1)].into_iter().filter(|(letter, _)| rights.contains(letter));
    limited(mode, bits.map(|(_, bit)| bit).sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_keeps_only_what_its_entry_and_the_mask_both_allow() {
        let of = |group: &str| {
            format!("user::rw-\nuser:ann:rwx\ngroup::{group}\ngroup:ops:rwx\nmask::rw-\nother::---")
        };
        let modes = ["---", "r--", "r-x"].map(|group| mode_in_archive(of(group).as_bytes(), 0o2660));
        assert_eq!(modes, [0o2600, 0o2640, 0o2640]);
        assert_eq!(mode_in_archive(b"", 0o660), 0o660);
        assert_eq!([0o660, 0o664, 0o644, 0o700].map(favours_group), [true, true, false, false]);
    }
}
