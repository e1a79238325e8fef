//! Lets tests start a program as another user, even if the repository is in a private directory.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The program if every user can reach it, otherwise a copy in the temporary directory, which all tests of a build share.
pub fn public_program(program: &Path) -> PathBuf {
    if program.ancestors().all(|path| fs::metadata(path).is_ok_and(|found| found.mode() & 0o001 != 0)) {
        return program.to_owned();
    }
    let mut hasher = DefaultHasher::new();
    program.hash(&mut hasher);
    let dir = std::env::temp_dir().join(format!("holdfast-program-{:x}", hasher.finish()));
    fs::create_dir_all(&dir).expect("a directory for the copy");
    let owner = fs::symlink_metadata(&dir).expect("the directory").uid();
    assert_eq!(owner, nix::unistd::geteuid().as_raw(), "{} belongs to another user", dir.display());
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).expect("a public directory");

    let lock = fs::File::open(&dir).expect("the directory");
    lock.lock().expect("the lock of the directory");
    let copy = dir.join(program.file_name().expect("a file name"));
    let version = |path: &Path| fs::metadata(path).and_then(|found| found.modified()).ok();
    if version(&copy) != version(program) {
        // In another process, because a child that this one forks meanwhile would keep the copy open for writing.
        let copied = Command::new("install").args(["-p", "-m", "755"]).arg(program).arg(&copy).status();
        assert!(copied.expect("install").success(), "copying {}", program.display());
    }
    copy
}
