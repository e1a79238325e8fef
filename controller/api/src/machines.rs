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
/// Port for Raft replication on a controller's machine.
pub const PEER_PORT: u16 = 7201;
/// The default domain of a cluster. It cannot collide with a public name, since `.internal` is reserved. No
/// release treats it specially, so `holdfast machines set-domain` can replace it without a restart.
pub const PLACEHOLDER_DOMAIN: &str = "holdfast.internal";
/// How long a join token can be valid, in milliseconds: up to a year.
pub const JOIN_TOKEN_LIFETIME_MS: RangeInclusive<u64> = 1..=365 * 24 * 60 * 60 * 1000;
/// How many controllers one join token can admit.
pub const JOIN_TOKEN_CONTROLLERS: RangeInclusive<u32> = 1..=8;
/// Length of [`JoinRequest::seed`] and of [`JoinCheck::greeting`]: 32 bytes in hexadecimal.
pub const SEED_LENGTH: usize = 64;
/// Maximum number of a joining machine's ports that one [`JoinCheck`] probes.
pub const PROBED_PORTS_MAX: usize = 4;
/// The schema version of [`SharedSettings`], raised with each new field. A machine fetches the settings again
/// when an upgrade raises this, since the older program dropped the fields that it did not know.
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
    /// Creates a request for a join token. If `roles` includes `controller`, it admits one controller.
    pub fn new(name: impl Into<String>, roles: BTreeSet<MachineRole>, expires_in_ms: u64) -> Self {
        Self { name: name.into(), roles, controllers: None, expires_in_ms }
    }

    /// Returns how many controllers the token admits.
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
    /// The join token's name.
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
    /// The join token's name, roles and lifetime.
    #[serde(flatten)]
    pub info: JoinTokenInfo,
}

/// All join tokens that have not expired.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenList {
    /// The join tokens, sorted by name.
    pub join_tokens: Vec<JoinTokenInfo>,
}

/// A machine that has joined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct MachineInfo {
    /// The machine's name.
    pub name: String,
    /// The IP address with which the machine joined.
    pub address: String,
    /// The programs that the machine runs.
    pub roles: BTreeSet<MachineRole>,
    /// The name of the join token that admitted the machine.
    pub join_token: String,
    /// When the machine joined, in milliseconds of cluster time.
    pub joined_at: u64,
    /// The member id of the machine's controller; absent if it runs no controller that is a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<u64>,
    /// The `state` of the machine's drone, as in the list of drones; absent if no such drone has registered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drone_state: Option<String>,
    /// Why the machine's drone gets no backends, or none with files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drone_problem: Option<String>,
    /// The machine's problems, worded as in the cluster's health report.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// The machine's last report to the responding controller; absent if there is no recent one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<MachineReport>,
}

/// POST `/machine/report`: a machine's report on its own state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct MachineReport {
    /// The version of the shared settings that the machine has written to disk.
    pub settings: SettingsVersion,
    /// The schema version of the shared settings that the machine supports. Each new setting raises it.
    pub settings_level: u32,
    /// Whether the machine's programs are running with those settings.
    pub is_applied: bool,
    /// The problems found by the machine's self-checks.
    pub problems: Vec<String>,
    /// The cluster's domains that the certificate of the machine's proxy does not cover.
    pub missing_domains: Vec<String>,
    /// The `IP:PORT` at which the machine's proxy serves HTTPS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_address: Option<String>,
}

/// The response to POST `/machine/report`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ReportReceipt {
    /// The version of the shared settings that this controller has.
    pub settings: SettingsVersion,
    /// When the next report is due, in milliseconds.
    pub next_in_ms: u64,
    /// The cluster's cap on a key's ttl, in milliseconds. A controller's machine records it for restores: a
    /// restored cluster must wait this long before it grants keys, and its backup may have an older value.
    pub max_ttl_ms: u64,
}

/// A version of the shared settings. The highest version propagates to all machines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct SettingsVersion {
    /// How many changes were made since `holdfast init`.
    pub number: u32,
    /// A random number that orders two concurrent changes.
    pub tie_breaker: u32,
}

/// All machines.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct MachineList {
    /// The machines, sorted by name.
    pub machines: Vec<MachineInfo>,
}

/// The addresses of a cluster member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ControllerAddresses {
    /// The URL of the member's API.
    pub url: String,
    /// The member's peer address.
    pub peer_addr: String,
    /// Whether the member's machine also runs a proxy, and so must reach backends.
    pub has_proxy: bool,
}

/// GET `/machine/join`: the information that a machine needs before it joins.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct JoinTerms {
    /// The join token of the request.
    pub token: JoinTokenInfo,
    /// The cluster's controllers.
    pub controllers: Vec<ControllerAddresses>,
    /// URL of the store for keys' files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_store: Option<String>,
    /// Whether the joining machine's drone must be able to isolate backends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub isolates_backends: bool,
    /// Whether the joining machine's proxy needs ports 80 and 53, because the cluster orders certificates.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub orders_certificates: bool,
}

/// POST `/machine/join`.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct JoinRequest {
    /// The machine's random secret, from which both sides derive its tokens. A retry uses the same seed.
    #[schema(pattern = "^[0-9a-f]{64}$")]
    pub seed: String,
    /// A unique name. The machine's drone is called `dr-NAME`.
    #[schema(pattern = "^[a-z0-9-]{1,42}$")]
    pub name: String,
    /// The IP address at which other machines reach this machine.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// The programs that the machine will run.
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
    /// The machine's ports that the controller should probe. It only connects and reads.
    #[schema(max_items = 4)]
    pub ports: Vec<u16>,
    /// The text that the machine sends on each of those ports, to identify itself.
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

/// The response to POST `/machine/check` if the machine would be admitted.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct JoinChecked {
    /// The probed ports on which the controller did not receive the joining machine's `greeting`.
    pub unreachable_ports: Vec<u16>,
}

/// Settings for all machines. They are stored in a file on the controllers' machines, never in the log.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SharedSettings {
    /// The version of the settings, which each change raises.
    #[serde(default)]
    pub version: SettingsVersion,
    /// The domain under which new URLs are issued.
    pub domain: String,
    /// Every domain that the cluster has had or is about to get, oldest first. Empty if there is only one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub all_domains: Vec<String>,
    /// How long a machine's certificates are valid, in milliseconds.
    pub certificate_lifetime_ms: u64,
    /// URL of the store for keys' files. With `cluster://`, each controller gets a directory for its copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_store: Option<String>,
    /// The stores abandoned by `holdfast files move`. A drone that still uses one switches to `files_store`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_stores: BTreeSet<String>,
    /// The store's `AWS_*` variables. A machine that is only a proxy does not get them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub store_variables: BTreeMap<String, String>,
    /// The CAs that verify the store's certificate, in PEM; by default each machine's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_ca: Option<String>,
    /// The settings version in which the store's credentials were last replaced.
    #[serde(default)]
    pub store_rotated_in: u32,
    /// The target of the hourly backup of keys' files. Only a controller's machine receives it.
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
    /// The settings version in which isolation was last set.
    pub set_in: u32,
}

/// The store that `holdfast init --files-backup` names.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupStore {
    /// The backup store's URL.
    pub url: String,
    /// The backup store's `AWS_*` variables.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
    /// The CAs that verify the backup store's certificate, in PEM; by default each machine's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// The settings version in which the backup store's credentials were last replaced.
    #[serde(default)]
    pub rotated_in: u32,
}

impl SharedSettings {
    /// Returns the cluster's name. It survives a domain change, since drones and templates refer to it.
    pub fn cluster(&self) -> String {
        connect_host(self.all_domains.first().unwrap_or(&self.domain))
    }

    /// Returns the served domains, the current one first.
    pub fn domains(&self) -> Vec<String> {
        let others = self.all_domains.iter().filter(|domain| **domain != self.domain);
        std::iter::once(&self.domain).chain(others).cloned().collect()
    }

    /// Returns whether the controllers themselves store the keys' files.
    pub fn has_built_in_store(&self) -> bool {
        self.files_store.as_deref().is_some_and(is_cluster_store)
    }

    /// Returns whether a joining machine's drone isolates backends by default.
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
    /// The CA's certificate, in PEM. During a rotation, the next or previous CA's certificate follows it.
    pub certificate: String,
    /// The CA's private key, in PEM. During a rotation, the next CA's key follows it.
    pub key: String,
}

/// The certificate authorities of a cluster. They are separate so that no certificate is accepted for another purpose.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct ClusterCas {
    /// Signs the certificates of controllers' APIs.
    pub api: CaFiles,
    /// Signs the certificates that controllers present to each other.
    pub peer: CaFiles,
    /// Signs the proxies' certificates. It is constrained to names under the cluster's domains.
    pub proxy: CaFiles,
}

/// The settings and CAs that a machine receives when it joins, and after each change.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct Joined {
    /// The shared settings, from which the machine writes its settings files.
    pub settings: SharedSettings,
    /// Certificates of the proxies' CAs, in PEM. The first one signs.
    pub proxy_ca: String,
    /// Certificates of the API's CAs, in PEM. The first one signs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_ca: Option<String>,
    /// The CAs with their private keys. Sent only to controllers, which sign certificates and admit machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cas: Option<ClusterCas>,
}

/// GET `/machine/self`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct MachineStatus {
    /// The machine whose token authenticated the request.
    pub machine: MachineInfo,
    /// The URLs of the members.
    pub controllers: Vec<String>,
}

/// POST `/machine/certificate`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct CertificateRequest {
    /// The proxy's public key: an uncompressed P-256 point, in hexadecimal.
    #[schema(pattern = "^04[0-9a-f]{128}$")]
    pub public_key: String,
}

/// A certificate for a proxy.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct SignedCertificate {
    /// The certificate and that of its CA, in PEM.
    pub chain: String,
}

/// Returns the host name used in connect URLs under `domain`.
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
