//! Relays reads and writes of a template's code through a drone, since controllers cannot access the store.

use super::unavailable;
use crate::app::App;
use crate::drones::relayed_jobs::{RelayedJob, is_cut_off};
use crate::error::Failure;
use crate::files::jobs::{JOBS_DEADLINE, StoreDrones};
use holdfast_api::backend::message;
use holdfast_api::code::{
    CODE_OBJECT_BYTES_MAX, CodeJob, CodeReply, CodeResult, LISTED_OBJECTS_MAX, ObjectPiece, PIECE_BYTES_MAX,
};
use holdfast_api::files_socket::FilesFailure;
use holdfast_state::backends::{DroneRecord, DroneRows};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// The slowest drone-to-store throughput that a write's timeout allows for.
const STORE_BYTES_PER_SECOND_MIN: u64 = 128 << 10;
/// Maximum pages in a listing, so that a faulty drone cannot exhaust this controller's memory.
const LISTING_PAGES_MAX: usize = 64;

pub struct CodeRelay {
    app: App,
    template: String,
    drones: StoreDrones,
}

fn wrong_reply() -> FilesFailure {
    FilesFailure::Failed("its reply does not match the request".to_owned())
}

impl CodeRelay {
    /// Creates a relay through `drones`, which come from [`crate::files::status::store_drones`].
    pub fn new(app: &App, template: &str, store: &str, mut drones: DroneRows) -> Result<Self, Failure> {
        drones.retain(|(_, drone)| drone.scheduling().condition.mounts_code);
        let drones = StoreDrones::of(app, store, drones).map_err(|_| {
            unavailable(&format!("no connected drone mounts code and has the --files-store {store}"))
        })?;
        Ok(Self { app: app.clone(), template: template.to_owned(), drones })
    }

    /// Returns the bytes of `object` within `range` and its total size, or `None` if it does not exist.
    pub async fn get(&self, object: &str, range: Range<u64>) -> Result<Option<(Vec<u8>, u64)>, Failure> {
        self.with_any_drone(|drone| self.get_from(drone, object, range.clone())).await
    }

    /// Writes `object`, and returns once it is durable. `bytes` must not be empty.
    pub async fn put(&self, object: &str, bytes: &[u8]) -> Result<(), Failure> {
        self.with_any_drone(|drone| self.upload_via_drone(drone, object, bytes)).await
    }

    /// Returns the size of every object, by name.
    pub async fn list(&self) -> Result<BTreeMap<String, u64>, Failure> {
        self.with_any_drone(|drone| self.list_from(drone)).await
    }

    async fn with_any_drone<T, F>(&self, attempt: impl Fn(DroneRecord) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, FilesFailure>>,
    {
        let mut causes = Vec::new();
        for drone in self.drones.best() {
            match attempt(drone.clone()).await {
                Ok(done) => return Ok(done),
                Err(error) => causes.push(format!("drone {}: {}", drone.name, message(&error.to_string()))),
            }
        }
        Err(unavailable(&causes.join("; ")))
    }

    async fn run(&self, drone: &DroneRecord, job: CodeJob) -> CodeResult {
        let written_bytes = match &job {
            CodeJob::Put(piece) if piece.offset + piece.data.len() as u64 == piece.size => piece.size,
            _ => 0,
        };
        let timeout = JOBS_DEADLINE + Duration::from_secs(written_bytes / STORE_BYTES_PER_SECOND_MIN);
        let job = RelayedJob::new(drone, job, timeout);
        let result = job.run(&self.app.store, &self.app.sessions).await;
        result.unwrap_or_else(|| Err(FilesFailure::Failed("it is not connected".to_owned())))
    }

    async fn get_from(
        &self,
        drone: DroneRecord,
        object: &str,
        range: Range<u64>,
    ) -> Result<Option<(Vec<u8>, u64)>, FilesFailure> {
        let mut bytes = Vec::new();
        while bytes.len() <= CODE_OBJECT_BYTES_MAX {
            let start = range.start.saturating_add(bytes.len() as u64);
            let len = range.end.saturating_sub(start).min(PIECE_BYTES_MAX as u64);
            let job = CodeJob::Get { template: self.template.clone(), object: object.to_owned(), start, len };
            let (size, data) = match self.run(&drone, job).await {
                Ok(CodeReply::Object { size, data }) => (size, data),
                Ok(_) => return Err(wrong_reply()),
                Err(FilesFailure::NotFound(_)) => return Ok(None),
                Err(failure) => return Err(failure),
            };
            if data.len() as u64 != len.min(size.saturating_sub(start)) {
                return Err(wrong_reply());
            }
            bytes.extend(data);
            if start + len >= range.end.min(size) {
                return Ok(Some((bytes, size)));
            }
        }
        Err(FilesFailure::Failed(format!("the object has more than {CODE_OBJECT_BYTES_MAX} bytes")))
    }

    /// Uploads `object` through `drone`. Retries once if its session ends, as after a change of leader.
    async fn upload_via_drone(
        &self,
        drone: DroneRecord,
        object: &str,
        bytes: &[u8],
    ) -> Result<(), FilesFailure> {
        match self.put_pieces(&drone, object, bytes).await {
            Err(failure) if is_cut_off::<CodeJob>(&failure) => self.put_pieces(&drone, object, bytes).await,
            done => done,
        }
    }

    async fn put_pieces(&self, drone: &DroneRecord, object: &str, bytes: &[u8]) -> Result<(), FilesFailure> {
        let transfer: u64 = rand::random();
        for (index, data) in bytes.chunks(PIECE_BYTES_MAX).enumerate() {
            let piece = ObjectPiece {
                transfer,
                template: self.template.clone(),
                object: object.to_owned(),
                size: bytes.len() as u64,
                offset: (index * PIECE_BYTES_MAX) as u64,
                data: data.to_vec(),
            };
            self.run(drone, CodeJob::Put(piece)).await?;
        }
        Ok(())
    }

    async fn list_from(&self, drone: DroneRecord) -> Result<BTreeMap<String, u64>, FilesFailure> {
        let mut all = BTreeMap::<String, u64>::new();
        for _ in 0..LISTING_PAGES_MAX {
            let after = all.keys().next_back().cloned().unwrap_or_default();
            let job = CodeJob::List { template: self.template.clone(), after };
            let CodeReply::Listing(page) = self.run(&drone, job).await? else { return Err(wrong_reply()) };
            let is_last = page.len() < LISTED_OBJECTS_MAX;
            all.extend(page);
            if is_last {
                return Ok(all);
            }
        }
        Err(FilesFailure::Failed(format!("the code has more than {} objects", all.len())))
    }
}
