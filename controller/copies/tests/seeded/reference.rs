//! A store in memory that never fails and never deletes. Every save is made here first, by the drone's real
//! code, so the oracle knows its bytes without asking the store under test.

use async_trait::async_trait;
use bytes::Bytes;
use holdfast_files::{Exclude, FilesError, Folder, KeyStore, NewSave, Objects, Progress, Store, joined};
use holdfast_types::KeyConfig;
use holdfast_types::files::{Save, SaveId};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

type Result<T> = std::result::Result<T, FilesError>;

/// The seed and the length of each file, by its name.
pub type Content = BTreeMap<String, (u64, usize)>;

pub enum Origin {
    Directory(Content),
    Restore(SaveId),
    Fork(KeyConfig, SaveId),
    Deletion,
}

pub struct KnownSave {
    pub save: Save,
    pub content: Content,
    /// The objects that making it wrote, by name.
    pub written: BTreeMap<String, Bytes>,
    /// The objects that a download of it reads, by name.
    pub needed: BTreeMap<String, Bytes>,
}

pub struct Reference {
    scratch: PathBuf,
    objects: Arc<MemoryObjects>,
    /// Each save has a token of its own, so no two keys share an id.
    saves: Mutex<BTreeMap<SaveId, Arc<KnownSave>>>,
}

/// The drone's code uses threads. The simulation stands still meanwhile, so their timing has no effect on it.
fn outside_simulation<T: Send>(work: impl AsyncFnOnce() -> T + Send) -> T {
    let run =
        || tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(work());
    std::thread::scope(|scope| scope.spawn(run).join().unwrap())
}

fn noise((seed, len): (u64, usize)) -> Vec<u8> {
    let mut bytes = vec![0; len];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

impl Reference {
    pub fn new(scratch: PathBuf) -> Self {
        Self { scratch, objects: Arc::default(), saves: Mutex::default() }
    }

    pub fn get(&self, id: SaveId) -> Arc<KnownSave> {
        self.saves.lock()[&id].clone()
    }

    pub fn make(&self, key: &KeyConfig, origin: &Origin, new: NewSave) -> Arc<KnownSave> {
        let store = Store::of("", self.objects.clone());
        let files = store.key("", &key.name);
        let content = match origin {
            Origin::Directory(content) => content.clone(),
            Origin::Restore(id) | Origin::Fork(_, id) => self.get(*id).content.clone(),
            Origin::Deletion => Content::new(),
        };
        let known = outside_simulation(async || {
            let save = match origin {
                Origin::Directory(content) => self.save(&files, content, new).await,
                Origin::Restore(id) => files.copy(Some(*id), new).await,
                Origin::Fork(from, id) => {
                    files.fork(&store.key("", &from.name), *id, new, true).await.map(Option::unwrap)
                }
                Origin::Deletion => files.copy(None, new).await,
            };
            let save = save.unwrap();
            self.objects.read.lock().clear();
            self.download(&files, save.id).await.unwrap();
            let written = std::mem::take(&mut *self.objects.written.lock());
            Arc::new(KnownSave { save, content, written, needed: self.objects.read.lock().clone() })
        });
        self.saves.lock().insert(new.id, known.clone());
        known
    }

    async fn save(&self, files: &KeyStore, content: &Content, new: NewSave) -> Result<Save> {
        let _ = fs::remove_dir_all(&self.scratch);
        fs::create_dir(&self.scratch).unwrap();
        let clear_time = |path: &Path| File::open(path).unwrap().set_modified(UNIX_EPOCH).unwrap();
        for (name, file) in content {
            fs::write(self.scratch.join(name), noise(*file)).unwrap();
            clear_time(&self.scratch.join(name));
        }
        clear_time(&self.scratch);
        files.save(&self.scratch, &Exclude::default(), None, new, &Progress::default()).await
    }

    async fn download(&self, files: &KeyStore, id: SaveId) -> Result<()> {
        let _ = fs::remove_dir_all(&self.scratch);
        files.download(id, &self.scratch, &Progress::default()).await
    }

    /// Whether a real download from this directory alone yields the files that were saved.
    pub fn restores_from(&self, directory: &Path, key: &KeyConfig, id: SaveId) -> bool {
        let store = Store::open_with(&format!("file://{}", directory.display()), []).unwrap();
        let content = &self.get(id).content;
        outside_simulation(async || self.download(&store.key("", &key.name), id).await).is_ok()
            && fs::read_dir(&self.scratch).unwrap().count() == content.len()
            && content.iter().all(|(name, file)| fs::read(self.scratch.join(name)).ok() == Some(noise(*file)))
    }
}

#[derive(Default)]
struct MemoryObjects {
    all: Mutex<BTreeMap<(Folder, String), Bytes>>,
    written: Mutex<BTreeMap<String, Bytes>>,
    read: Mutex<BTreeMap<String, Bytes>>,
}

#[async_trait]
impl Objects for MemoryObjects {
    async fn put(&self, folder: &Folder, name: &str, pieces: Vec<Bytes>) -> Result<()> {
        let bytes = joined(pieces);
        self.written.lock().insert(name.into(), bytes.clone());
        self.all.lock().insert((folder.clone(), name.into()), bytes);
        Ok(())
    }

    async fn get(&self, folder: &Folder, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let Some(bytes) = self.all.lock().get(&(folder.clone(), name.into())).cloned() else {
            return Ok(None);
        };
        self.read.lock().insert(name.into(), bytes.clone());
        let range = range.unwrap_or(0..u64::MAX);
        Ok(Some(bytes.slice(bytes.len().min(range.start as usize)..bytes.len().min(range.end as usize))))
    }

    async fn size(&self, folder: &Folder, name: &str) -> Result<Option<u64>> {
        Ok(self.all.lock().get(&(folder.clone(), name.into())).map(|bytes| bytes.len() as u64))
    }

    async fn list(&self, folder: &Folder) -> Result<Vec<(String, u64)>> {
        let all = self.all.lock();
        let objects = all.iter().filter(|((of, _), _)| of == folder);
        Ok(objects.map(|((_, name), bytes)| (name.clone(), bytes.len() as u64)).collect())
    }

    async fn delete(&self, _: &Folder, _: &str) -> Result<()> {
        Ok(())
    }
}
