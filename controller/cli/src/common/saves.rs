use super::format::{count, time};
use holdfast_api::files::Save;
use indicatif::HumanBytes;

/// Formats a save's time. Time 0 means an empty save, made if a key loses its drone before its first save.
pub(crate) fn as_of(save: &Save) -> String {
    if save.as_of_ms == 0 { "before its first start".to_owned() } else { time(save.as_of_ms) }
}

/// Formats a save as `ID (as of TIME, 3 files, 1.00 KiB)`.
pub(crate) fn described(save: &Save) -> String {
    let files = count(save.files, "file");
    format!("{} (as of {}, {files}, {})", save.id, as_of(save), HumanBytes(save.bytes))
}
