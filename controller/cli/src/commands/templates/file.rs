//! Reads the file of a template, and prints the controller's warnings about it.

use crate::common::format::clean;
use crate::common::{CliError, Out};
use holdfast_api::limits::BODY_BYTES_MAX;
use holdfast_api::written::read_text;
use serde_json::{Map, Value};
use std::fs::File;
use std::path::Path;

pub(crate) fn warn(warnings: &[String], out: &Out) {
    warnings.iter().for_each(|warning| out.note(&format!("warning: {}", clean(warning))));
}

pub(crate) fn read(path: &Path) -> Result<Map<String, Value>, CliError> {
    let bytes_max = BODY_BYTES_MAX as u64;
    let (source, text) = match path.to_str() {
        Some("-") => ("standard input".into(), read_text(std::io::stdin(), bytes_max)),
        _ => (path.to_string_lossy(), File::open(path).and_then(|file| read_text(file, bytes_max))),
    };
    let text = text.map_err(|error| CliError::Usage(format!("{source}: {error}")))?;
    serde_json::from_str(&text)
        .map_err(|error| CliError::Usage(format!("{source} is not a JSON object: {error}")))
}
