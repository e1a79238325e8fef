use super::*;
use crate::format::chunk::{BLOCK_BYTES, Object, hash};
use crate::format::tree::{Kind, Node};
use holdfast_types::files::{Generation, SaveId};
use proptest::prelude::*;
use std::collections::HashMap;

/// A catalog, and the pages that it has stored.
#[derive(Default)]
struct Stored {
    catalog: Catalog,
    pages: HashMap<crate::format::chunk::Hash, Vec<u8>>,
    index: Vec<Chunk>,
}

fn add_chunk(inventory: &mut Inventory, data: &[u8]) -> Chunk {
    let save = SaveId { generation: Generation::default(), sequence: 1 };
    let slot = inventory.add_object(Object { save, part: 1, start: 0, len: 0 });
    let len = data.len() as u32;
    let chunk = Chunk { hash: hash(data), len, slot, offset: 0, stored_len: len };
    inventory.add_chunk(&chunk);
    chunk
}

impl Stored {
    fn file(&mut self, id: SavedId, blocks: u64) -> Record {
        let chunk = self.catalog.inventory.find(&hash(b"data"));
        let chunk = chunk.unwrap_or_else(|| add_chunk(&mut self.catalog.inventory, b"data"));
        let node = Node { kind: Kind::File, size: blocks * BLOCK_BYTES as u64, ..Node::directory(0o600, 0) };
        let extents =
            (0..blocks).map(|block| Extent { position: block * BLOCK_BYTES as u64, chunk }).collect();
        let links = if id == ROOT_ID { vec![] } else { vec![(ROOT_ID, format!("{id:050}").into())] };
        Record { node, target: Vec::new(), links, extents }
    }

    /// Returns the number of pages that were written.
    fn write(&mut self) -> usize {
        let mut written = 0;
        let store = |inventory: &mut Inventory, page: &[u8]| {
            written += 1;
            assert!((1..=PAGE_BYTES_MAX).contains(&page.len()));
            self.pages.insert(hash(page), page.to_vec());
            Ok(add_chunk(inventory, page))
        };
        self.index = self.catalog.write_pages(store).unwrap();
        self.catalog.inventory.sweep();
        written
    }

    fn reload(&mut self) {
        let mut pages = Pages { index: Vec::new(), leaves: Vec::new() };
        for page in &self.index {
            let leaves: Vec<Chunk> = decode_page(&self.pages[&page.hash]).unwrap();
            pages.index.push((*page, leaves.len()));
            pages.leaves.extend(leaves.into_iter().map(|leaf| (leaf, self.pages[&leaf.hash].clone())));
        }
        self.catalog = pages.into_catalog(&self.catalog.inventory.objects()).unwrap();
    }
}

#[test]
fn a_change_writes_one_leaf_and_one_index_page_and_deletions_free_the_rest() {
    let mut stored = Stored::default();
    for id in 0..20_000 {
        let record = stored.file(id, 1);
        stored.catalog.set(id, Some(record)).unwrap();
    }
    assert!(stored.write() > 500 && stored.index.len() > 5);
    stored.reload();
    let mut record = stored.catalog.get(12_345).unwrap().unwrap();
    record.node.mode = 0o644;
    stored.catalog.set(12_345, Some(record)).unwrap();
    assert_eq!((stored.write(), stored.write()), (2, 0));
    (0..20_000).filter(|id| id % 1_000 != 0).for_each(|id| stored.catalog.set(id, None).unwrap());
    stored.write();
    assert!(stored.catalog.inventory.objects().iter().flatten().count() <= 5);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_catalog_and_its_pages_hold_what_was_set(
        rounds in prop::collection::vec(
            prop::collection::vec((1..60u64, prop::option::of(prop_oneof![4 => 0..3u64, 1 => 0..3_000u64])), 0..30),
            1..8,
        ),
    ) {
        let mut stored = Stored::default();
        let mut expected = BTreeMap::new();
        for (number, round) in rounds.into_iter().enumerate() {
            for (id, blocks) in round.into_iter().chain([(ROOT_ID, Some(0))]) {
                let record = blocks.map(|blocks| stored.file(id, blocks));
                stored.catalog.set(id, record.clone()).unwrap();
                expected.insert(id, record);
            }
            stored.write();
            if number % 3 != 1 {
                stored.reload();
            }
            for (id, record) in &expected {
                prop_assert_eq!(&stored.catalog.get(*id).unwrap(), record);
            }
            let extents: usize = expected.values().flatten().map(|record| record.extents.len()).sum();
            prop_assert_eq!(stored.catalog.totals.extents, extents);
        }
    }
}
