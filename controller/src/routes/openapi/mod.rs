//! GET `/ctrl/openapi.json`: the description of the HTTP API in OpenAPI 3.1.
//!
//! Schemas are derived from the types of `holdfast-api`, and operations are described beside their handlers.
//! The result is the source of `docs/reference/http.md`; `make test-openapi` checks a live cluster against
//! it.

use crate::http::endpoints::Users;
use crate::http::operation::{
    ACCESS_TOKEN, COMMON_REFUSALS, JSON, Operation, Route, object_with, refusal, schemas_of,
};
use axum::Json;
use holdfast_api::ApiErrorKind;
use holdfast_api::error::FILES_UNAVAILABLE;
use holdfast_api::http::ReadyCheck;
use holdfast_api::limits::{BODY_BYTES_MAX, BODY_CONTAINERS_MAX};
use holdfast_api::schemas::{ErrorJson, of_type, words};
use holdfast_api::template_versions::{CheckedTemplate, TemplateVersionInfo, TrialRequest};
use holdfast_api::templates::{TemplateConfig, TemplateInfo};
use holdfast_api::watch::FilesResumed;
use std::sync::LazyLock;
use utoipa::ToSchema;
use utoipa::openapi::schema::AdditionalProperties;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Components, Info, OpenApi, Paths, Ref, RefOr, Schema, Tag, Type};

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/openapi.json", "getOpenApi", "Get the OpenAPI document")
            .answers_with(JSON, object_with("openapi", words(&["3.1.0"])), "An OpenAPI document.")
            .serve(Users::All, openapi),
    ]
}

async fn openapi() -> Json<&'static OpenApi> {
    static DOCUMENT: LazyLock<OpenApi> = LazyLock::new(document);
    Json(&DOCUMENT)
}

fn introduction() -> String {
    format!(
        "Holdfast keeps at most one running backend per key. Every controller serves every path.\n\n\
         - Bodies are `application/json` of at most {BODY_BYTES_MAX} bytes. They have at most {BODY_CONTAINERS_MAX} objects and arrays, nested at most 127 deep.\n\
         - A request with an unknown field or query parameter gets a 400 that names it, at any depth. Only `auth`, `env` and `labels` have free names.\n\
         - A response may gain fields in a later version. Ignore those that you do not know.\n\
         - String length limits are in UTF-8 bytes. In a request, `300.0` counts as the integer 300.\n\
         - Times are milliseconds of cluster time, unless a field says otherwise.\n\
         - With `--auth tokens`, a request needs `Authorization: Bearer TOKEN` with one of the roles listed for its operation.\n\
         - A token with `templates` can connect only with those templates, and can terminate and read only their backends. \
         A page of its listings may be empty even if more follow.\n\
         - Responses carry the leader's URL in `x-holdfast-leader`. Requests to the leader save a hop.\n\
         - Responses carry the cluster's id in `x-holdfast-cluster`. Send that header back: another cluster then refuses \
         the request with 421, and does nothing. If it is a restored cluster, `x-holdfast-restored-from` names its origin.\n\
         - An unknown path returns 404, and an unsupported method returns 405.\n\
         - \"Holdfast only\" marks an addition to a type in Plane's API."
    )
}

/// Forbids extra fields in the schema of an enum's variants, as serde does.
fn close_variants<Enum: ToSchema>(components: &mut Components) {
    let Some(RefOr::T(Schema::OneOf(variants))) = components.schemas.get_mut(Enum::name().as_ref()) else {
        return;
    };
    for variant in &mut variants.items {
        if let RefOr::T(Schema::Object(object)) = variant
            && !object.properties.is_empty()
        {
            object.additional_properties = Some(Box::new(AdditionalProperties::FreeForm(false)));
        }
    }
}

/// Describes templates by hand, because their types store the raw JSON.
fn describe_templates(components: &mut Components) {
    components.schemas.insert(TemplateConfig::name().into_owned(), TemplateConfig::flat_schema().into());
    // Describe stored templates loosely, since one with hidden secrets is not a valid `TemplateConfig`.
    for name in [TemplateInfo::name(), CheckedTemplate::name(), TemplateVersionInfo::name()] {
        if let Some(RefOr::T(Schema::Object(info))) = components.schemas.get_mut(name.as_ref())
            && let Some(RefOr::T(Schema::Object(stored))) = info.properties.get_mut("spawn_config")
        {
            let filled =
                ["cluster", "key_domain"].map(|name| (name.to_owned(), of_type(Type::String).into()));
            stored.properties.extend(filled);
        }
    }
    if let Some(RefOr::T(Schema::Object(trial))) = components.schemas.get_mut(TrialRequest::name().as_ref()) {
        let mut config = Ref::from_schema_name(TemplateConfig::name());
        "The new version.".clone_into(&mut config.description);
        trial.properties.insert("spawn_config".to_owned(), config.into());
    }
}

fn document() -> OpenApi {
    let mut components = Components::new();
    components.add_security_scheme(ACCESS_TOKEN, SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
    components.schemas.extend(schemas_of::<ErrorJson>());
    for (status, name, about) in COMMON_REFUSALS {
        components.responses.insert(name.to_owned(), refusal(status, about).into());
    }
    let mut paths = Paths::new();
    let mut tags = Vec::new();
    for (tag, routes) in super::sections() {
        tags.push(Tag::new(tag));
        for route in routes {
            route.describe(&mut paths, &mut components, tag);
        }
    }
    if let Some(RefOr::T(Schema::Object(codes))) = components.schemas.get_mut(ApiErrorKind::name().as_ref()) {
        codes.enum_values.get_or_insert_default().push(FILES_UNAVAILABLE.into());
    }
    components.schemas.extend(schemas_of::<FilesResumed>());
    close_variants::<ReadyCheck>(&mut components);
    describe_templates(&mut components);
    rules::add_to_types(&mut components);
    rules::add_files_bodies(&mut paths, &mut components);
    let mut document = OpenApi::new(Info::new("Holdfast", env!("CARGO_PKG_VERSION")), paths);
    document.info.description = Some(introduction());
    document.components = Some(components);
    document.tags = Some(tags);
    document
}

#[cfg(test)]
mod reference;
mod rules;
#[cfg(test)]
mod tests;
