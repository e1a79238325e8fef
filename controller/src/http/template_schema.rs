//! The schemas of a template's JSON, which no single type describes.

use holdfast_api::http::SpawnConfig;
use holdfast_api::schemas::of_type;
use holdfast_api::template_versions::{CheckedTemplate, TemplateVersionInfo, TrialRequest};
use holdfast_api::templates::{TEMPLATE_BYTES_MAX, TemplateInfo};
use utoipa::openapi::schema::{AdditionalProperties, SchemaType};
use utoipa::openapi::{Components, ObjectBuilder, Ref, RefOr, Schema, Type};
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
        let about = format!(
            "A `spawn_config` to store, of at most {TEMPLATE_BYTES_MAX} bytes. Other fields are rejected, unless they are \
             `null` or `false`."
        );
        let mut config = of_type(Type::Object)
            .description(Some(about))
            .property("key_domain", key_domain)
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
