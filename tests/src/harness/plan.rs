//! What a test's cluster is to be like.

use super::cluster::Cluster;
use super::machine::FileSystem;
use std::path::{Path, PathBuf};

/// The lease of a test that names none: nothing is renewed or expires in it, and a drone can be chosen for new backends
/// although its last heartbeat is seconds old.
pub const NO_EXPIRY: &str = "renew=30s,soft=40s,hard=50s,expiry=60s";
/// Election time-out of a test in which leadership moves only by hand-over. No one stands within 1.6 times as long.
const NO_ELECTIONS: &str = "3s";

/// What is wrong with a clock.
#[derive(Debug, Clone)]
pub(super) enum Clock {
    /// The wall clock is off by this.
    Offset(String),
    /// All clocks run at this rate.
    Rate(String),
    /// The wall clock is off by what this file says.
    File(PathBuf),
}

/// Whose clock is wrong.
#[derive(Debug, Clone, Copy)]
pub(super) enum Who {
    Controller(usize),
    Drone(usize),
}

/// Where the drones save their keys' files.
#[derive(Debug, Clone)]
pub(super) enum FilesStore {
    /// In the cluster's directory.
    Local,
    Url(String),
}

/// Where each controller has its `--files-dir`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FilesDirs {
    /// On the disk that has its data directory.
    Shared,
    OwnDisks,
}

/// Index of a controller, its data directory and what is added to its environment.
type ControllerDisk = (usize, PathBuf, Vec<(String, String)>);

/// Describes a cluster; [`ClusterBuilder::start`] starts it.
#[derive(Debug, Clone)]
pub struct ClusterBuilder {
    pub(super) controllers: usize,
    pub(super) drones: usize,
    pub(super) lease: String,
    pub(super) max_ttl_ms: Option<u64>,
    pub(super) election_timeout: String,
    pub(super) proxied_drones: bool,
    pub(super) default_cluster: bool,
    pub(super) clocks: Vec<(Who, Clock)>,
    pub(super) controller_flags: Vec<(String, String)>,
    /// Each for the drone of that index, or for all.
    pub(super) drone_env: Vec<(Option<usize>, String, String)>,
    pub(super) files_store: Option<FilesStore>,
    pub(super) files_dirs: Option<FilesDirs>,
    pub(super) name: String,
    pub(super) is_dir_public: bool,
    pub(super) tls: bool,
    pub(super) tokens: bool,
    pub(super) disks: Vec<ControllerDisk>,
    pub(super) controller_machines: Option<FileSystem>,
    pub(super) drone_machines: Option<FileSystem>,
    pub(super) formed: bool,
}

impl Default for ClusterBuilder {
    fn default() -> Self {
        Self {
            controllers: 3,
            drones: 1,
            lease: NO_EXPIRY.to_owned(),
            max_ttl_ms: None,
            election_timeout: "500ms".to_owned(),
            proxied_drones: false,
            default_cluster: true,
            clocks: Vec::new(),
            controller_flags: Vec::new(),
            drone_env: Vec::new(),
            files_store: None,
            files_dirs: None,
            name: "test.local:9090".to_owned(),
            is_dir_public: false,
            tls: false,
            tokens: false,
            disks: Vec::new(),
            controller_machines: None,
            drone_machines: None,
            formed: true,
        }
    }
}

impl ClusterBuilder {
    /// How many controllers (3).
    #[must_use]
    pub fn controllers(mut self, count: usize) -> Self {
        self.controllers = count;
        self
    }

    /// How many drones (1): `dr-0`, `dr-1`, …
    #[must_use]
    pub fn drones(mut self, count: usize) -> Self {
        self.drones = count;
        self
    }

    /// Lease durations of the cluster ([`NO_EXPIRY`]), in the form of `cluster init --lease`.
    #[must_use]
    pub fn lease(mut self, lease: &str) -> Self {
        self.lease = lease.to_owned();
        self
    }

    /// The longest ttl of a key.
    #[must_use]
    pub fn max_ttl_ms(mut self, max_ttl_ms: u64) -> Self {
        self.max_ttl_ms = Some(max_ttl_ms);
        self
    }

    /// Election time-out, in the form of `--election-timeout` (500ms); empty: the controllers' own default.
    #[must_use]
    pub fn election_timeout(mut self, duration: &str) -> Self {
        self.election_timeout = duration.to_owned();
        self
    }

    /// No controller is elected by time-out, however busy the machine is. For tests that name the leader or count terms.
    #[must_use]
    pub fn no_elections(self) -> Self {
        self.election_timeout(NO_ELECTIONS)
    }

    /// A flag for all controllers.
    #[must_use]
    pub fn controller_flag(mut self, flag: &str, value: &str) -> Self {
        self.controller_flags.push((flag.to_owned(), value.to_owned()));
        self
    }

    /// An environment variable for all drones.
    #[must_use]
    pub fn drone_env(mut self, name: &str, value: &str) -> Self {
        self.drone_env.push((None, name.to_owned(), value.to_owned()));
        self
    }

    /// An environment variable for one drone. It replaces one that was given earlier.
    #[must_use]
    pub fn drone_env_at(mut self, index: usize, name: &str, value: &str) -> Self {
        self.drone_env.push((Some(index), name.to_owned(), value.to_owned()));
        self
    }

    /// All drones save keys' files in one `file://` store, the directory `store` of [`Cluster::dir`].
    #[must_use]
    pub fn files(mut self) -> Self {
        self.files_store = Some(FilesStore::Local);
        self
    }

    /// All drones save keys' files in this store. For S3 the variables must include credentials, or a drone would ask the cloud's
    /// metadata address for some.
    #[must_use]
    pub fn files_store(mut self, url: &str, variables: &[(String, String)]) -> Self {
        self.files_store = Some(FilesStore::Url(url.to_owned()));
        variables.iter().fold(self, |plan, (name, value)| plan.drone_env(name, value))
    }

    /// Each controller has a `--files-dir`, on the disk of its data directory.
    #[must_use]
    pub fn files_dirs(mut self) -> Self {
        self.files_dirs = Some(FilesDirs::Shared);
        self
    }

    /// As [`Self::files_dirs`], and all drones save keys' files in `cluster://`.
    #[must_use]
    pub fn built_in_files(self) -> Self {
        self.files_dirs().files_store("cluster://", &[])
    }

    /// As [`Self::built_in_files`], but each controller has a machine whose disk holds only its
    /// `--files-dir`, and so can fail while the log works. The test must ask
    /// [`lacks_machines`](super::lacks_machines) first.
    #[must_use]
    pub fn built_in_files_on_own_disks(self) -> Self {
        Self { files_dirs: Some(FilesDirs::OwnDisks), ..self.built_in_files() }
    }

    /// The name of the cluster that the drones serve. Drones on the machine's container engine need one that no other test has,
    /// or they would end each other's containers.
    #[must_use]
    pub fn name(mut self, name: &str) -> Self {
        self.name = name.to_owned();
        self
    }

    /// Backends of any user can reach their directories by absolute paths, even if the repository is in a private directory.
    #[must_use]
    pub fn public_dir(mut self) -> Self {
        self.is_dir_public = true;
        self
    }

    /// All connections are encrypted: see `Cluster::certificates`.
    #[must_use]
    pub fn tls(mut self) -> Self {
        self.tls = true;
        self
    }

    /// Access tokens are needed everywhere. The test is the administrator, and each drone has a token that is for it alone.
    #[must_use]
    pub fn tokens(mut self) -> Self {
        self.tokens = true;
        self
    }

    /// A controller keeps its data in `dir`, and runs with these environment variables.
    #[must_use]
    pub fn controller_disk(mut self, index: usize, dir: &Path, env: Vec<(String, String)>) -> Self {
        self.disks.push((index, dir.to_owned(), env));
        self
    }

    /// Each controller has a machine whose power can be cut. The test must ask
    /// [`lacks_machines`](super::lacks_machines) first.
    #[must_use]
    pub fn controller_machines(mut self, file_system: FileSystem) -> Self {
        self.controller_machines = Some(file_system);
        self
    }

    /// As [`Self::controller_machines`], for the drones.
    #[must_use]
    pub fn drone_machines(mut self, file_system: FileSystem) -> Self {
        self.drone_machines = Some(file_system);
        self
    }

    /// The controllers are left waiting: the test forms the cluster. Only without drones.
    #[must_use]
    pub fn waiting(mut self) -> Self {
        self.formed = false;
        self.drones(0)
    }

    /// Each drone reaches the controllers only through its own proxies: `Cluster::links`.
    #[must_use]
    pub fn proxied_drones(mut self) -> Self {
        self.proxied_drones = true;
        self
    }

    /// Controllers have no `--default-cluster`.
    #[must_use]
    pub fn no_default_cluster(mut self) -> Self {
        self.default_cluster = false;
        self
    }

    /// Moves a controller's wall clock (`+3650d`); needs libfaketime.
    #[must_use]
    pub fn controller_clock(mut self, index: usize, offset: &str) -> Self {
        self.clocks.push((Who::Controller(index), Clock::Offset(offset.to_owned())));
        self
    }

    /// Lets all clocks of a controller run at another rate (`1.2`).
    #[must_use]
    pub fn controller_rate(mut self, index: usize, rate: &str) -> Self {
        self.clocks.push((Who::Controller(index), Clock::Rate(rate.to_owned())));
        self
    }

    /// Moves a drone's wall clock.
    #[must_use]
    pub fn drone_clock(mut self, index: usize, offset: &str) -> Self {
        self.clocks.push((Who::Drone(index), Clock::Offset(offset.to_owned())));
        self
    }

    /// Lets all clocks of a drone, and of its guards, run at another rate (`1.05`).
    #[must_use]
    pub fn drone_rate(mut self, index: usize, rate: &str) -> Self {
        self.clocks.push((Who::Drone(index), Clock::Rate(rate.to_owned())));
        self
    }

    /// Lets a drone's wall clock follow a file that the test writes.
    #[must_use]
    pub fn drone_clock_file(mut self, index: usize, file: &Path) -> Self {
        self.clocks.push((Who::Drone(index), Clock::File(file.to_owned())));
        self
    }

    /// Starts everything, forms the cluster, and waits until each controller serves and each drone can be scheduled to.
    pub async fn start(self) -> Cluster {
        Cluster::start(self).await
    }
}
