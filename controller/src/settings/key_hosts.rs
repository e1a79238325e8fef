//! Keeps keys' custom host names from colliding with the generated hosts of key URLs.

use crate::settings::shared_settings::ClusterNames;
use holdfast_api::key_url::{host_name, is_key_host};
use holdfast_state::hosts::{HostReads, HostRecord};
use holdfast_state::templates::TemplateReads;
use holdfast_tables::{ReadState, StateError, View};

/// The possible last characters of a key's base32 DNS label: three bits of the hash and two zero bits.
const LABEL_ENDINGS: [char; 8] = ['a', 'e', 'i', 'm', 'q', 'u', 'y', '4'];
const TEMPLATES_PER_READ: usize = 32;

/// Returns true if `host` could be the host of some key's key URLs.
pub fn is_reserved<R: ReadState>(
    view: &View<R>,
    names: &ClusterNames,
    host: &str,
) -> Result<bool, StateError> {
    let (label, parent) = host.split_once('.').unwrap_or_default();
    if !is_key_host(host, "") || !label.ends_with(LABEL_ENDINGS) {
        return Ok(false);
    }
    let mut after = String::new();
    loop {
        let templates = view.templates(&after, TEMPLATES_PER_READ)?;
        let Some((last, _)) = templates.last() else { return Ok(false) };
        after.clone_from(last);
        let domains = templates.into_iter().filter_map(|(_, record)| record.template.key_domain);
        if domains.flat_map(|domain| names.key_domains(domain)).any(|domain| host_name(&domain) == parent) {
            return Ok(true);
        }
    }
}

/// Returns the record of `host`, unless a key domain added later has made that name reserved.
pub fn find<R: ReadState>(
    view: &View<R>,
    names: &ClusterNames,
    host: &str,
) -> Result<Option<HostRecord>, StateError> {
    let record = view.host(host)?;
    Ok(if record.is_some() && is_reserved(view, names, host)? { None } else { record })
}
