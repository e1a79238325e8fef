//! The state of the built-in store, and moves between stores.

use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::files::moves;
use crate::http::args::{QueryArgs, Write, bad_cursor, encode_cursor};
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::http::responses::scan;
use crate::routes::keys::check_key;
use axum::Json;
use axum::extract::State;
use holdfast_api::code::is_code_key;
use holdfast_api::files::check_store;
use holdfast_api::files_copies::{FilesStatus, KeyHead, KeyHeads, MOVED_KEYS_MAX, MoveFiles, MovedFiles};
use holdfast_api::schemas::of_type;
use holdfast_state::files::CopyReads;
use holdfast_types::KeyName;
use utoipa::openapi::Type;

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/files/status", "getFilesStatus", "Get the state of the controllers' copies of the files")
            .about("It asks every controller, and takes up to 3 s.")
            .answers::<FilesStatus>("The state of each copy.")
            .serve(Users::ReadersOfAll, status),
        Operation::get("/ctrl/files/heads", "listFilesHeads", "List the last saves in the built-in store")
            .about("After a take-over it also has the keys that `/ctrl/files` lacks.")
            .paged()
            .answers::<KeyHeads>("A page may be empty even if more follow.")
            .serve(Users::Drones, heads),
        Operation::post("/ctrl/files/verify", "verifyFiles", "Have the controllers read and repair their copies of the files")
            .about("It only begins that. `/ctrl/files/status` has `verifying` for each copy until it is done.")
            .answers::<FilesStatus>("Every controller has begun.")
            .refuses(503, "`NoLeader`, `Overloaded`. `FilesUnavailable`: a controller or its copy is down.")
            .serve(Users::Admins, verify),
        Operation::post("/ctrl/files/move", "moveFiles", "Switch keys to another store")
            .about("The caller has claimed that store and copied the saves. This cluster becomes its owner. It is safe to repeat.")
            .query("code", of_type(Type::Boolean), "The caller has copied the pinned saves of any code too.")
            .body::<MoveFiles>()
            .answers::<MovedFiles>("Each key has moved, or has a problem.")
            .refuses(409, "`ChangeUnsafe`: one of the stores is not ready for it.")
            .refuses(503, "`NoLeader`, `Overloaded`. `FilesUnavailable`: this cluster does not own `from`.")
            .serve(Users::Admins, move_files),
    ]
}

async fn status(State(app): State<App>) -> Result<Json<FilesStatus>, Failure> {
    // Catch up first, so that the status includes everything committed before the request.
    app.read(Consistency::Linearizable).await?;
    Ok(Json(app.copies.exact_status().await?))
}

async fn verify(State(app): State<App>, write: Write) -> Result<Json<FilesStatus>, Failure> {
    write.no_body()?;
    app.copies.scrub_now().await?;
    Ok(Json(app.copies.exact_status().await?))
}

async fn heads(State(app): State<App>, query: QueryArgs) -> Result<Json<KeyHeads>, Failure> {
    let limit = query.limit()?;
    let after = query.cursor()?.map(|cursor| {
        let (namespace, name) = cursor.split_once('\0').ok_or_else(bad_cursor)?;
        Ok::<_, Failure>(KeyName { namespace, name }.with_tag(""))
    });
    let after = after.transpose()?;
    let view = app.read(query.consistency()?).await?.view;
    let rows = scan(move || Ok(view.required_saves(after.as_ref(), limit)?)).await?;
    let last = if rows.len() == limit { rows.last() } else { None };
    let next_cursor = last.map(|(key, _)| encode_cursor(&format!("{}\0{}", key.namespace, key.name)));
    let saved = rows.into_iter().filter(|(_, required)| required.save.is_some());
    let heads = saved.map(|(key, required)| KeyHead {
        name: key.name,
        namespace: key.namespace,
        head: required.save,
    });
    Ok(Json(KeyHeads { heads: heads.collect(), next_cursor }))
}

async fn move_files(
    State(app): State<App>,
    query: QueryArgs,
    write: Write,
) -> Result<Json<MovedFiles>, Failure> {
    let request: MoveFiles = write.json()?;
    check_store("from", &request.from)?;
    check_store("to", &request.to)?;
    if request.to == request.from || request.to.is_empty() {
        return Err(Failure::invalid("to", "must be another store than `from`"));
    }
    if request.keys.len() > MOVED_KEYS_MAX {
        return Err(Failure::invalid("keys", format!("must have at most {MOVED_KEYS_MAX} keys")));
    }
    // To move a template's code, the caller must confirm with `code=true` that it also copied older versions.
    if !query.flag("code")? && request.keys.iter().any(|key| is_code_key(&key.namespace, &key.name)) {
        let why = "include a template's code, so copy its pinned saves too, and pass code=true";
        return Err(Failure::invalid("keys", why));
    }
    let mut ordinary = request.keys.iter().filter(|key| !is_code_key(&key.namespace, &key.name));
    ordinary.try_for_each(|key| check_key(KeyName { namespace: &key.namespace, name: &key.name }))?;
    Ok(Json(MovedFiles { problems: moves::move_files(&app, &request).await? }))
}
