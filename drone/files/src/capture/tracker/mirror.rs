//! The inodes and names of a directory as they were last seen. This module does no IO.

use super::stamp::Stamp;
use crate::format::catalog::SavedId;
use crate::format::tree::Kind;
use crate::transfer::disk::Inode;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Index, IndexMut};
use std::sync::Arc;

/// An inode's index in a mirror. It is reused after the inode is removed.
pub(crate) type Id = u32;
pub(crate) const ROOT: Id = 0;

pub(crate) type Name = Arc<[u8]>;

pub(crate) struct Mirrored {
    pub inode: Inode,
    pub stamp: Stamp,
    /// The inode's links as (directory, name), sorted. A directory has at most one.
    pub links: SmallVec<(Id, Name), 1>,
    pub saved_id: Option<SavedId>,
    /// True if this directory must be listed again, since its entries may have changed without an event.
    pub needs_listing: bool,
    /// True if this file's metadata stamp was read while the backend was paused, and has not changed since.
    /// Its timestamp was already old enough then that any later write would change it.
    pub is_quiesced: bool,
    pub is_sqlite_log: bool,
}

impl Mirrored {
    fn new(inode: Inode, stamp: Stamp) -> Self {
        Self {
            inode,
            stamp,
            links: SmallVec::new(),
            saved_id: None,
            needs_listing: true,
            is_quiesced: false,
            is_sqlite_log: false,
        }
    }

    pub fn kind(&self) -> Kind {
        self.stamp.node.kind
    }
}

pub(crate) struct Mirror {
    inodes: Vec<Mirrored>,
    free: Vec<Id>,
    children: BTreeMap<(Id, Name), Id>,
    by_inode: HashMap<Inode, Id>,
    targets: HashMap<Id, Box<[u8]>>,
    /// Inodes that have lost their last name. They are kept briefly, since they may have been renamed.
    orphans: BTreeSet<Id>,
    /// The total length of all names and link targets.
    text_bytes: usize,
    /// Counts the names given to directories. If it grows during a scan, a directory was added or renamed.
    pub directory_links: u64,
}

impl Index<Id> for Mirror {
    type Output = Mirrored;

    fn index(&self, id: Id) -> &Mirrored {
        &self.inodes[id as usize]
    }
}

impl IndexMut<Id> for Mirror {
    fn index_mut(&mut self, id: Id) -> &mut Mirrored {
        &mut self.inodes[id as usize]
    }
}

impl Default for Mirror {
    fn default() -> Self {
        Self {
            inodes: vec![Mirrored::new((0, 0), Stamp::none())],
            free: Vec::new(),
            children: BTreeMap::new(),
            by_inode: HashMap::new(),
            targets: HashMap::new(),
            orphans: BTreeSet::new(),
            text_bytes: 0,
            directory_links: 0,
        }
    }
}

impl Mirror {
    pub fn entries(&self) -> usize {
        self.children.len()
    }

    /// Returns the number of inodes, including orphans (those that have lost their last name).
    pub(super) fn inode_count(&self) -> usize {
        self.inodes.len() - self.free.len()
    }

    pub fn text_bytes(&self) -> usize {
        self.text_bytes
    }

    /// Returns true if `id` is in use: the root, an inode with a name, or an orphan.
    pub(super) fn has(&self, id: Id) -> bool {
        id == ROOT
            || self.orphans.contains(&id)
            || self.inodes.get(id as usize).is_some_and(|it| !it.links.is_empty())
    }

    /// Iterates over the ids in use from `first` on, except those of inodes that have no name left.
    pub fn ids_from(&self, first: Id) -> impl Iterator<Item = Id> {
        (first..self.inodes.len() as Id).filter(|&id| id == ROOT || !self[id].links.is_empty())
    }

    /// Iterates over all ids in use, including those of inodes that have no name left.
    pub fn all_ids(&self) -> impl Iterator<Item = Id> {
        self.ids_from(ROOT).chain(self.orphans.iter().copied())
    }

    /// Looks up an inode. A different `kind` means that the inode number was reused.
    pub fn find(&self, inode: Inode, kind: Kind) -> Option<Id> {
        self.by_inode.get(&inode).copied().filter(|&id| self[id].kind() == kind)
    }

    pub fn child(&self, dir: Id, name: &Name) -> Option<Id> {
        self.children.get(&(dir, name.clone())).copied()
    }

    pub fn children(&self, dir: Id) -> impl Iterator<Item = (&Name, Id)> {
        let from = self.children.range((dir, Name::from([]))..);
        from.take_while(move |((parent, _), _)| *parent == dir).map(|((_, name), id)| (name, *id))
    }

    /// Returns the directories from below the root down to `dir`, or `None` if `dir` is unreachable.
    pub fn dirs_to(&self, mut dir: Id) -> Option<Vec<Id>> {
        let mut way = Vec::new();
        while dir != ROOT {
            way.push(dir);
            dir = self[dir].links.first()?.0;
        }
        way.reverse();
        Some(way)
    }

    /// Returns one of the inode's paths, beginning with `.`.
    pub fn path(&self, id: Id) -> Vec<u8> {
        let way = self.dirs_to(id).unwrap_or_default();
        let names = way.iter().map(|&id| &*self[id].links[0].1);
        std::iter::once(&b"."[..]).chain(names).collect::<Vec<_>>().join(&b'/')
    }

    /// Returns `dir` and all directories below it, each with its depth below `dir`.
    pub fn directories_below(&self, dir: Id) -> Vec<(Id, usize)> {
        let mut found = vec![(dir, 0)];
        let mut next = 0;
        while let Some(&(dir, depth)) = found.get(next) {
            let below = self.children(dir).filter(|(_, id)| self[*id].kind() == Kind::Directory);
            found.extend(below.map(|(_, id)| (id, depth + 1)));
            next += 1;
        }
        found
    }

    pub fn target(&self, id: Id) -> &[u8] {
        self.targets.get(&id).map_or(&[], |target| target)
    }

    pub(super) fn set_target(&mut self, id: Id, target: &[u8]) {
        self.text_bytes = self.text_bytes - self.target(id).len() + target.len();
        if target.is_empty() {
            self.targets.remove(&id);
        } else {
            self.targets.insert(id, target.into());
        }
    }

    /// Adds an inode, which the caller must then link.
    pub(super) fn add(&mut self, inode: Inode, stamp: Stamp) -> Id {
        let new = Mirrored::new(inode, stamp);
        let id = self.free.pop().unwrap_or(self.inodes.len() as Id);
        match self.inodes.get_mut(id as usize) {
            Some(free) => *free = new,
            None => self.inodes.push(new),
        }
        self.by_inode.insert(inode, id);
        id
    }

    /// Adds the unused `name` in `dir` for inode `id`. If `id` is a directory, it must have no other name,
    /// and must not contain `dir`.
    pub(super) fn link(&mut self, dir: Id, name: &Name, id: Id) {
        self.children.insert((dir, name.clone()), id);
        let link = (dir, name.clone());
        let at = self[id].links.partition_point(|other| *other < link);
        self[id].links.insert(at, link);
        self.directory_links += u64::from(self[id].kind() == Kind::Directory);
        self.orphans.remove(&id);
        self.text_bytes += name.len();
    }

    pub(super) fn unlink(&mut self, dir: Id, name: &Name) -> Option<Id> {
        let link = (dir, name.clone());
        let id = self.children.remove(&link)?;
        if let Ok(at) = self[id].links.binary_search(&link) {
            self[id].links.remove(at);
        }
        if self[id].links.is_empty() {
            self.orphans.insert(id);
        }
        self.text_bytes -= name.len();
        Some(id)
    }

    pub(super) fn first_orphan(&self) -> Option<Id> {
        self.orphans.first().copied()
    }

    /// Removes an inode that has no name and no children. Returns its id in the last save, if it has one.
    pub(super) fn remove(&mut self, id: Id) -> Option<SavedId> {
        self.orphans.remove(&id);
        self.set_target(id, b"");
        let gone = std::mem::replace(&mut self[id], Mirrored::new((0, 0), Stamp::none()));
        if self.by_inode.get(&gone.inode) == Some(&id) {
            self.by_inode.remove(&gone.inode);
        }
        self.free.push(id);
        gone.saved_id
    }
}
