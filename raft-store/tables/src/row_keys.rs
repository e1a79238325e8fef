//! Builds and parses the row keys of each table.

use holdfast_types::{DroneId, FencingToken, KeyName};

pub const FORMAT: &[u8] = b"format";
/// The row with the index of the entry that last raised the format level, as a `u64`.
pub const FORMAT_SINCE: &[u8] = b"format_since";
pub const CLUSTER: &[u8] = b"cluster";
pub const PROGRESS: &[u8] = b"progress";
pub const RESTORED: &[u8] = b"restored";
pub const MEMBER_IDS: &[u8] = b"member_ids";
pub const COPIES: &[u8] = b"copies";
pub const BACKUPS: &[u8] = b"backups";
pub const ADDRESSES: &[u8] = b"addresses";
pub const TLS: &[u8] = b"tls";
pub const CHECKSUMS: &[u8] = b"checksums";
pub const TEMPLATE_COUNTS: &[u8] = b"template_counts";
pub const ALARM_COUNTS: &[u8] = b"alarm_counts";
pub const WALL_CLOCK: &[u8] = b"wall_clock";
pub const SUCCESSORS: &[u8] = b"successors";
/// The number of access tokens, as a `u64`. Absent until `access_token_names` is filled.
pub const ACCESS_TOKEN_COUNT: &[u8] = b"access_token_count";
/// The cursor for indexing backends of format level 1 in `namespace_backends`. Absent once that is done.
pub const BACKFILL: &[u8] = b"backfill";

/// Returns a backend's host name as browsers compare it for cookies: lower case, without a port. It cannot
/// collide with a backend id, which has no dot.
pub fn host(subdomain: &str, cluster: &str) -> Vec<u8> {
    let with_port = cluster.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
    let name = with_port.map_or(cluster, |(name, _)| name);
    format!("{subdomain}.{name}").to_ascii_lowercase().into_bytes()
}

/// Builds `{namespace}\0{name}`, the row key of a key in `keys` and in the other tables about keys.
pub fn key(key: KeyName) -> Vec<u8> {
    pair(key.namespace, key.name)
}

pub fn split_key(row: &[u8]) -> Option<KeyName<'_>> {
    split_pair(row).map(|(namespace, name)| KeyName { namespace, name })
}

/// `{a}\0{b}`, for example for `drone_names` and `lost_drones` (cluster, name).
pub fn pair(a: &str, b: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(a.len() + b.len() + 1);
    key.extend_from_slice(a.as_bytes());
    key.push(0);
    key.extend_from_slice(b.as_bytes());
    key
}

pub fn split_pair(key: &[u8]) -> Option<(&str, &str)> {
    let text = std::str::from_utf8(key).ok()?;
    text.split_once('\0')
}

/// Builds a row key of `template_versions` or `alarm_cursors`.
pub fn template_version(template: &str, version: u64) -> Vec<u8> {
    [template.as_bytes(), &[0], &version.to_be_bytes()].concat()
}

/// Builds a row key of `files_collections`, the schedule for garbage-collecting saves. `key` is a [`pair`].
pub fn collection(store: &str, at_ms: u64, key: &[u8]) -> Vec<u8> {
    [store.as_bytes(), &[0], &at_ms.to_be_bytes(), key].concat()
}

/// Builds a row key of `due_starts`, `due_alarms` or `alarm_times`. `key` is a [`pair`].
pub fn due_start(template: &str, version: u64, at_ms: u64, key: &[u8]) -> Vec<u8> {
    [template.as_bytes(), &[0], &version.to_be_bytes(), &at_ms.to_be_bytes(), key].concat()
}

/// Parses a [`due_start`] key into the template and the key's namespace and name.
pub fn split_due_start(entry: &[u8]) -> Option<(&str, KeyName<'_>)> {
    let (template, rest) = entry.split_at(entry.iter().position(|byte| *byte == 0)?);
    Some((std::str::from_utf8(template).ok()?, split_key(rest.get(17..)?)?))
}

/// Builds a row key of `key_revocations`. A `user` or `issuer` of `None` stands for all.
pub fn key_revocation(name: KeyName, user: Option<&str>, issuer: Option<&str>) -> Vec<u8> {
    let mut key = key(name);
    if let Some(issuer) = issuer {
        key.extend_from_slice(&[0, 0]);
        key.extend_from_slice(issuer.as_bytes());
    }
    if let Some(user) = user {
        key.push(0);
        key.extend_from_slice(user.as_bytes());
    }
    key
}

/// Builds `{time_ms}{rest}`, a row key of a time index.
pub fn timed(time_ms: u64, rest: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(8 + rest.len());
    key.extend_from_slice(&time_ms.to_be_bytes());
    key.extend_from_slice(rest);
    key
}

/// Returns the first key of a time index after all entries at `time_ms`.
pub fn after_time(time_ms: u64) -> Vec<u8> {
    timed(time_ms.saturating_add(1), &[])
}

/// Returns the smallest key that sorts after `key`.
pub fn after(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}

pub fn split_token(value: &[u8]) -> Option<FencingToken> {
    split_number(value).map(FencingToken)
}

pub fn split_timed(key: &[u8]) -> Option<(u64, &[u8])> {
    let (time, rest) = key.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*time), rest))
}

/// Builds a drone's row key. Ids are positive, so keys sort in numeric order.
pub fn drone(drone_id: DroneId) -> Vec<u8> {
    drone_id.0.cast_unsigned().to_be_bytes().to_vec()
}

pub fn split_drone(key: &[u8]) -> Option<DroneId> {
    Some(DroneId(i32::from_be_bytes(key.try_into().ok()?)))
}

/// Returns the row key of event `number` in a ring buffer of `kept` slots.
pub fn key_event(number: u64, kept: u32) -> Vec<u8> {
    // The remainder always fits in a `u32`.
    u32::try_from(number % u64::from(kept.max(1))).unwrap_or(0).to_be_bytes().to_vec()
}

pub fn member(id: u64) -> Vec<u8> {
    id.to_be_bytes().to_vec()
}

pub fn split_number(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.try_into().ok()?))
}

pub fn drone_backend(drone_id: DroneId, backend_id: &str) -> Vec<u8> {
    [&drone_id.0.to_be_bytes(), backend_id.as_bytes()].concat()
}

pub fn split_drone_backend(key: &[u8]) -> Option<&str> {
    let (_, id) = key.split_first_chunk::<4>()?;
    std::str::from_utf8(id).ok()
}

/// Returns the first key after all keys that begin with `drone_id`.
pub fn after_drone(drone_id: DroneId) -> Vec<u8> {
    drone_id.0.cast_unsigned().saturating_add(1).to_be_bytes().to_vec()
}

pub const ACTION_BYTES: usize = 16;

pub fn action(drone_id: DroneId, index: u64, sub: u32) -> Vec<u8> {
    [&drone_id.0.to_be_bytes()[..], &index.to_be_bytes(), &sub.to_be_bytes()].concat()
}

/// Formats the id by which messages to a drone identify an action.
pub fn action_id(index: u64, sub: u32) -> String {
    format!("ak-{index}-{sub}")
}

pub fn split_action_id(id: &str) -> Option<(u64, u32)> {
    let (index, sub) = id.strip_prefix("ak-")?.split_once('-')?;
    Some((index.parse().ok()?, sub.parse().ok()?))
}

/// Extracts from a row key of `actions` the index of the entry that created it, and its number in that entry.
pub fn split_action(key: &[u8]) -> Option<(u64, u32)> {
    let (_, rest) = key.split_first_chunk::<4>()?;
    let (index, sub) = rest.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*index), u32::from_be_bytes(sub.try_into().ok()?)))
}
