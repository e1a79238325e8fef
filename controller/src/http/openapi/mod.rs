//! GET `/ctrl/openapi.json`: the description of the HTTP API in OpenAPI 3.1.
//!
//! Schemas are derived from the types of `holdfast-api`, and roles are taken from the router's list of endpoints. The rest is in
//! [`operations`]. `docs/reference/http.md` is made from the document, and `make test-openapi` compares a live cluster with it.

mod operation;
mod operations;
mod template_config;

use axum::Json;
use holdfast_api::access_tokens::{AccessInfo, AccessTokenInfo, CreateAccessToken};
use holdfast_api::http::{
    BackendInfo, ConnectOptions, ConnectRequest, KeyInfo, ProcessExecutable, ReadyCheck, SpawnConfig,
    SpawnOptions,
};
use holdfast_api::limits::BODY_BYTES_MAX;
use holdfast_api::schemas::{ErrorJson, ProcessOptions};
use holdfast_api::templates::{Restriction, StartedFrom};
use operation::{COMMON_REFUSALS, refusal};
use std::sync::LazyLock;
use utoipa::ToSchema;
use utoipa::openapi::schema::AdditionalProperties;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Components, Info, OpenApi, Paths, RefOr, Schema, Tag};

/// Name of the security scheme.
const ACCESS_TOKEN: &str = "accessToken";

pub async fn openapi() -> Json<&'static OpenApi> {
    static DOCUMENT: LazyLock<OpenApi> = LazyLock::new(document);
    Json(&DOCUMENT)
}

fn introduction() -> String {
    format!(
        "Holdfast keeps at most one running backend per key. Every controller serves every path.\n\n\
         - Bodies are `application/json` of at most {BODY_BYTES_MAX} bytes. Unknown fields are ignored, except where a type or an operation says otherwise.\n\
         - String length limits are in UTF-8 bytes. In a request, `300.0` counts as the integer 300.\n\
         - Times are milliseconds of cluster time, unless a field says otherwise.\n\
         - With `--auth tokens`, a request needs `Authorization: Bearer TOKEN` with one of the roles listed for its operation.\n\
         - A token with `templates` can connect only with those templates, and can terminate and read only their backends. \
         A page of its listings may be empty even if more follow.\n\
         - Responses carry the leader's URL in `x-holdfast-leader`. Requests to the leader save a hop.\n\
         - An unknown path returns 404, and an unsupported method returns 405.\n\
         - \"Ours\" marks Holdfast's extensions to a type in Plane's API."
    )
}

/// Adds the fields of `More` to the schema of `Released`, beside whose fields they stand in JSON.
fn extend<Released: ToSchema, More: ToSchema>(components: &mut Components) {
    let mut named = Vec::new();
    More::schemas(&mut named);
    components.schemas.extend(named);
    match (components.schemas.get_mut(Released::name().as_ref()), More::schema()) {
        (Some(RefOr::T(Schema::Object(released))), RefOr::T(Schema::Object(more))) => {
            released.properties.extend(more.properties)
        }
        (Some(RefOr::T(Schema::AllOf(released))), more) => released.items.push(more),
        _ => {}
    }
}

/// Serde reads a variant with data from an object with exactly one field, which the derived schema does not say.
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

fn document() -> OpenApi {
    let mut components = Components::new();
    components.add_security_scheme(ACCESS_TOKEN, SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
    components.schemas.extend(operation::schemas_of::<ErrorJson>());
    for (status, name, about) in COMMON_REFUSALS {
        components.responses.insert(name.to_owned(), refusal(status, about).into());
    }
    let (mut paths, mut tags, roles) = (Paths::new(), Vec::new(), super::endpoint_roles());
    for (tag, operations) in operations::all() {
        tags.push(Tag::new(tag));
        for operation in operations {
            let own =
                roles.iter().find(|(method, path, _)| (method, *path) == (&operation.method, operation.path));
            operation.add_to(&mut paths, &mut components, tag, own.map(|(.., roles)| roles.as_slice()));
        }
    }
    extend::<SpawnConfig, SpawnOptions>(&mut components);
    extend::<ProcessExecutable, ProcessOptions>(&mut components);
    extend::<ConnectRequest, ConnectOptions>(&mut components);
    extend::<KeyInfo, StartedFrom>(&mut components);
    extend::<BackendInfo, StartedFrom>(&mut components);
    extend::<AccessInfo, Restriction>(&mut components);
    extend::<AccessTokenInfo, Restriction>(&mut components);
    extend::<CreateAccessToken, Restriction>(&mut components);
    close_variants::<ReadyCheck>(&mut components);
    template_config::describe_stored(&mut components);
    let mut document = OpenApi::new(Info::new("Holdfast", env!("CARGO_PKG_VERSION")), paths);
    document.info.description = Some(introduction());
    document.components = Some(components);
    document.tags = Some(tags);
    document
}

#[cfg(test)]
mod reference;
#[cfg(test)]
mod tests;
