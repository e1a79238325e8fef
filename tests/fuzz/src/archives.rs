//! The tar archives of `holdfast files import`, plain or compressed.

use crate::Seeds;
use crate::saves::{ID, RUNTIME, new_save};
use holdfast_files::{DEPTH_MAX, Progress, Store};
use std::io::Cursor;
use tar::{Builder, EntryType, Header};

const REFUSAL_BYTES_MAX: usize = 2 << 10;

/// What is imported can be exported. A refusal quotes only a bounded part of the archive.
fn is_imported(archive: Vec<u8>) -> bool {
    let root = tempfile::tempdir_in("/dev/shm").unwrap();
    let store = Store::open_with(&format!("file://{}", root.path().display()), []).unwrap();
    let key = store.key("space", "key");
    let progress = Progress::default();
    RUNTIME.block_on(async {
        store.claim("cluster", 1).await.unwrap();
        let imported = key.import(Cursor::new(archive), new_save(ID, None), &progress).await;
        match &imported {
            Ok(save) => key.export(save.id, std::io::sink(), &progress).await.unwrap(),
            Err(refusal) => assert!(refusal.to_string().len() <= REFUSAL_BYTES_MAX, "{refusal}"),
        }
        imported.is_ok()
    })
}

fn with_checksums(mut archive: Vec<u8>) -> Vec<u8> {
    for block in
        archive.as_chunks_mut::<512>().0.iter_mut().filter(|block| block[257..].starts_with(b"ustar"))
    {
        let mut header = Header::from_byte_slice(block).clone();
        header.set_cksum();
        *block = *header.as_bytes();
    }
    archive
}

pub fn run(input: &[u8]) -> bool {
    is_imported(input.to_vec()) || is_imported(with_checksums(input.to_vec()))
}

/// Each member is a type, a path, and a link's target or else the content.
fn archive<'a>(members: impl IntoIterator<Item = (EntryType, &'a str, &'a str)>) -> Vec<u8> {
    let mut archive = Builder::new(Vec::new());
    for (entry_type, path, content) in members {
        let mut header = Header::new_gnu();
        header.set_entry_type(entry_type);
        header.set_mode(0o755);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(0);
        if matches!(entry_type, EntryType::Link | EntryType::Symlink) {
            archive.append_link(&mut header, path, content).unwrap();
        } else {
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, path, content.as_bytes()).unwrap();
        }
    }
    archive.into_inner().unwrap()
}

fn compress(archive: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(archive, 1).unwrap()
}

pub fn seeds() -> Seeds {
    let long = "long/".repeat(30) + "name";
    let plain = archive([
        (EntryType::Directory, "dir", ""),
        (EntryType::Regular, "dir/file", "data"),
        (EntryType::Link, "hard", "dir/file"),
        (EntryType::Symlink, &long, ".."),
        (EntryType::Fifo, "fifo", ""),
    ]);
    let records = "21 GNU.sparse.size=9\n26 GNU.sparse.map=1,2,5,2\n13 mtime=1.5\n";
    let sparse = archive([(EntryType::XHeader, "x", records), (EntryType::Regular, "sparse", "abcd")]);
    vec![compress(&plain), plain, sparse]
}

pub fn extremes() -> Vec<(Vec<u8>, bool)> {
    let file = |path: &str| archive([(EntryType::Regular, path, "data")]);
    let deep = |levels: usize| file(&vec!["d"; levels].join("/"));
    let names: Vec<String> = (0..20_000).map(|number| number.to_string()).collect();
    let files = names.iter().map(|name| (EntryType::Regular, name.as_str(), ""));
    let links = names.iter().map(|name| (EntryType::Link, name.as_str(), "file"));
    let archives = [
        (deep(DEPTH_MAX), true),
        (deep(DEPTH_MAX + 1), false),
        (deep(200_000), false),
        (file(&"n".repeat(500_000)), false),
        (file(&"n".repeat(2 << 20)), false),
        (archive(files), true),
        (archive([(EntryType::Regular, "file", "data")].into_iter().chain(links)), true),
        (archive(vec![(EntryType::Directory, "again", ""); 20_000]), true),
        (archive(vec![(EntryType::XHeader, "x", "13 mtime=1.5\n"); 20_000]), false),
    ];
    archives.map(|(archive, is_accepted)| (compress(&archive), is_accepted)).into()
}
