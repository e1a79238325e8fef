//! The objects of a template's code, in any store, by the protocol of [`crate::routes::files::objects`].

use super::code::{FENCED, UNAVAILABLE};
use crate::app::{App, Consistency};
use crate::code::fenced;
use crate::code::relay::CodeRelay;
use crate::error::Failure;
use crate::files::status::store_drones;
use crate::http::args::{PathArgs, QueryArgs};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::http::responses::scan;
use crate::limits::transfers::Transfers;
use crate::routes::files::objects;
use axum::Json;
use axum::body::Body;
use axum::extract::{ConnectInfo, State};
use axum::response::{IntoResponse, Response};
use holdfast_api::code::{CODE_OBJECT_BYTES_MAX, CODE_OBJECT_PATH, code_key};
use holdfast_api::files_record::CLUSTER_STORE;
use holdfast_api::names::check_name;
use holdfast_api::schemas::{Name, Namespace};
use holdfast_copies::folder_of;
use holdfast_files::ObjectName;
use holdfast_files::cluster::SIZE_HEADER;
use holdfast_raft_store::ReadPoint;
use holdfast_state::files::{CodeReads, FileReads};
use std::net::SocketAddr;
use std::sync::LazyLock;
use utoipa::PartialSchema;

/// Limits how many code objects are held in memory for transfers, in total and per client address.
static TRANSFERS: LazyLock<Transfers> = LazyLock::new(|| Transfers::fixed(8, 4));

pub fn routes() -> Vec<Route> {
    // Document `name` and `namespace` as ignored parameters, since the CLI's store client always sends them.
    let of_code = |operation: Operation| {
        let about = "Not read, since the path determines the key.";
        let operation = operation.of_template().refuses(503, UNAVAILABLE);
        operation.query("name", Name::schema(), about).query("namespace", Namespace::schema(), about)
    };
    let read = Operation::get(CODE_OBJECT_PATH, "getCodeObject", "Read an object of a template's code");
    let write = Operation::put(CODE_OBJECT_PATH, "putCodeObject", "Write an object of a template's code");
    let listing = Operation::get(
        "/ctrl/templates/{name}/code/objects",
        "listCodeObjects",
        "List the objects of a template's code",
    );
    vec![
        objects::reads_object(of_code(read)).serve(Users::Admins, get),
        objects::writes_object(of_code(write))
            .answers_empty(200, "It is durable.")
            .refuses(409, FENCED)
            .serve(Users::Admins, put),
        objects::lists_objects(of_code(listing), "The sizes by name.")
            .refuses(404, "`NotFound`: the template has no code.")
            .serve(Users::Admins, list),
    ]
}

fn object(query: &QueryArgs) -> Result<ObjectName, Failure> {
    let object = query.text("object")?.and_then(ObjectName::parse);
    object.ok_or_else(|| Failure::invalid("object", "must be a name that Holdfast writes in that folder"))
}

/// Returns a relay that reaches `store` through one of its drones. The built-in store needs none.
async fn relay_to(app: &App, name: &str, store: &str) -> Result<Option<CodeRelay>, Failure> {
    if store == CLUSTER_STORE {
        return Ok(None);
    }
    let ReadPoint { view, now_ms, .. } = app.store.local();
    let drones = scan(move || Ok(store_drones(&view, now_ms)?)).await?;
    CodeRelay::new(app, name, store, drones).map(Some)
}

/// Checks that the caller may read the template's code, and returns the store that has it.
async fn readable_store(app: &App, caller: &Caller, name: &str) -> Result<String, Failure> {
    check_name("name", name)?;
    // Check the caller here, since a `--forward-auth` service may allow every GET below `/templates`.
    if caller.hides_secrets {
        let why = "only those who may read a template's secrets can read its code";
        return Err(Failure::forbidden(why));
    }
    let record = app.read(Consistency::Linearizable).await?.view.files(&code_key(name))?;
    Ok(record.ok_or_else(|| Failure::not_found("the template has no code"))?.store)
}

async fn get(
    State(app): State<App>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    caller: Caller,
    PathArgs(name): PathArgs<String>,
    query: QueryArgs,
) -> Result<Response, Failure> {
    let object = object(&query)?.to_string();
    let range = objects::range(&query)?;
    let store = readable_store(&app, &caller, &name).await?;
    let permit = TRANSFERS.acquire(from.ip(), 1).await;
    let found = match relay_to(&app, &name, &store).await? {
        Some(relay) => {
            let found = relay.get(&object, range.unwrap_or(0..u64::MAX)).await?;
            found.map(|(bytes, size)| (bytes::Bytes::from(bytes), size))
        }
        None => {
            let found = app.copies.get(folder_of(&code_key(&name)), object, range).await?;
            found.map(|found| (found.bytes, found.size))
        }
    };
    Ok(match found {
        Some((bytes, size)) => objects::download(bytes, size, Some(permit)),
        None => objects::missing("the store does not have the object".to_owned()),
    })
}

async fn list(
    State(app): State<App>,
    caller: Caller,
    PathArgs(name): PathArgs<String>,
) -> Result<Response, Failure> {
    let store = readable_store(&app, &caller, &name).await?;
    match relay_to(&app, &name, &store).await? {
        Some(relay) => Ok(Json(relay.list().await?).into_response()),
        None => objects::list_folder(&app, folder_of(&code_key(&name))).await,
    }
}

async fn put(
    State(app): State<App>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    PathArgs(name): PathArgs<String>,
    query: QueryArgs,
    body: Body,
) -> Result<Response, Failure> {
    check_name("name", &name)?;
    let object = object(&query)?;
    let save = objects::completed_save(&query, Some(object))?;
    let len = objects::declared_len(&body, CODE_OBJECT_BYTES_MAX)?;
    let _permit = TRANSFERS.acquire(from.ip(), 1).await;
    // Read the body before checking the upload, since the client reads a refusal only after sending it.
    let bytes = objects::read(body, len).await?;
    let key = code_key(&name);
    let ReadPoint { view, now_ms, .. } = app.read(Consistency::Linearizable).await?;
    let record = view.files(&key)?.unwrap_or_default();
    // Refuse an object unless its upload is the one in progress. An S3 bucket would not refuse it, and would
    // let it overwrite an object of a committed save.
    if view.code_writer(&record, now_ms)? != Some(object.save.generation) {
        return Err(fenced());
    }
    if len == 0 {
        return Err(Failure::invalid("the object", "must not be empty"));
    }
    let object = object.to_string();
    let Some(relay) = relay_to(&app, &name, &record.store).await? else {
        return objects::write(&app, folder_of(&key), object, save, bytes).await;
    };
    relay.put(&object, &bytes).await?;
    Ok([(SIZE_HEADER, len.to_string())].into_response())
}
