//! Bodies of `/ctrl/join-tokens`, `/ctrl/machines` and `/machine`. Types that hold secrets lack `Debug`.

use holdfast_types::FieldError;
use holdfast_types::files::is_cluster_store;
use holdfast_types::machine::{MachineRole, check_machine_name};
use holdfast_types::names::check_name;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use utoipa::ToSchema;

/// Port of the API on a machine that has joined as a controller.
pub const API_PORT: u16 = 7101;
/// Port on which such a machine replicates.
pub const PEER_PORT: u16 = 7201;
/// The domain of a cluster that was given none. No public name ends in `.internal`. Programs of every version
/// treat it as any other domain, so `holdfast machines set-domain` replaces it without a restart.
pub const PLACEHOLDER_DOMAIN: &str = "holdfast.internal";
/// How long a join token can be valid, in milliseconds: up to a year.
pub const JOIN_TOKEN_LIFETIME_MS: RangeInclusive<u64> = 1..=365 * 24 * 60 * 60 * 1000;
/// How many controllers one join token can admit.
pub const JOIN_TOKEN_CONTROLLERS: RangeInclusive<u32> = 1..=8;
/// Length of a seed and of a probe's greeting: 32 bytes in hexadecimal.
pub const SEED_LENGTH: usize = 64;
/// Most ports that one check probes.
pub const PROBED_PORTS_MAX: usize = 4;
/// Raised by each release that adds a field to [`SharedSettings`]. A program of a lower level drops that
/// field, so a machine fetches the settings again after its upgrade.
pub const SETTINGS_LEVEL: u32 = 1;

/// POST `/ctrl/join-tokens`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CreateJoinToken {
    /// A unique name, for display and for the audit log.
    #[schema(pattern = "^[a-z0-9-]{1,45}$")]
    pub name: String,
    /// The roles that machines may take.
    #[schema(min_items = 1)]
    pub roles: BTreeSet<MachineRole>,
    /// How many machines may join as controllers; by default one. Only with the role `controller`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 8)]
    pub controllers: Option<u32>,
    /// Lifetime in milliseconds of cluster time; at most a year.
    #[schema(minimum = 1, maximum = 31_536_000_000u64)]
    pub expires_in_ms: u64,
}

impl CreateJoinToken {
    /// A token that admits one controller, if its roles include that one.
    pub fn new(name: impl Into<String>, roles: BTreeSet<MachineRole>, expires_in_ms: u64) -> Self {
        Self { name: name.into(), roles, controllers: None, expires_in_ms }
    }

    /// How many controllers it admits.
    pub fn controllers(&self) -> u32 {
        self.controllers.unwrap_or(self.roles.contains(&MachineRole::Controller).into())
    }

    /// Checks every field.
    pub fn check(&self) -> Result<(), FieldError> {
        check_name("name", &self.name)?;
        check_roles(&self.roles)?;
        if !JOIN_TOKEN_LIFETIME_MS.contains(&self.expires_in_ms) {
            let problem = format!("must be {JOIN_TOKEN_LIFETIME_MS:?}, got {}", self.expires_in_ms);
            return Err(FieldError::new("expires_in_ms", problem));
        }
        let problem = match self.controllers {
            Some(_) if !self.roles.contains(&MachineRole::Controller) => {
                "can only be given with the role controller".to_owned()
            }
            Some(number) if !JOIN_TOKEN_CONTROLLERS.contains(&number) => {
                format!("must be {JOIN_TOKEN_CONTROLLERS:?}, got {number}")
            }
            _ => return Ok(()),
        };
        Err(FieldError::new("controllers", problem))
    }
}

/// A join token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct JoinTokenInfo {
    /// Its name.
    pub name: String,
    /// The roles that machines may take.
    pub roles: BTreeSet<MachineRole>,
    /// How many more machines may join as controllers.
    pub controllers_left: u32,
    /// Remaining lifetime in milliseconds.
    pub expires_in_ms: u64,
}

/// A new join token.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct CreatedJoinToken {
    /// The argument of `holdfast join`: the controllers' addresses, the fingerprint of their CA, and a secret. It is shown only here.
    pub token: String,
    /// The rest.
    #[serde(flatten)]
    pub info: JoinTokenInfo,
}

/// All join tokens that have not expired.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenList {
    /// Sorted by name.
    pub join_tokens: Vec<JoinTokenInfo>,
}

/// A machine that has joined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct MachineInfo {
    /// Its name.
    pub name: String,
    /// The IP address with which it has joined.
    pub address: String,
    /// The programs that it runs.
    pub roles: BTreeSet<MachineRole>,
    /// Name of the join token that admitted it.
    pub join_token: String,
    /// Cluster time in milliseconds.
    pub joined_at: u64,
    /// Member id of its controller; absent if it has none, or if that is not a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<u64>,
    /// The `state` of its drone, as in the list of drones; absent if no such drone has registered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drone_state: Option<String>,
    /// Why its drone gets no backends, or none with files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drone_problem: Option<String>,
    /// What is wrong with the machine, as the verdict on the cluster's health says it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// Its last report to the responding controller; absent if there is no recent one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<MachineReport>,
}

/// POST `/machine/report`: what a machine has found out about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct MachineReport {
    /// The version of the shared settings that it has written.
    pub settings: SettingsVersion,
    /// Says which of the shared settings its version knows. It grows with each release that adds one.
    pub settings_level: u32,
    /// Whether its programs use those settings.
    pub is_applied: bool,
    /// The results of its own checks.
    pub problems: Vec<String>,
    /// The cluster's domains that the certificate of its proxy does not cover.
    pub missing_domains: Vec<String>,
    /// The `IP:PORT` at which its proxy serves HTTPS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_address: Option<String>,
}

/// The response to a report.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ReportReceipt {
    /// The version of the shared settings that this controller has.
    pub settings: SettingsVersion,
    /// When the next report is due, in milliseconds.
    pub next_in_ms: u64,
    /// The longest ttl of a key, in milliseconds. A restore must wait that long, also if its backup is older.
    pub max_ttl_ms: u64,
}

/// Tells versions of the shared settings apart. The greatest one spreads to all machines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct SettingsVersion {
    /// How many changes were made since `holdfast init`.
    pub number: u32,
    /// Random. It decides between two changes that were made at the same time.
    pub tie_breaker: u32,
}

/// All machines.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct MachineList {
    /// Sorted by name.
    pub machines: Vec<MachineInfo>,
}

/// Where a member of the cluster is reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ControllerAddresses {
    /// Its API.
    pub url: String,
    /// Its peer address.
    pub peer_addr: String,
    /// Whether its machine also runs a proxy, and so must reach backends.
    pub has_proxy: bool,
}

/// GET `/machine/join`: what a machine must know before it joins.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct JoinTerms {
    /// The join token of the request.
    pub token: JoinTokenInfo,
    /// The members.
    pub controllers: Vec<ControllerAddresses>,
    /// URL of the store for keys' files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_store: Option<String>,
    /// Whether its drone must be able to isolate backends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub isolates_backends: bool,
    /// Whether its proxy needs ports 80 and 53, because the cluster orders certificates.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub orders_certificates: bool,
}

/// POST `/machine/join`.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct JoinRequest {
    /// A random secret of the machine, from which both sides derive its tokens. A request with the same seed is a repetition.
    #[schema(pattern = "^[0-9a-f]{64}$")]
    pub seed: String,
    /// A unique name. The machine's drone is called `dr-NAME`.
    #[schema(pattern = "^[a-z0-9-]{1,42}$")]
    pub name: String,
    /// The IP address at which other machines reach it.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// The programs that it will run.
    #[schema(min_items = 1)]
    pub roles: BTreeSet<MachineRole>,
}

impl JoinRequest {
    /// Checks every field.
    pub fn check(&self) -> Result<(), FieldError> {
        check_random("seed", &self.seed)?;
        check_machine_name("name", &self.name)?;
        check_address(self.address)?;
        check_roles(&self.roles)
    }
}

/// POST `/machine/check`.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct JoinCheck {
    /// The request that the machine intends to make.
    pub join: JoinRequest,
    /// Ports at its address to which the controller connects. It sends nothing there.
    #[schema(max_items = 4)]
    pub ports: Vec<u16>,
    /// What the machine sends to whoever connects.
    #[schema(pattern = "^[0-9a-f]{64}$")]
    pub greeting: String,
}

impl JoinCheck {
    /// Checks every field.
    pub fn check(&self) -> Result<(), FieldError> {
        if self.ports.len() > PROBED_PORTS_MAX {
            return Err(FieldError::new("ports", format!("must have at most {PROBED_PORTS_MAX} items")));
        }
        check_random("greeting", &self.greeting)?;
        self.join.check()
    }
}

/// The machine would be admitted.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct JoinChecked {
    /// The ports from which the greeting did not arrive.
    pub unreachable_ports: Vec<u16>,
}

/// What holds for all machines. It is kept in a file on controllers' machines, never in the log.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SharedSettings {
    /// Raised by each change.
    #[serde(default)]
    pub version: SettingsVersion,
    /// New URLs are under this domain.
    pub domain: String,
    /// Every domain that the cluster has had or is about to get, oldest first. Empty while it has only had
    /// one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub all_domains: Vec<String>,
    /// How long a machine's certificates are valid, in milliseconds.
    pub certificate_lifetime_ms: u64,
    /// URL of the store for keys' files. With `cluster://`, each controller gets a directory for its copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_store: Option<String>,
    /// The stores that `holdfast files move` has left. A drone that still has one of them is switched to
    /// `files_store`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_stores: BTreeSet<String>,
    /// The store's `AWS_*` variables. A machine that is only a proxy does not get them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub store_variables: BTreeMap<String, String>,
    /// The CAs by which the store is verified, in PEM; by default those of each machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_ca: Option<String>,
    /// The number of the version in which the store's credentials were last replaced.
    #[serde(default)]
    pub store_rotated_in: u32,
    /// Where the hourly backup of keys' files goes. Only a controller's machine gets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_backup: Option<BackupStore>,
    /// Whether drones isolate backends; absent if that was never chosen for the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<IsolationSettings>,
}

/// The drones' `--isolate-backends` and `--allow-inbound`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct IsolationSettings {
    /// Whether new backends are isolated.
    pub is_on: bool,
    /// Networks in CIDR notation that reach backends' ports without a proxy.
    pub allow_inbound: Vec<String>,
    /// The number of the version in which this was last set.
    pub set_in: u32,
}

/// The store that `holdfast init --files-backup` names.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupStore {
    /// Its URL.
    pub url: String,
    /// Its `AWS_*` variables.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
    /// The CAs by which it is verified, in PEM; by default those of each machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// The number of the version in which its credentials were last replaced.
    #[serde(default)]
    pub rotated_in: u32,
}

impl SharedSettings {
    /// The cluster's name. A change of domain keeps it, since drones, templates and backends refer to it.
    pub fn cluster(&self) -> String {
        connect_host(self.all_domains.first().unwrap_or(&self.domain))
    }

    /// The domains that are served, the current one first.
    pub fn domains(&self) -> Vec<String> {
        let others = self.all_domains.iter().filter(|domain| **domain != self.domain);
        std::iter::once(&self.domain).chain(others).cloned().collect()
    }

    /// Whether the controllers keep the files.
    pub fn has_built_in_store(&self) -> bool {
        self.files_store.as_deref().is_some_and(is_cluster_store)
    }

    /// Whether the drone of a machine that joins isolates backends, unless its operator chooses otherwise.
    pub fn isolates_backends(&self) -> bool {
        self.isolation.as_ref().is_none_or(|isolation| isolation.is_on)
    }

    /// Removes the credentials that a machine with these roles does not need.
    pub fn restrict_to(&mut self, roles: &BTreeSet<MachineRole>) {
        if roles.contains(&MachineRole::Controller) {
            return;
        }
        self.files_backup = None;
        if !roles.contains(&MachineRole::Drone) {
            self.store_variables.clear();
            self.store_ca = None;
        }
    }
}

/// A certificate authority.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct CaFiles {
    /// Its certificate, in PEM. During a rotation that of the next or the previous CA follows.
    pub certificate: String,
    /// Its private key, in PEM, followed by that of the next CA.
    pub key: String,
}

/// The certificate authorities of a cluster. They are separate so that no certificate is accepted for another purpose.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct ClusterCas {
    /// Signs the certificates of controllers' APIs.
    pub api: CaFiles,
    /// Signs those that controllers show each other.
    pub peer: CaFiles,
    /// Signs those of proxies, and can sign only names under the cluster's domains.
    pub proxy: CaFiles,
}

/// What a machine gets when it joins, and after each change.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct Joined {
    /// What it needs for its settings files.
    pub settings: SharedSettings,
    /// Certificates of the proxies' CAs, in PEM. The first one signs.
    pub proxy_ca: String,
    /// The same for the API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_ca: Option<String>,
    /// Only for a controller, which signs its own certificates and admits other machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cas: Option<ClusterCas>,
}

/// GET `/machine/self`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct MachineStatus {
    /// The machine whose token the request has.
    pub machine: MachineInfo,
    /// The URLs of the members.
    pub controllers: Vec<String>,
}

/// POST `/machine/certificate`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct CertificateRequest {
    /// An uncompressed point on the curve P-256, in hexadecimal.
    #[schema(pattern = "^04[0-9a-f]{128}$")]
    pub public_key: String,
}

/// A certificate for a proxy.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct SignedCertificate {
    /// The certificate and that of its CA, in PEM.
    pub chain: String,
}

/// The host in the URLs of connects under a domain.
pub fn connect_host(domain: &str) -> String {
    format!("connect.{domain}")
}

/// Checks that other machines could reach a machine at this address.
pub fn check_address(address: IpAddr) -> Result<(), FieldError> {
    let is_special = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some(),
    };
    if is_special || address.is_unspecified() || address.is_multicast() {
        let problem = format!("must be an IP address at which other machines reach this one, got {address}");
        return Err(FieldError::new("address", problem));
    }
    Ok(())
}

fn check_roles(roles: &BTreeSet<MachineRole>) -> Result<(), FieldError> {
    if roles.is_empty() { Err(FieldError::new("roles", "must not be empty")) } else { Ok(()) }
}

fn check_random(field: &'static str, text: &str) -> Result<(), FieldError> {
    if text.len() == SEED_LENGTH && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return Ok(());
    }
    Err(FieldError::new(field, format!("must be {SEED_LENGTH} lower-case hexadecimal digits")))
}
