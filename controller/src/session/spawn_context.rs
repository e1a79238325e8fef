//! The options that a controller adds to a spawn when it sends it. The log stores none of them.

use crate::secrets::{key_url, proxy_secret};
use crate::settings::shared_settings::{ClusterNames, connect_origin};
use holdfast_api::http::{ReadyCheck, RunOptions};
use holdfast_api::output::Provenance;
use holdfast_state::backends::BackendRecord;
use holdfast_state::key_settings::SettingsReads;
use holdfast_state::templates::{TemplateReads, VersionReads};
use holdfast_tables::{ReadState, StateError, View};

/// The fields of [`RunOptions`] that are filled in when a spawn is sent. They are documented there.
#[derive(Debug, Default)]
pub struct SpawnContext {
    pub(super) proxy_secret: Option<String>,
    pub(super) visitor_origins: Vec<String>,
    pub(super) provenance: Option<Box<Provenance>>,
}

impl SpawnContext {
    pub(super) fn read<R: ReadState>(
        view: &View<R>,
        names: &ClusterNames,
        backend: &BackendRecord,
        options: &RunOptions,
    ) -> Result<Self, StateError> {
        let mut context = Self { proxy_secret: proxy_secret::of(view, backend.token)?, ..Self::default() };
        if options.probe_as_visitor || matches!(options.ready, Some(ReadyCheck::Http(_))) {
            context.visitor_origins = visitor_origins(view, names, backend)?;
        }
        if let Some(cluster) = view.cluster()? {
            let template = backend.template_name().map(str::to_owned);
            context.provenance = Some(Box::new(Provenance { cluster_id: cluster.cluster_id, template }));
        }
        Ok(context)
    }
}

/// Returns the origins of the key's host names and key URLs. Without any, returns the connect URL's origin.
fn visitor_origins<R: ReadState>(
    view: &View<R>,
    names: &ClusterNames,
    backend: &BackendRecord,
) -> Result<Vec<String>, StateError> {
    let key = &backend.key;
    let mut hosts = Vec::new();
    if let Some(from) = &backend.template {
        hosts.extend(view.key_settings(key.as_name())?.hosts);
        let template = match view.template_version(&from.name, from.version)? {
            Some(stored) => Some(stored.template),
            None => view.template(&from.name)?.map(|current| current.template),
        };
        if let Some(domain) = template.and_then(|template| template.key_domain) {
            hosts.extend(names.key_domains(domain).iter().map(|domain| key_url::host(key, domain)));
        }
    }
    if hosts.is_empty() {
        let cluster = names.public_host(backend.cluster.clone());
        return Ok(vec![connect_origin(&cluster, backend.access.subdomain.as_deref())]);
    }
    Ok(hosts.iter().map(|host| key_url::origin(host)).collect())
}
