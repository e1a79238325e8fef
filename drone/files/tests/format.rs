//! The stored format: a pinned store of version 1, and manifests that are written here from `docs/internals/files-format.md`.

use crate::common::*;
use holdfast_files::{FilesError, Progress, Store};
use holdfast_types::files::{Save, SaveId};
use std::fs;
use std::os::unix::fs::MetadataExt;

/// Never write this fixture anew: stores that hold such bytes exist.
#[tokio::test]
async fn a_store_of_version_1_restores() {
    let url = format!("file://{}/tests/fixtures/v1", env!("CARGO_MANIFEST_DIR"));
    let key = Store::open_with(&url, []).unwrap().key("space", "key");
    let (head, dir) = (key.largest().await.unwrap().unwrap(), tempfile::tempdir().unwrap());
    assert_eq!((head.id, head.as_of_ms, head.bytes, head.files), (id(2), 2, 2009, 7));
    let dir = dir.path().join("dir");
    key.download(head.id, &dir, &Progress::default()).await.unwrap();

    let meta = |name| fs::symlink_metadata(dir.join(name)).unwrap();
    assert_eq!(fs::read(dir.join("sub/first")).unwrap(), noise(1, 2000));
    assert_eq!(fs::read(dir.join("second")).unwrap(), b"second");
    assert_eq!(fs::read(dir.join("sparse")).unwrap(), [&vec![0; 2 * BLOCK][..], b"end"].concat());
    assert_eq!(fs::read_link(dir.join("link")).unwrap().to_str(), Some("sub/first"));
    assert_eq!(meta("hard").ino(), meta("sub/first").ino());
    assert_eq!(
        ["", "sub", "second", "fifo"].map(|name| meta(name).mode()),
        [0o40750, 0o40711, 0o100640, 0o10600]
    );
    assert_eq!((meta("second").mtime(), meta("second").mtime_nsec()), (1_700_000_000, 5));
}

const DIRECTORY: u32 = 0;
const FILE: u32 = 1;
const SYMLINK: u32 = 2;

/// A manifest before it is encoded. It begins as a valid one: `a/file`, whose block is in the tail, and `link`.
#[derive(Clone)]
struct Forged {
    version: u32,
    name: &'static str,
    save: Save,
    /// The kind, the mode, the size and the target.
    nodes: Vec<(u32, u32, u64, String)>,
    /// The parent, the node and the name.
    entries: Vec<(u32, u32, &'static str)>,
    /// The node, the index, the object and the offset.
    blocks: Vec<(u32, u32, u32, u32)>,
    /// Replaces the encoded tree.
    tree: Option<Vec<u8>>,
}

impl Forged {
    fn encode(&self) -> Vec<u8> {
        fn encode(value: impl bincode::Encode) -> Vec<u8> {
            bincode::encode_to_vec(value, bincode::config::standard()).unwrap()
        }
        let mut names = Vec::new();
        let mut text = |text: &str| {
            names.extend(text.bytes());
            ((names.len() - text.len()) as u32, text.len() as u32)
        };
        let nodes: Vec<_> = self
            .nodes
            .iter()
            .map(|(kind, mode, size, target)| (kind, mode, 0u32, 0u32, 0i64, 0u32, size, text(target)))
            .collect();
        let entries: Vec<_> =
            self.entries.iter().map(|(parent, node, name)| (parent, node, text(name))).collect();
        let hash: [u8; 16] = blake3::hash(b"data").as_bytes()[..16].try_into().unwrap();
        let blocks: Vec<_> =
            self.blocks.iter().map(|&(node, index, object, at)| (node, index, hash, object, at)).collect();
        let tree = self.tree.clone().unwrap_or(encode((nodes, entries, names, blocks)));
        let (earlier, objects) = (Vec::<Save>::new(), Vec::<(SaveId, u32, u32, u32)>::new());
        let tree_hash = *blake3::hash(&tree).as_bytes();
        let summary =
            encode(("space", self.name, self.save, earlier, objects, tree.len() as u32, tree_hash, 4u32));
        let checked =
            [&self.version.to_le_bytes()[..], &(summary.len() as u32).to_le_bytes(), &summary].concat();
        [&b"HFFILES\n"[..], blake3::hash(&checked).as_bytes(), &checked, &tree, b"data"].concat()
    }
}

#[tokio::test]
async fn a_forged_manifest_is_refused_before_anything_is_created() {
    let bench = Bench::new().await;
    let save = bench.save(None).await;
    let (outside, before) = (bench.dir.to_str().unwrap().to_owned(), snapshot(&bench.dir));
    let directory = (DIRECTORY, 0o700, 0, String::new());
    let valid = Forged {
        version: 1,
        name: "key",
        save,
        nodes: vec![
            directory.clone(),
            directory,
            (FILE, 0o600, 4, String::new()),
            (SYMLINK, 0o777, 0, outside),
        ],
        entries: vec![(0, 0, ""), (0, 3, "link"), (0, 1, "a"), (2, 2, "file")],
        blocks: vec![(2, 0, 0, 0)],
        tree: None,
    };
    let download = async |change: fn(&mut Forged)| {
        let (mut forged, dir) = (valid.clone(), bench.unused_path());
        change(&mut forged);
        fs::write(&bench.objects()[0], forged.encode()).unwrap();
        (bench.key.download(save.id, &dir, &Progress::default()).await, dir)
    };
    let (result, dir) = download(|_| ()).await;
    assert_eq!((result, fs::read(dir.join("a/file")).unwrap()), (Ok(()), b"data".to_vec()));
    let (result, _) = download(|it| it.version = 3).await;
    assert!(matches!(&result, Err(FilesError::Invalid(why)) if why.contains("upgrade")), "{result:?}");

    let changes: &[fn(&mut Forged)] = &[
        |it| it.version = 0,
        |it| it.version = 2,
        |it| it.name = "another key",
        |it| it.save.id.sequence += 1,
        |it| it.tree = Some([&[253][..], &(1u64 << 40).to_le_bytes()].concat()),
        |it| it.entries.clear(),
        |it| it.entries[0].1 = 3,
        |it| it.entries[2].2 = "..",
        |it| it.entries[2].2 = "",
        |it| it.entries[2].2 = "link",
        |it| it.entries[3].2 = "../../dir/file",
        |it| it.entries[3].0 = 1,
        |it| it.entries[2].0 = 2,
        |it| it.entries[3].0 = 99,
        |it| it.entries[3].1 = 99,
        |it| it.entries.push((0, 1, "second name of a directory")),
        |it| it.nodes[2].1 = 0o4755,
        |it| it.nodes[2].2 = u64::MAX,
        |it| it.nodes[3].3.clear(),
        |it| it.blocks[0].0 = 3,
        |it| it.blocks[0].0 = 99,
        |it| it.blocks[0].1 = 1,
        |it| it.blocks[0].2 = 1,
        |it| it.blocks[0].3 = u32::MAX,
        |it| it.blocks.push((2, 0, 0, 0)),
    ];
    for (number, change) in changes.iter().enumerate() {
        let (result, dir) = download(*change).await;
        assert!(
            matches!(result, Err(FilesError::Damaged(_))) && !dir.exists(),
            "change {number}: {result:?}"
        );
    }
    assert_eq!(snapshot(&bench.dir), before);
}
