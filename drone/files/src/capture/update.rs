//! Matches a tracker's inodes with those of a catalog, and writes a capture into the catalog.

use crate::capture::cut::Cut;
use crate::capture::tracker::{Dirs, Id, ROOT, Tracker};
use crate::format::catalog::{Catalog, Inventory, Part, ROOT_ID, Record, SavedId};
use crate::format::chunk::{Chunk, Extent, Hash, hash};
use crate::format::tree::{Kind, Node, check_data};
use crate::store::error::{FilesError, Result};
use std::collections::{BTreeMap, BTreeSet, HashMap};

fn name_key(dir: SavedId, name: &[u8]) -> Hash {
    hash(&[&dir.to_le_bytes(), name].concat())
}

/// Gives each tracked inode the id that its path has in the last save, so that unchanged pages can be reused.
///
/// Marks each file for reading, unless its timestamps prove that it has not changed or moved since that save.
pub(crate) fn attach_by_path(tracker: &mut Tracker, catalog: &mut Catalog) -> Result<()> {
    let mut by_name = HashMap::with_capacity(catalog.totals.entries as usize);
    // The catalog's inodes, sorted by id. A node is taken out once it is matched.
    let mut unclaimed: Vec<(SavedId, Option<Node>)> = Vec::with_capacity(catalog.totals.entries as usize + 1);
    catalog.each_item(|item| match item.part {
        Part::Node { node, .. } => unclaimed.push((item.id, Some(node))),
        Part::Link { parent, name, .. } => drop(by_name.insert(name_key(parent, &name), item.id)),
        Part::Extent(_) => {}
    })?;
    tracker.changes.next_saved_id = unclaimed.last().map_or(ROOT_ID, |(id, _)| *id) + 1;
    let mut claim = |saved_id: SavedId| {
        let at = unclaimed.binary_search_by_key(&saved_id, |(id, _)| *id).ok()?;
        unclaimed[at].1.take()
    };
    tracker.changes.dirty = tracker.mirror.all_ids().collect();
    tracker.changes.dirty.iter().for_each(|&id| tracker.mirror[id].saved_id = None);
    tracker.mirror[ROOT].saved_id = Some(ROOT_ID);
    claim(ROOT_ID);
    let mut proven = BTreeSet::new();
    // The directories to visit, as (id, id in the catalog, whether it is known not to have moved since).
    let mut remaining = vec![(ROOT, ROOT_ID, true)];
    while let Some((dir, saved_dir, is_certain)) = remaining.pop() {
        let children = tracker.mirror.children(dir);
        let matches: Vec<(Id, SavedId)> =
            children.filter_map(|(name, id)| Some((id, *by_name.get(&name_key(saved_dir, name))?))).collect();
        for (id, saved_id) in matches {
            let is_free = tracker.mirror[id].saved_id.is_none();
            let Some(node) = is_free.then(|| claim(saved_id)).flatten() else { continue };
            tracker.mirror[id].saved_id = Some(saved_id);
            if tracker.mirror[id].kind() == Kind::Directory {
                // The directory was not renamed if it or its parent is unchanged: a rename touches both.
                let has_stayed = tracker.predates_baseline(id) || tracker.predates_baseline(dir);
                remaining.push((id, saved_id, is_certain && has_stayed));
            } else if is_certain && tracker.predates_baseline(id) && node == tracker.mirror[id].stamp.node {
                proven.insert(id);
            }
        }
    }
    tracker.changes.removed = unclaimed.iter().filter_map(|(id, node)| node.map(|_| *id)).collect();
    tracker.forget_baseline();
    let files = tracker
        .mirror
        .all_ids()
        .filter(|id| tracker.mirror[*id].kind() == Kind::File && !proven.contains(id));
    files.collect::<Vec<Id>>().into_iter().for_each(|id| tracker.mark_unread(id));
    Ok(())
}

/// Prepares the tracker for the last save's catalog, reloaded after a failed save. The inodes keep their ids
/// in it. All are marked as changed, and ids that no inode has are marked as removed.
pub(crate) fn attach_by_id(tracker: &mut Tracker, catalog: &mut Catalog) -> Result<()> {
    let mut unclaimed = BTreeSet::new();
    catalog.each_item(|item| _ = unclaimed.insert(item.id))?;
    tracker.changes.dirty = tracker.mirror.all_ids().collect();
    for saved_id in tracker.changes.dirty.iter().filter_map(|&id| tracker.mirror[id].saved_id) {
        unclaimed.remove(&saved_id);
    }
    tracker.changes.removed = unclaimed.into_iter().collect();
    Ok(())
}

/// Updates the catalog from the mirror and `contents`, passing new chunks to `store`. Returns true if
/// anything changed besides directory mtimes and empty SQLite logs. After an error, drop the catalog.
pub(crate) fn apply(
    tracker: &mut Tracker,
    catalog: &mut Catalog,
    mut contents: BTreeMap<Id, Box<[Cut]>>,
    mut store: impl FnMut(&mut Inventory, &Cut) -> Result<Chunk>,
) -> Result<bool> {
    let changes = &mut tracker.changes;
    let mut ids = std::mem::take(&mut changes.dirty);
    ids.extend(&changes.captured);
    for &id in &ids {
        tracker.mirror[id].saved_id.get_or_insert_with(|| {
            changes.next_saved_id += 1;
            changes.next_saved_id - 1
        });
    }
    let mut removed = std::mem::take(&mut changes.removed);
    let removed_logs = std::mem::take(&mut changes.removed_logs);
    let mut needs_save = false;
    removed.sort_unstable();
    for saved_id in removed {
        needs_save |= catalog
            .get(saved_id)?
            .is_some_and(|saved| saved.node.size > 0 || !removed_logs.contains(&saved_id));
        catalog.set(saved_id, None)?;
    }
    let mut ids: Vec<Id> = ids.into_iter().collect();
    ids.sort_unstable_by_key(|&id| tracker.mirror[id].saved_id);
    let mut dirs = Dirs::new(tracker.dir())?;
    for id in ids {
        let known = &tracker.mirror[id];
        let links =
            known.links.iter().map(|(dir, name)| Some((tracker.mirror[*dir].saved_id?, name.to_vec())));
        let Some((saved_id, mut links)) = known.saved_id.zip(links.collect::<Option<Vec<_>>>()) else {
            return Err(catalog_mismatch(tracker, id));
        };
        links.sort_unstable();
        let node = tracker.node_to_save(&mut dirs, id);
        let saved = catalog.get(saved_id)?;
        let saved_extents = saved.as_ref().map_or(&[][..], |saved| &saved.extents);
        let mut place = |cut: &Cut| {
            let known =
                cut.find(saved_extents).map(|it| it.chunk).or_else(|| catalog.inventory.find(&cut.hash));
            let chunk = known.map_or_else(|| store(&mut catalog.inventory, cut), Ok)?;
            Ok(Extent { position: cut.position, chunk })
        };
        let extents = match contents.remove(&id) {
            _ if node.kind != Kind::File => Vec::new(),
            Some(cuts) => cuts.iter().map(&mut place).collect::<Result<_>>()?,
            None if saved.as_ref().is_some_and(|saved| {
                saved.node == Node { mode: saved.node.mode, ..node } || tracker.changes.captured.contains(&id)
            }) =>
            {
                saved_extents.to_vec()
            }
            None => return Err(catalog_mismatch(tracker, id)),
        };
        let record = Record { node, target: tracker.mirror.target(id).to_vec(), links, extents };
        let is_empty_log = |it: &Record| known.is_sqlite_log && it.node.size == 0 && it.links == record.links;
        let is_idle = is_empty_log(&record) && saved.as_ref().is_none_or(is_empty_log);
        needs_save |= !is_idle && saved.as_ref().is_none_or(|saved| record.needs_save(saved));
        catalog.set(saved_id, Some(record))?;
    }
    tracker.changes.needs_save = false;
    if catalog.totals.entries != tracker.mirror.entries() as u64 {
        return Err(catalog_mismatch(tracker, ROOT));
    }
    check_data(catalog.totals.data_bytes).map(|()| needs_save)
}

/// Fails a save whose catalog disagrees with the tracker's inodes, and makes the next save read everything.
fn catalog_mismatch(tracker: &mut Tracker, id: Id) -> FilesError {
    let error = tracker.failed(id, std::io::Error::other("its listing is out of step with the last save"));
    tracker.restart();
    error
}
