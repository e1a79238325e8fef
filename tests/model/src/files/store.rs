//! The store: manifests, each with the one object of data that was uploaded with it.

use holdfast_types::files::{Generation, Save, SaveId, SaveKind};

use super::state::Writes;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Manifest {
    /// Its `bytes` are its [`Writes`].
    pub save: Save,
    /// The save that it keeps as history, until that has expired.
    pub parent: Option<SaveId>,
    /// The saves whose objects have its newest data and its older data.
    pub needs: [Option<SaveId>; 2],
    pub is_corrupt: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Store {
    /// Sorted by id.
    pub manifests: Vec<Manifest>,
    /// Uploads that their writers have given up.
    pub in_flight: Vec<Manifest>,
}

pub(super) fn writes_of(save: Option<Save>) -> Writes {
    save.map_or(0, |save| save.bytes)
}

impl Store {
    pub fn get(&self, id: SaveId) -> Option<&Manifest> {
        self.manifests.iter().find(|it| it.save.id == id)
    }

    pub fn largest(&self) -> Option<Save> {
        self.manifests.last().map(|it| it.save)
    }

    pub fn put(&mut self, manifest: Manifest) {
        let at = self.manifests.partition_point(|it| it.save.id < manifest.save.id);
        self.manifests.insert(at, manifest);
    }

    /// The save and those whose objects it needs.
    fn objects(&self, id: SaveId) -> impl Iterator<Item = SaveId> {
        self.get(id).map_or([None; 2], |it| it.needs).into_iter().flatten().chain([id])
    }

    pub fn can_download(&self, id: SaveId) -> bool {
        self.objects(id).all(|id| self.get(id).is_some_and(|it| !it.is_corrupt))
    }

    /// The save that `head` keeps as history.
    pub fn kept_by(&self, head: SaveId) -> Option<SaveId> {
        self.get(head)?.parent
    }

    /// The objects that a save and its history need.
    pub fn needed_by(&self, head: SaveId) -> Vec<SaveId> {
        [head].into_iter().chain(self.kept_by(head)).flat_map(|id| self.objects(id)).collect()
    }

    /// A manifest with the content of `from`, or an empty one.
    pub fn copy(
        &self,
        generation: Generation,
        kind: SaveKind,
        parent: Option<SaveId>,
        from: Option<&Manifest>,
    ) -> Manifest {
        // A writer's wall clock puts each of its attempts after the earlier ones.
        let attempts = self.manifests.iter().chain(&self.in_flight).map(|it| it.save.id);
        let id = SaveId::next(generation, attempts.filter(|id| id.generation == generation).max(), 0);
        let save = Save { id, kind, as_of_ms: 0, bytes: writes_of(from.map(|it| it.save)), files: 0 };
        let needs = from.map_or([None; 2], |it| it.needs);
        Manifest { save, parent, needs, is_corrupt: false }
    }

    /// The manifest of a directory after a backend's end.
    pub fn capture(
        &self,
        generation: Generation,
        parent: Option<SaveId>,
        writes: Writes,
        reuses: bool,
    ) -> Manifest {
        let mut manifest = self.copy(generation, SaveKind::End, parent, None);
        let reused = parent.filter(|_| reuses).and_then(|id| self.get(id)?.needs[0]);
        manifest.needs = [Some(manifest.save.id), reused];
        manifest.save.bytes = writes;
        manifest
    }
}
