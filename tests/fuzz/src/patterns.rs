//! The patterns of `files.exclude`, as a controller checks them and a drone compiles them.

use crate::Seeds;
use holdfast_files::Exclude;
use holdfast_types::files::FilesConfig;

/// Each line of the input is a pattern.
pub fn run(input: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(input) else { return false };
    let config = FilesConfig::default().with_exclude(text.lines());
    config.check().is_ok() && Exclude::new(&config.exclude).is_ok()
}

pub fn seeds() -> Seeds {
    ["*.log\n!keep.log\n/.cache\nbuild/", "a/**/tmp\n[a-z]?.{o,so}\n\\#x"].map(Vec::from).into()
}
