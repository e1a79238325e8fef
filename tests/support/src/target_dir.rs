//! Where cargo puts what it builds.

use std::path::PathBuf;

/// The directory of the workspace's programs, such as `target/debug`.
pub fn target_dir() -> PathBuf {
    let this = std::env::current_exe().expect("the path of this program");
    let dir = this.parent().expect("the directory of this program");
    // A test runs from `build/PACKAGE/HASH/out` below it.
    let levels = if dir.ends_with("out") { 4 } else { 0 };
    dir.ancestors().nth(levels).expect("a test in cargo's build directory").to_owned()
}
