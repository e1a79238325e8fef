//! Saves have no ACLs, and the owning group gains nothing by that.

use crate::common::*;
use holdfast_test_support::skip;
use rustix::fs::{XattrFlags, setxattr};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The attribute with which the owner and the user running the test may do `mask`, the group `group`, and
/// others nothing.
fn acl(group: u16, mask: u16) -> Vec<u8> {
    let user = rustix::process::geteuid().as_raw();
    let entries: [(u16, u16, u32); 5] =
        [(1, mask, u32::MAX), (2, mask, user), (4, group, u32::MAX), (16, mask, u32::MAX), (32, 0, u32::MAX)];
    let mut bytes = 2_u32.to_le_bytes().to_vec();
    for (tag, rights, id) in entries {
        bytes.extend(tag.to_le_bytes());
        bytes.extend(rights.to_le_bytes());
        bytes.extend(id.to_le_bytes());
    }
    bytes
}

fn modes(dir: &Path) -> [u32; 5] {
    ["", "sub", "closed", "readable", "plain"].map(|name| dir.join(name).metadata().unwrap().mode() & 0o777)
}

#[tokio::test]
async fn the_group_is_saved_with_the_rights_of_its_own_entry_and_not_those_of_the_mask() {
    let bench = Bench::new().await;
    fs::create_dir(bench.dir.join("sub")).unwrap();
    for name in ["closed", "readable", "plain"] {
        bench.write(name, name);
        set_mode(bench.dir.join(name), 0o660);
    }
    for (name, group, mask) in [("", 5, 7), ("sub", 0, 7), ("closed", 0, 6), ("readable", 4, 6)] {
        let path = bench.dir.join(name);
        if let Err(error) = setxattr(&path, "system.posix_acl_access", &acl(group, mask), XattrFlags::empty())
        {
            return skip(format!("this file system has no ACLs: {error}"));
        }
    }
    assert_eq!(modes(&bench.dir), [0o770, 0o770, 0o660, 0o660, 0o660]);
    let save = bench.save(None).await;
    assert_eq!(modes(&bench.download(save.id).await.unwrap()), [0o750, 0o700, 0o600, 0o640, 0o660]);

    // The saved mode differs from that on disk, which is no change.
    let progress = holdfast_files::Progress::default();
    let exclude = holdfast_files::Exclude::default();
    let again =
        bench.key.save_unless_equal(&bench.dir, &exclude, None, bench.next(Some(save)), true, &progress);
    assert_eq!(again.await, Ok(None));
}
