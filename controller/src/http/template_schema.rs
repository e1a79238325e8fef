//! The schemas of a template's JSON, which no single type describes.

use holdfast_api::http::SpawnConfig;
use holdfast_api::limits::KEY_NAMESPACE_BYTES_MAX;
use holdfast_api::schemas::{of_type, text};
use holdfast_api::template_versions::{CheckedTemplate, TemplateVersionInfo, TrialRequest};
use holdfast_api::templates::{ALLOWED_ORIGINS_MAX, TEMPLATE_BYTES_MAX, TemplateInfo};
use utoipa::openapi::schema::{AdditionalProperties, SchemaType};
use utoipa::openapi::{ArrayBuilder, Components, ObjectBuilder, Ref, RefOr, Schema, Type};
use utoipa::{PartialSchema, ToSchema};

/// The body of PUT `/ctrl/templates/{name}`.
pub struct TemplateConfig;

impl ToSchema for TemplateConfig {}

impl PartialSchema for TemplateConfig {
    fn schema() -> RefOr<Schema> {
        let key_domain = ObjectBuilder::new()
            .schema_type(SchemaType::from_iter([Type::String, Type::Null]))
            .description(Some(
                "`HOST[:PORT]` under which the template's key URLs are served; by default the controller's \
             `--default-key-domain`. It must not be under a cluster's name.",
            ));
        let list = |items: ObjectBuilder, about: &str| {
            let list = ArrayBuilder::new().schema_type(SchemaType::from_iter([Type::Array, Type::Null]));
            list.items(items).description(Some(about))
        };
        let allowed_origins = list(
            of_type(Type::String),
            "Exact origins, such as `https://app.example.com`, whose pages may frame and call the template's key URLs. None \
             may be under a key domain or a cluster's name. Needs format level 3.",
        );
        let namespaces = list(
            text(KEY_NAMESPACE_BYTES_MAX),
            "The only namespaces for whose keys the template exists; by default all. Needs format level 3.",
        );
        let about = format!(
            "A `spawn_config` to store, of at most {TEMPLATE_BYTES_MAX} bytes. Other fields are rejected, unless they are \
             `null` or `false`."
        );
        let mut config = of_type(Type::Object)
            .description(Some(about))
            .property("key_domain", key_domain)
            .property("allowed_origins", allowed_origins.max_items(Some(ALLOWED_ORIGINS_MAX)))
            .property("namespaces", namespaces.min_items(Some(1)))
            .required("executable")
            .additional_properties(Some(AdditionalProperties::FreeForm(false)))
            .build();
        if let RefOr::T(Schema::Object(spawn_config)) = SpawnConfig::schema() {
            config.properties.extend(spawn_config.properties);
        }
        config.properties.retain(|name, _| !["id", "subdomain", "use_static_token"].contains(&name.as_str()));
        config.into()
    }
}

/// Names the fields that the controller fills in. A stored template with hidden secrets is not a valid [`TemplateConfig`].
pub fn describe_stored(components: &mut Components) {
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
        "The new version. An unknown field is rejected at any depth.".clone_into(&mut config.description);
        trial.properties.insert("spawn_config".to_owned(), config.into());
    }
}
