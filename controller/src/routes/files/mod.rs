//! Routes that show the recorded state of keys' files and their stores.

pub mod backups;
pub mod checkpoints;
pub mod copies;
pub mod jobs;
pub mod objects;

use crate::app::App;
use crate::error::Failure;
use crate::files::status;
use crate::http::args::{QueryArgs, Write, encode_cursor};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::http::prefix_search::{files_page, row_range};
use crate::http::responses::scan;
use crate::routes::keys::{key_of, named_key, namespace_in_query};
use axum::Json;
use axum::extract::State;
use holdfast_api::code::{CODE_NAMESPACE, code_key, is_code_key};
use holdfast_api::files::{FilesInfo, FilesPage, FilesRequest, FilesStores};
use holdfast_api::limits::KEY_NAME_BYTES_MAX;
use holdfast_api::names::check_text;
use holdfast_api::schemas::of_type;
use holdfast_api::{AccessRole, KeyConfig};
use holdfast_raft_store::ReadPoint;
use holdfast_state::files::FileReads;
use holdfast_types::KeyName;
use utoipa::openapi::Type;

pub const NO_FILES: &str = "`NotFound`: the key has no files.";

/// Parses a `FilesRequest`, which several routes share, and its key. Rejects optional fields not in `takes`.
fn read_request(write: &Write, takes: &[&str]) -> Result<(KeyConfig, FilesRequest), Failure> {
    let request: FilesRequest = write.json()?;
    let given = [
        ("save", request.save.is_some()),
        ("store", request.store.is_some()),
        ("checkpoint", request.checkpoint.is_some()),
        ("at", request.at.is_some()),
        ("restart", request.restart),
        ("give_to", request.give_to.is_some()),
    ];
    match given.into_iter().find(|(field, is_given)| *is_given && !takes.contains(field)) {
        Some((field, _)) => Err(Failure::invalid(field, "is not a field of this request")),
        None => Ok((key_of(KeyName { namespace: &request.namespace, name: &request.name })?, request)),
    }
}

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/files", "listFiles", "List the keys that have files")
            .of_some_keys()
            .query("code", of_type(Type::Boolean), "Also list the reserved keys that hold templates' code.")
            .paged()
            .answers::<FilesPage>("A page may be empty even if more follow.")
            .serve(Users::Readers, list),
        Operation::get("/ctrl/files/stores", "listFilesStores", "List the stores for files")
            .reads()
            .answers::<FilesStores>("Those that a drone offers, or that are on record.")
            .serve(Users::ReadersOfAll, stores),
        Operation::get("/ctrl/key/files", "getFiles", "Get the state of a key's files")
            .of_key()
            .reads()
            .answers::<FilesInfo>("Also after they were deleted.")
            .refuses(404, NO_FILES)
            .serve(Users::Readers, show),
    ]
}

/// Like [`named_key`], but also accepts the key of a template's code, for backups and moves.
fn stored_key(caller: &Caller, query: &QueryArgs) -> Result<KeyConfig, Failure> {
    let is_for_code = query.has("namespace", CODE_NAMESPACE) && sees_code(caller);
    match query.text("name")? {
        Some(name) if is_for_code && is_code_key(CODE_NAMESPACE, name) => Ok(code_key(name)),
        _ => named_key(caller, query),
    }
}

fn sees_code(caller: &Caller) -> bool {
    caller.namespace().is_none() && caller.token().is_none_or(|token| token.grant.role != AccessRole::Connect)
}

pub fn info(point: &ReadPoint, key: KeyConfig) -> Result<FilesInfo, Failure> {
    let record = point.view.files(&key)?.ok_or_else(|| Failure::not_found("the key has no files"))?;
    Ok(status::info(&point.view, key, record, point.now_ms)?)
}

async fn show(State(app): State<App>, caller: Caller, query: QueryArgs) -> Result<Json<FilesInfo>, Failure> {
    let key = stored_key(&caller, &query)?;
    info(&app.read(query.consistency()?).await?, key).map(Json)
}

async fn list(State(app): State<App>, caller: Caller, query: QueryArgs) -> Result<Json<FilesPage>, Failure> {
    let prefix = query.text("prefix")?.unwrap_or_default().to_owned();
    check_text("prefix", &prefix, KEY_NAME_BYTES_MAX)?;
    let limit = query.limit()?;
    let lists_code = query.flag("code")? && sees_code(&caller);
    let cursor = query.cursor()?;
    let namespace = namespace_in_query(&caller, &query)?;
    let (start, end) = row_range(cursor, namespace.as_deref(), &prefix);
    let ReadPoint { view, now_ms, .. } = app.read(query.consistency()?).await?;
    let page = scan(move || {
        let (rows, next) = files_page(&view, start, end.as_deref(), &prefix, limit)?;
        let next_cursor = next.map(|(namespace, name)| encode_cursor(&format!("{namespace}\0{name}")));
        let mut page = FilesPage { files: Vec::new(), next_cursor };
        for (key, record) in rows.into_iter().filter(|(key, _)| lists_code || key.namespace != CODE_NAMESPACE)
        {
            page.files.push(status::info(&view, key, record, now_ms)?);
        }
        Ok(page)
    });
    page.await.map(Json)
}

async fn stores(State(app): State<App>, query: QueryArgs) -> Result<Json<FilesStores>, Failure> {
    let ReadPoint { view, now_ms, .. } = app.read(query.consistency()?).await?;
    let stores = scan(move || Ok(status::stores(&view, &status::store_drones(&view, now_ms)?)?)).await?;
    Ok(Json(FilesStores { stores }))
}
