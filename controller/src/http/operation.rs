//! Describes an endpoint once, for the router, the access and query checks, and the OpenAPI document.

use super::endpoints::{Endpoint, Parameters, Users};
use crate::app::App;
use crate::error::Failure;
use axum::Router;
use axum::extract::Request;
use axum::handler::Handler;
use axum::http::Method;
use axum::middleware::map_request;
use axum::routing::{MethodFilter, MethodRouter, on};
use holdfast_api::http::{REPLAYED_HEADER, WAITED_HEADER};
use holdfast_api::limits::{
    IDEMPOTENCY_KEY_BYTES_MAX, KEY_NAME_BYTES_MAX, LIST_LIMIT_DEFAULT, LIST_LIMIT_MAX,
};
use holdfast_api::schemas::{
    BackendId, ClusterName, DroneName, ErrorJson, Name, Namespace, TemplateName, integer, matching, of_type,
    text, words,
};
use std::sync::Arc;
use utoipa::openapi::path::{self, ParameterBuilder, ParameterIn};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::{
    Components, Content, HeaderBuilder, HttpMethod, ObjectBuilder, OneOfBuilder, Paths, Ref, RefOr, Required,
    Response, ResponseBuilder, Schema, SecurityRequirement, Type,
};
use utoipa::{PartialSchema, ToSchema};

pub const JSON: &str = "application/json";
pub const ACCESS_TOKEN: &str = "accessToken";

pub const UPDATED: &str = "`updated` indicates whether anything changed.";
pub const NO_BACKEND: &str = "`NotFound`: there is no such backend.";
pub const NO_TEMPLATE: &str = "`NotFound`: there is no such template.";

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

pub fn object_with(field: &str, schema: ObjectBuilder) -> ObjectBuilder {
    of_type(Type::Object).property(field, schema).required(field)
}

#[derive(Default)]
pub struct Operation {
    method: Method,
    path: &'static str,
    described: path::Operation,
    /// The schemas, built lazily because only the OpenAPI document needs them.
    schemas: Vec<fn() -> NamedSchemas>,
    query_names: Vec<&'static str>,
    ignores_unknown_parameters: bool,
    checks_templates: bool,
}

impl Operation {
    fn new(method: Method, path: &'static str, id: &str, summary: &str) -> Self {
        let described = path::OperationBuilder::new().operation_id(Some(id)).summary(Some(summary)).build();
        Self { method, path, described, ..Self::default() }
    }

    pub fn get(path: &'static str, id: &str, summary: &str) -> Self {
        Self::new(Method::GET, path, id, summary)
    }

    pub fn post(path: &'static str, id: &str, summary: &str) -> Self {
        Self::new(Method::POST, path, id, summary)
    }

    pub fn put(path: &'static str, id: &str, summary: &str) -> Self {
        Self::new(Method::PUT, path, id, summary)
    }

    pub fn delete(path: &'static str, id: &str, summary: &str) -> Self {
        Self::new(Method::DELETE, path, id, summary)
    }

    /// Accepts unknown query parameters. Meant for web pages, and for sockets that newer programs may open.
    pub fn ignores_unknown_parameters(self) -> Self {
        Self { ignores_unknown_parameters: true, ..self }
    }

    fn parameters(&self) -> Parameters {
        Parameters((!self.ignores_unknown_parameters).then(|| self.query_names.clone()))
    }

    pub fn checks_templates(self) -> Self {
        Self { checks_templates: true, ..self }
    }

    pub fn about(mut self, text: &str) -> Self {
        self.described.description = Some(text.to_owned());
        self
    }

    fn refer_to<T: ToSchema>(&mut self) -> RefOr<Schema> {
        self.schemas.push(schemas_of::<T>);
        Ref::from_schema_name(T::name()).into()
    }

    fn parameter(
        mut self,
        place: ParameterIn,
        required: Required,
        name: &'static str,
        schema: RefOr<Schema>,
        about: &str,
    ) -> Self {
        if place == ParameterIn::Query {
            self.query_names.push(name);
        }
        let parameter = ParameterBuilder::new().name(name).parameter_in(place).required(required);
        let parameter = parameter.schema(Some(schema)).description(Some(about)).build();
        self.described.parameters.get_or_insert_default().push(parameter.into());
        self
    }

    pub fn in_path(self, name: &'static str, schema: impl Into<RefOr<Schema>>, about: &str) -> Self {
        self.parameter(ParameterIn::Path, Required::True, name, schema.into(), about)
    }

    pub fn query(self, name: &'static str, schema: impl Into<RefOr<Schema>>, about: &str) -> Self {
        self.parameter(ParameterIn::Query, Required::False, name, schema.into(), about)
    }

    pub fn required_query(self, name: &'static str, schema: RefOr<Schema>, about: &str) -> Self {
        self.parameter(ParameterIn::Query, Required::True, name, schema, about)
    }

    pub fn header(self, name: &'static str, schema: impl Into<RefOr<Schema>>, about: &str) -> Self {
        self.parameter(ParameterIn::Header, Required::False, name, schema.into(), about)
    }

    pub fn of_backend(self) -> Self {
        self.in_path("backend", BackendId::schema(), "The `backend_id` from a connect response.")
            .refuses(404, NO_BACKEND)
    }

    pub fn of_cluster(self) -> Self {
        self.in_path("cluster", ClusterName::schema(), "`--cluster` of the drones and proxies.")
    }

    pub fn of_drone(self) -> Self {
        self.of_cluster()
            .in_path("drone", DroneName::schema(), "The drone's name.")
            .refuses(404, "`NotFound`: there is no such drone.")
    }

    /// Adds the `name` and `namespace` query parameters, for an endpoint whose key need not be held.
    pub fn of_any_key(self) -> Self {
        let named = self.required_query("name", Name::schema(), "The key's name.");
        named.query("namespace", Namespace::schema(), "The key's namespace.")
    }

    pub fn of_key(self) -> Self {
        self.of_any_key().refuses(404, "`NotFound`: the key is free.")
    }

    pub fn of_template(self) -> Self {
        self.in_path("name", TemplateName::schema(), "The template's name.")
    }

    pub fn filters_by_namespace(self) -> Self {
        let about = "Filter by namespace; by default all visible to the caller.";
        self.query("namespace", Namespace::schema(), about)
    }

    pub fn of_some_keys(self) -> Self {
        self.filters_by_namespace().query("prefix", text(KEY_NAME_BYTES_MAX), "Filter by name prefix.")
    }

    pub fn reads(self) -> Self {
        let about = "`local` needs no leader, and may be stale.";
        let schema = words(&["linearizable", "local"]).default(Some("linearizable".into()));
        self.query("consistency", schema, about).common(&[400, 500, 503])
    }

    pub fn paged(self) -> Self {
        let limit = integer(1, LIST_LIMIT_MAX as u64).default(Some(LIST_LIMIT_DEFAULT.into()));
        self.query("limit", limit, "Maximum number of rows.")
            .query("cursor", of_type(Type::String), "`next_cursor` from the previous page.")
            .reads()
    }

    /// Adds the `Idempotency-Key` header. Call this after describing the response.
    pub fn recorded(self) -> Self {
        let about = "A retry with the same value returns the original response.";
        self.header("Idempotency-Key", matching("^[!-~]+$", IDEMPOTENCY_KEY_BYTES_MAX), about).answer_header(
            REPLAYED_HEADER,
            Type::Boolean,
            "Present if the response is replayed from an earlier request.",
        )
    }

    /// Adds the [`WAITED_HEADER`] of an endpoint whose body has `wait_ms`.
    pub fn waits(self) -> Self {
        let about = "Milliseconds since the first attempt, which count against `wait_ms`. With this header one attempt waits \
                     at most 20 s and is then rejected: retry while time remains.";
        self.header(WAITED_HEADER, integer(0, u64::MAX), about)
    }

    pub fn body<T: ToSchema>(mut self) -> Self {
        let schema = self.refer_to::<T>();
        self.with_body(JSON, schema, Required::True)
    }

    pub fn optional_body<T: ToSchema>(mut self) -> Self {
        let schema = OneOfBuilder::new().item(self.refer_to::<T>()).item(of_type(Type::Null));
        self.with_body(JSON, schema.into(), Required::False)
    }

    pub fn octets(self, media_type: &str) -> Self {
        self.with_body(media_type, of_type(Type::String).into(), Required::True)
    }

    /// Adds the `accept_loss` parameter, for changing voters or taking ownership of a file store.
    pub fn may_accept_loss(self) -> Self {
        let about = "Go ahead although the controllers' copies of the files may lack saves.";
        self.query("accept_loss", of_type(Type::Boolean), about)
    }

    fn with_body(mut self, media_type: &str, schema: RefOr<Schema>, required: Required) -> Self {
        let body = RequestBodyBuilder::new()
            .content(media_type, Content::new(Some(schema)))
            .required(Some(required));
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

    /// Describes a stream of server-sent events by the schema of one event, like `itemSchema` in OpenAPI 3.2.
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

    /// Adds the [`COMMON_REFUSALS`] with these `statuses`, except those already described.
    pub fn common(mut self, statuses: &[u16]) -> Self {
        for (status, name, _) in COMMON_REFUSALS.into_iter().filter(|(status, ..)| statuses.contains(status))
        {
            let response = self.described.responses.responses.entry(status.to_string());
            response.or_insert_with(|| Ref::from_response_name(name).into());
        }
        self
    }

    pub fn serve<S, T>(self, users: Users, handler: impl Handler<T, S>) -> Route<S>
    where
        S: Clone + Send + Sync + 'static,
        T: 'static,
    {
        let endpoint = Endpoint {
            method: self.method.clone(),
            path: self.path,
            users,
            parameters: self.parameters(),
            checks_templates: self.checks_templates,
        };
        self.common(&[400, 401, 403, 415, 500, 502, 503]).route(Some(endpoint), handler)
    }

    pub fn serve_openly<S, T>(self, handler: impl Handler<T, S>) -> Route<S>
    where
        S: Clone + Send + Sync + 'static,
        T: 'static,
    {
        // Check the query parameters here, since the access layer does so only for routes that need a role.
        let parameters = self.parameters();
        let check = move |request: Request| {
            let checked: Result<Request, Failure> = parameters.check(request.uri()).map(|()| request);
            std::future::ready(checked)
        };
        let route = self.common(&[400]).route(None, handler);
        Route { handler: route.handler.route_layer(map_request(check)), ..route }
    }

    fn route<S, T>(self, endpoint: Option<Endpoint>, handler: impl Handler<T, S>) -> Route<S>
    where
        S: Clone + Send + Sync + 'static,
        T: 'static,
    {
        let filter = MethodFilter::try_from(self.method.clone()).unwrap_or(MethodFilter::GET);
        let operation = if self.method == Method::GET { self } else { self.common(&[413, 504]) };
        Route { operation, endpoint, handler: on(filter, handler) }
    }
}

pub struct Route<S = App> {
    operation: Operation,
    /// `None` if the route needs no role.
    endpoint: Option<Endpoint>,
    handler: MethodRouter<S>,
}

impl Route {
    pub fn path(&self) -> &'static str {
        self.operation.path
    }

    pub fn describe(self, paths: &mut Paths, components: &mut Components, tag: &str) {
        let Operation { method, path, mut described, schemas, .. } = self.operation;
        // Add one security requirement per role, since any one role is enough.
        let roles = self.endpoint.iter().flat_map(|endpoint| endpoint.users.roles());
        described.security =
            Some(roles.map(|role| SecurityRequirement::new(ACCESS_TOKEN, [role.as_str()])).collect());
        described.tags = Some(vec![tag.to_owned()]);
        components.schemas.extend(schemas.into_iter().flat_map(|schemas| schemas()));
        let method = match method {
            Method::POST => HttpMethod::Post,
            Method::PUT => HttpMethod::Put,
            Method::DELETE => HttpMethod::Delete,
            _ => HttpMethod::Get,
        };
        paths.add_path_operation(path, vec![method], described);
    }
}

/// Builds the router for `routes`, and the list of endpoints for [`super::access::guard`].
pub fn router_of<S>(routes: impl IntoIterator<Item = Route<S>>) -> (Router<S>, Arc<[Endpoint]>)
where
    S: Clone + Send + Sync + 'static,
{
    let mut router = Router::new();
    let mut endpoints = Vec::new();
    for route in routes {
        router = router.route(route.operation.path, route.handler);
        endpoints.extend(route.endpoint);
    }
    (router, endpoints.into())
}
