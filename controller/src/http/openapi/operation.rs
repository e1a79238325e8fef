//! The description of one operation, and what operations have in common.

use super::ACCESS_TOKEN;
use axum::http::Method;
use holdfast_api::AccessRole;
use holdfast_api::http::{REPLAYED_HEADER, WAITED_HEADER};
use holdfast_api::limits::{IDEMPOTENCY_KEY_BYTES_MAX, LIST_LIMIT_DEFAULT, LIST_LIMIT_MAX};
use holdfast_api::schemas::{ErrorJson, integer, matching, of_type, words};
use utoipa::ToSchema;
use utoipa::openapi::path::{self, ParameterBuilder, ParameterIn};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::{
    Components, Content, HeaderBuilder, HttpMethod, OneOfBuilder, Paths, Ref, RefOr, Required, Response,
    ResponseBuilder, Schema, SecurityRequirement, Type,
};

pub const JSON: &str = "application/json";

/// Status, name and meaning of the refusals that many operations have.
pub const COMMON_REFUSALS: [(u16, &str, &str); 9] = [
    (400, "InvalidRequest", "`InvalidRequest`: the message names the invalid field or parameter."),
    (
        401,
        "Unauthorized",
        "`Unauthorized`: the access token is missing or unknown, or `--forward-auth` denied the request.",
    ),
    (
        403,
        "Forbidden",
        "`Forbidden`: the role, the namespace, the template, `Origin` or `Host` is not allowed.",
    ),
    (413, "TooLarge", "`InvalidRequest`: the body is too large."),
    (415, "NotJson", "`InvalidRequest`: the body is not declared as `application/json`."),
    (500, "Fault", "`Other`: an internal error. This controller's log contains the error's `id`."),
    (502, "NoForwardAuth", "`Other`: the `--forward-auth` service does not respond. Nothing was done."),
    (503, "Unavailable", "`NoLeader` or `Overloaded`: nothing was done. Retry after `Retry-After`."),
    (504, "OutcomeUnknown", "`OutcomeUnknown`: the request may or may not have taken effect."),
];

type NamedSchemas = Vec<(String, RefOr<Schema>)>;

/// The schema of a type, and all that it refers to.
pub fn schemas_of<T: ToSchema>() -> NamedSchemas {
    let mut schemas = vec![(T::name().into_owned(), T::schema())];
    T::schemas(&mut schemas);
    schemas
}

pub fn refusal(status: u16, about: &str) -> Response {
    let body = Content::new(Some(Ref::from_schema_name(ErrorJson::name())));
    let response = ResponseBuilder::new().description(about).content(JSON, body);
    if status != 503 {
        return response.build();
    }
    let seconds =
        HeaderBuilder::new().schema(Some(of_type(Type::Integer))).description(Some("Seconds to wait."));
    response.header("Retry-After", seconds.build()).build()
}

/// A method on a path.
pub struct Operation {
    pub method: Method,
    pub path: &'static str,
    described: path::Operation,
    schemas: NamedSchemas,
}

impl Operation {
    pub fn new(method: Method, path: &'static str, id: &str, summary: &str) -> Self {
        let described = path::OperationBuilder::new().operation_id(Some(id)).summary(Some(summary)).build();
        Self { method, path, described, schemas: Vec::new() }
    }

    pub fn about(mut self, text: &str) -> Self {
        self.described.description = Some(text.to_owned());
        self
    }

    fn refer_to<T: ToSchema>(&mut self) -> RefOr<Schema> {
        self.schemas.extend(schemas_of::<T>());
        Ref::from_schema_name(T::name()).into()
    }

    fn parameter(
        mut self,
        place: ParameterIn,
        required: Required,
        name: &str,
        schema: RefOr<Schema>,
        about: &str,
    ) -> Self {
        let parameter = ParameterBuilder::new().name(name).parameter_in(place).required(required);
        let parameter = parameter.schema(Some(schema)).description(Some(about)).build();
        self.described.parameters.get_or_insert_default().push(parameter.into());
        self
    }

    pub fn in_path(self, name: &str, schema: impl Into<RefOr<Schema>>, about: &str) -> Self {
        self.parameter(ParameterIn::Path, Required::True, name, schema.into(), about)
    }

    pub fn query(self, name: &str, schema: impl Into<RefOr<Schema>>, about: &str) -> Self {
        self.parameter(ParameterIn::Query, Required::False, name, schema.into(), about)
    }

    pub fn required_query(self, name: &str, schema: RefOr<Schema>, about: &str) -> Self {
        self.parameter(ParameterIn::Query, Required::True, name, schema, about)
    }

    pub fn header(self, name: &str, schema: impl Into<RefOr<Schema>>, about: &str) -> Self {
        self.parameter(ParameterIn::Header, Required::False, name, schema.into(), about)
    }

    /// It reads the replicated state.
    pub fn reads(self) -> Self {
        let about = "`local` needs no leader, and may be stale.";
        let schema = words(&["linearizable", "local"]).default(Some("linearizable".into()));
        self.query("consistency", schema, about).common(&[400, 500, 503])
    }

    /// It reads one page of a listing.
    pub fn paged(self) -> Self {
        let limit = integer(1, LIST_LIMIT_MAX as u64).default(Some(LIST_LIMIT_DEFAULT.into()));
        self.query("limit", limit, "Maximum number of rows.")
            .query("cursor", of_type(Type::String), "`next_cursor` from the previous page.")
            .reads()
    }

    /// Its answer, which must be described before, is recorded under an `Idempotency-Key`.
    pub fn recorded(self) -> Self {
        let about = "A retry with the same value returns the original response.";
        self.header("Idempotency-Key", matching("^[!-~]+$", IDEMPOTENCY_KEY_BYTES_MAX), about).answer_header(
            REPLAYED_HEADER,
            Type::Boolean,
            "Present if the response is replayed from an earlier request.",
        )
    }

    /// Its body has `wait_ms`.
    pub fn waits(self) -> Self {
        let about = "Milliseconds since the first attempt, which count against `wait_ms`. With this header one attempt waits \
                     at most 20 s and is then rejected: retry while time remains.";
        self.header(WAITED_HEADER, integer(0, u64::MAX), about)
    }

    pub fn body<T: ToSchema>(mut self) -> Self {
        let schema = self.refer_to::<T>();
        self.with_body(schema, Required::True)
    }

    pub fn optional_body<T: ToSchema>(mut self) -> Self {
        let schema = OneOfBuilder::new().item(self.refer_to::<T>()).item(of_type(Type::Null));
        self.with_body(schema.into(), Required::False)
    }

    fn with_body(mut self, schema: RefOr<Schema>, required: Required) -> Self {
        let body =
            RequestBodyBuilder::new().content(JSON, Content::new(Some(schema))).required(Some(required));
        self.described.request_body = Some(body.build().into());
        self
    }

    fn response(mut self, status: u16, response: Response) -> Self {
        self.described.responses.responses.insert(status.to_string(), response.into());
        self
    }

    pub fn answers<T: ToSchema>(mut self, about: &str) -> Self {
        let schema = self.refer_to::<T>();
        self.answers_with(JSON, schema, about)
    }

    pub fn answers_with(self, media_type: &str, schema: impl Into<RefOr<Schema>>, about: &str) -> Self {
        let content = Content::new(Some(schema.into()));
        self.response(200, ResponseBuilder::new().description(about).content(media_type, content).build())
    }

    /// Server-sent events. OpenAPI 3.1 has no form for them; the schema is that of one event, as `itemSchema` is in 3.2.
    pub fn streams<T: ToSchema>(mut self, about: &str) -> Self {
        let text = || of_type(Type::String);
        let data = text().content_media_type(JSON).content_schema(Some(self.refer_to::<T>()));
        let event =
            of_type(Type::Object).property("id", text()).property("event", text()).property("data", data);
        self.answers_with("text/event-stream", event, about)
    }

    pub fn answer_header(mut self, name: &str, kind: Type, about: &str) -> Self {
        if let Some(RefOr::T(answer)) = self.described.responses.responses.get_mut("200") {
            let header = HeaderBuilder::new().schema(Some(of_type(kind))).description(Some(about));
            answer.headers.insert(name.to_owned(), header.build().into());
        }
        self
    }

    pub fn answers_empty(self, status: u16, about: &str) -> Self {
        self.response(status, Response::new(about))
    }

    pub fn refuses(self, status: u16, about: &str) -> Self {
        self.response(status, refusal(status, about))
    }

    /// Adds those of the [`COMMON_REFUSALS`], unless it has its own description of them.
    pub fn common(mut self, statuses: &[u16]) -> Self {
        for (status, name, _) in COMMON_REFUSALS.into_iter().filter(|(status, ..)| statuses.contains(status))
        {
            let response = self.described.responses.responses.entry(status.to_string());
            response.or_insert_with(|| Ref::from_response_name(name).into());
        }
        self
    }

    /// Completes it by what follows from its method and its `roles`, which a path that needs no permission lacks.
    pub fn add_to(
        mut self,
        paths: &mut Paths,
        components: &mut Components,
        tag: &str,
        roles: Option<&[AccessRole]>,
    ) {
        if roles.is_some() {
            self = self.common(&[400, 401, 403, 415, 500, 502, 503]);
        }
        if self.method != Method::GET {
            self = self.common(&[413, 504]);
        }
        // One requirement for each role, since any of them is enough.
        let requirement = |role: &AccessRole| SecurityRequirement::new(ACCESS_TOKEN, [role.as_str()]);
        self.described.security = Some(roles.unwrap_or_default().iter().map(requirement).collect());
        self.described.tags = Some(vec![tag.to_owned()]);
        components.schemas.extend(self.schemas);
        let method = match self.method {
            Method::POST => HttpMethod::Post,
            Method::PUT => HttpMethod::Put,
            Method::DELETE => HttpMethod::Delete,
            _ => HttpMethod::Get,
        };
        paths.add_path_operation(self.path, vec![method], self.described);
    }
}
