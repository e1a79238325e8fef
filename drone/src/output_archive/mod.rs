//! Keeps the last output of ended backends for a week, by key, for processes and containers alike.
//!
//! ```text
//!   DIR/output/<hash of the namespace>/<key's label>/<fencing token>
//! ```
//!
//! Each file starts with a JSON header line that names the backend, and its modification time is the
//! backend's end. Controllers forget backends much sooner, so they query all drones for a key's output.

mod archiver;
mod retention;

pub use archiver::start_archiver;

use crate::logs::output_reader::{TAIL_BYTES_MAX, tail};
use holdfast_api::KeyConfig;
use holdfast_api::key_url::label;
use holdfast_api::output::{ArchiveScope, ArchivedBackend, KEY_OUTPUTS_MAX, Provenance};
use holdfast_guard::processes::if_there;
use retention::{AGE_MAX, ArchivedFile};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const HEADER_BYTES_MAX: u64 = 4096;
/// The temporary name of a file that is being written. There is only one writer.
const INCOMING: &str = "incoming";

#[derive(Debug, Serialize, Deserialize)]
struct ArchiveHeader {
    backend: String,
    provenance: Provenance,
}

/// The archive of ended backends' output. All methods block.
#[derive(Debug, Clone)]
pub struct OutputArchive {
    path: PathBuf,
}

impl OutputArchive {
    pub fn new(data_dir: &Path) -> Self {
        Self { path: data_dir.join("output") }
    }

    fn dir_of(&self, key: &KeyConfig) -> PathBuf {
        let namespace = KeyConfig { namespace: key.namespace.clone(), ..KeyConfig::default() };
        self.path.join(label(&namespace)).join(label(key))
    }

    /// Adds a backend's output, without fsync. A file that loses its header in a power loss is not listed.
    fn add(
        &self,
        key: &KeyConfig,
        token: u64,
        header: &ArchiveHeader,
        output: &[u8],
        ended_at: SystemTime,
    ) -> io::Result<()> {
        let dir = self.dir_of(key);
        fs::create_dir_all(&dir)?;
        let mut file = File::create(dir.join(INCOMING))?;
        file.write_all(format!("{}\n", serde_json::to_string(header)?).as_bytes())?;
        file.write_all(output)?;
        file.set_modified(ended_at)?;
        fs::rename(dir.join(INCOMING), dir.join(token.to_string()))
    }

    /// Opens the output of the backend with fencing `token`, after its header, if `scope` includes it.
    fn open(
        &self,
        scope: &ArchiveScope,
        token: u64,
    ) -> io::Result<Option<(ArchivedBackend, BufReader<File>)>> {
        let path = self.dir_of(&scope.key).join(token.to_string());
        let Some(file) = if_there(File::open(path))? else { return Ok(None) };
        let age = age(&file.metadata()?)?;
        let mut reader = BufReader::new(file);
        let mut line = Vec::new();
        (&mut reader).take(HEADER_BYTES_MAX).read_until(b'\n', &mut line)?;
        let Ok(header) = serde_json::from_slice::<ArchiveHeader>(&line) else { return Ok(None) };
        if age > AGE_MAX || !scope.includes(token, &header.provenance) {
            return Ok(None);
        }
        Ok(Some((
            ArchivedBackend { backend: header.backend, token, ended_ago_ms: age.as_millis() as u64 },
            reader,
        )))
    }

    /// Returns one JSON line for each archived backend in `scope`, newest first.
    pub fn index(&self, scope: &ArchiveScope) -> io::Result<Vec<u8>> {
        let files = entries(&self.dir_of(&scope.key))?;
        let mut tokens: Vec<u64> =
            files.iter().filter_map(|path| path.file_name()?.to_str()?.parse().ok()).collect();
        tokens.sort_unstable();
        let mut lines = Vec::new();
        for token in tokens.into_iter().rev().take(KEY_OUTPUTS_MAX) {
            if let Some((backend, _)) = self.open(scope, token)? {
                serde_json::to_writer(&mut lines, &backend)?;
                lines.push(b'\n');
            }
        }
        Ok(lines)
    }

    /// Returns the last `lines` lines of archived output of the backend with fencing `token`.
    pub fn read(&self, scope: &ArchiveScope, token: u64, lines: usize) -> io::Result<Vec<u8>> {
        let missing = || io::Error::new(ErrorKind::NotFound, "it is not in the archive");
        let (_, reader) = self.open(scope, token)?.ok_or_else(missing)?;
        let mut output = Vec::new();
        reader.take(TAIL_BYTES_MAX).read_to_end(&mut output)?;
        Ok(tail(output, lines))
    }

    /// Deletes expired files and those over the size limits. Continues after errors and returns the last.
    fn prune(&self, bytes_max: u64) -> io::Result<()> {
        let mut result = Ok(());
        let mut list = |dir: &Path| {
            entries(dir).unwrap_or_else(|error| {
                result = Err(error);
                Vec::new()
            })
        };
        let measure = |path: PathBuf| {
            let metadata = path.metadata().ok()?;
            Some(ArchivedFile { bytes: metadata.len(), age: age(&metadata).ok()?, path })
        };
        let mut namespaces = Vec::new();
        for namespace in list(&self.path) {
            let mut keys = Vec::new();
            for key in list(&namespace) {
                keys.push(list(&key).into_iter().filter_map(measure).collect());
            }
            namespaces.push(keys);
        }
        for path in retention::surplus(namespaces, bytes_max) {
            result = fs::remove_file(&path).and(result);
            // Remove the key's directory and then the namespace's, if they are empty.
            let _ = path.ancestors().skip(1).take(2).try_for_each(fs::remove_dir);
        }
        result
    }
}

/// Returns a file's age. Times far in the future count as old, so that a wrong clock keeps no file forever.
fn age(metadata: &fs::Metadata) -> io::Result<Duration> {
    Ok(metadata.modified()?.elapsed().unwrap_or_else(|ahead| ahead.duration()))
}

fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    if_there(fs::read_dir(dir))?.into_iter().flatten().map(|entry| Ok(entry?.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_reads_only_its_own_key_cluster_and_templates_since_a_deletion_and_for_a_week() {
        let dir = tempfile::tempdir().unwrap();
        let archive = OutputArchive::new(dir.path());
        let key = KeyConfig { name: "k".into(), namespace: "own".into(), tag: String::new() };
        for (token, template, days) in
            [(1, Some("app"), 8), (2, Some("app"), 6), (3, None, 1), (4, Some("b"), 0)]
        {
            let provenance = Provenance { cluster_id: "c".into(), template: template.map(str::to_owned) };
            let header = ArchiveHeader { backend: format!("ba-{token}"), provenance };
            let ended_at = SystemTime::now() - Duration::from_secs(days * 24 * 3600);
            archive.add(&key, token, &header, b"one\ntwo\n", ended_at).unwrap();
        }
        fs::write(archive.dir_of(&key).join("5"), [0_u8; 100]).unwrap();
        let all = ArchiveScope { key: key.clone(), cluster_id: "c".into(), token_min: 0, templates: None };
        for (scope, expected) in [
            (all.clone(), vec![4, 3, 2]),
            (ArchiveScope { token_min: 4, ..all.clone() }, vec![4]),
            (ArchiveScope { templates: Some(vec!["app".into()]), ..all.clone() }, vec![2]),
            (ArchiveScope { cluster_id: "other".into(), ..all.clone() }, vec![]),
            (
                ArchiveScope { key: KeyConfig { namespace: "other".into(), ..key.clone() }, ..all.clone() },
                vec![],
            ),
        ] {
            let index = String::from_utf8(archive.index(&scope).unwrap()).unwrap();
            let listed =
                index.lines().map(|line| serde_json::from_str::<ArchivedBackend>(line).unwrap().token);
            assert_eq!(listed.collect::<Vec<u64>>(), expected, "{scope:?}");
            let readable = (1..=5).rev().filter(|token| archive.read(&scope, *token, 1).is_ok());
            assert_eq!(readable.collect::<Vec<u64>>(), expected, "{scope:?}");
        }
        archive.prune(u64::MAX).unwrap();
        assert!(!archive.dir_of(&key).join("1").exists());
        assert_eq!(archive.read(&all, 2, 1).unwrap(), b"two\n");
        archive.prune(0).unwrap();
        assert!(entries(&archive.path).unwrap().is_empty());
    }
}
