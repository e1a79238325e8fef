//! Serves the built-in store's objects to drones and the command line, which use `holdfast_files::cluster`.

use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::files::status::not_owned;
use crate::http::args::QueryArgs;
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{JSON, Operation, Route};
use crate::limits::transfers::{TransferPermit, Transfers};
use crate::routes::files::stored_key;
use axum::body::{Body, HttpBody};
use axum::extract::{ConnectInfo, State};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::OptionFuture;
use holdfast_api::files_record::{CLUSTER_STORE, CODE_NAMESPACE, SaveId, code_key};
use holdfast_api::schemas::{Name, Namespace, integer, of_type, text, words};
use holdfast_copies::{
    OBJECT_BYTES_MAX, ReplicaError, SMALL_BYTES_MAX, folder_of, is_bulk_read, is_valid_name,
};
use holdfast_files::cluster::{LISTING_PATH, MISSING, OBJECT_PATH, OCTETS, SIZE_HEADER};
use holdfast_files::{Folder, ObjectName, parse_claim};
use holdfast_state::files::{CodeReads, CopyReads, FileReads};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::timeout;
use utoipa::PartialSchema;
use utoipa::openapi::Type;

/// Limits the objects in memory, in total and per address. Further uploads get backpressure.
static SMALL_UPLOADS: LazyLock<Transfers> = LazyLock::new(|| Transfers::fixed(192, 64));
static BULK_UPLOADS: LazyLock<Transfers> = LazyLock::new(|| Transfers::fixed(8, 3));
static BULK_DOWNLOADS: LazyLock<Transfers> = LazyLock::new(|| Transfers::fixed(10, 4));
/// An upload that sends nothing for this long loses its slot among the concurrent uploads.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Downloads are written in pieces of this size, each of which resets the connection's idle timer.
const PIECE_BYTES: usize = 256 << 10;
/// Maximum size of an object that belongs to no key, such as a record of the store's owner or a test object.
const NOTE_BYTES_MAX: usize = 4_096;

const UNAVAILABLE: &str = "`FilesUnavailable`: too few copies can be used; the message names them. `Overloaded`: a copy is still fetching. `NoLeader`.";

pub fn routes() -> Vec<Route> {
    let in_folder = |operation: Operation| {
        operation
            .query("name", Name::schema(), "The key's name.")
            .query("namespace", Namespace::schema(), "The key's namespace.")
            .query("folder", words(&["owners", "probes"]), "In place of a key.")
            .refuses(503, UNAVAILABLE)
    };
    let read = Operation::get(OBJECT_PATH, "getFilesObject", "Read an object of the built-in store");
    let write = Operation::put(OBJECT_PATH, "putFilesObject", "Write an object of the built-in store");
    let listing = Operation::get(LISTING_PATH, "listFilesObjects", "List objects of the built-in store");
    vec![
        reads_object(in_folder(read)).serve(Users::Drones, get),
        writes_object(in_folder(write))
            .answers_empty(200, "A majority of the voters has synced it.")
            .serve(Users::Drones, put),
        lists_objects(
            in_folder(listing),
            "The sizes by name, of what a majority of the voters has together.",
        )
        .serve(Users::Drones, list),
    ]
}

fn of_object(operation: Operation) -> Operation {
    operation.required_query("object", text(255).into(), "The object's name.")
}

pub fn reads_object(operation: Operation) -> Operation {
    let end = "The byte at which to stop. If it equals `start`, only the size is read.";
    let size = "The size of the whole object; in a 404 of this route, `missing`.";
    of_object(operation)
        .query("start", integer(0, u64::MAX), "The first byte to read.")
        .query("end", integer(0, u64::MAX), end)
        .answers_with(OCTETS, of_type(Type::String), "As much of the range as it has.")
        .answer_header(SIZE_HEADER, Type::String, size)
        .refuses(404, "`NotFound`: the store does not have it.")
}

pub fn writes_object(operation: Operation) -> Operation {
    let save = "It is the manifest of a save, which a copy takes only with all that it needs.";
    of_object(operation)
        .about("An object never changes, and it is safe to repeat. No route deletes one.")
        .query("save", of_type(Type::Boolean), save)
        .octets(OCTETS)
        .refuses(404, "`NotFound`: no controller has an object that the save needs.")
        .refuses(507, "`Overloaded`: the store is full.")
}

pub fn lists_objects(operation: Operation, about: &str) -> Operation {
    operation.answers_with(
        JSON,
        of_type(Type::Object).additional_properties(Some(integer(0, u64::MAX))),
        about,
    )
}

fn folder(caller: &Caller, query: &QueryArgs) -> Result<Folder, Failure> {
    match query.text("folder")? {
        None => stored_key(caller, query).map(|key| folder_of(&key)),
        Some("owners") => Ok(Folder::Owners),
        Some("probes") => Ok(Folder::Probes),
        Some(_) => Err(Failure::invalid("folder", "must be owners or probes")),
    }
}

fn object(caller: &Caller, query: &QueryArgs) -> Result<(Folder, String), Failure> {
    let folder = folder(caller, query)?;
    let name = query.text("object")?.filter(|name| is_valid_name(&folder, name));
    let name =
        name.ok_or_else(|| Failure::invalid("object", "must be a name that Holdfast writes in that folder"))?;
    Ok((folder, name.to_owned()))
}

pub fn missing(why: String) -> Response {
    ([(SIZE_HEADER, MISSING)], Failure::not_found(why)).into_response()
}

/// A response body that holds its transfer permit until it has been sent.
struct Download(Bytes, #[expect(dead_code, reason = "it is only dropped")] Option<TransferPermit>);

impl AsRef<[u8]> for Download {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Builds the response with `bytes`, a range of an object whose total length is `size`.
pub fn download(bytes: Bytes, size: u64, permit: Option<TransferPermit>) -> Response {
    let headers = [(CONTENT_TYPE.as_str(), OCTETS.to_owned()), (SIZE_HEADER, size.to_string())];
    let bytes = Bytes::from_owner(Download(bytes, permit));
    let len = bytes.len();
    if len <= PIECE_BYTES {
        return (headers, bytes).into_response();
    }
    let pieces = (0..len).step_by(PIECE_BYTES).map(move |at| bytes.slice(at..len.min(at + PIECE_BYTES)));
    let body = Body::from_stream(futures::stream::iter(pieces).map(Ok::<_, !>));
    (headers, [(CONTENT_LENGTH, len.to_string())], body).into_response()
}

pub fn range(query: &QueryArgs) -> Result<Option<Range<u64>>, Failure> {
    let number = |field| {
        let number = query.text(field)?.map(str::parse::<u64>).transpose();
        number.map_err(|_| Failure::invalid(field, "must be a number of bytes"))
    };
    Ok(match (number("start")?, number("end")?) {
        (None, None) => None,
        (start, end) => Some(start.unwrap_or(0)..end.unwrap_or(u64::MAX)),
    })
}

async fn get(
    State(app): State<App>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    caller: Caller,
    query: QueryArgs,
) -> Result<Response, Failure> {
    let (folder, name) = object(&caller, &query)?;
    let mut range = range(&query)?;
    // For a small object, such as most manifests, narrow the range so that the read needs no bulk permit.
    if is_bulk_read(range.as_ref())
        && let Some(found) = app.copies.get(folder.clone(), name.clone(), Some(0..0)).await?
        && found.size <= SMALL_BYTES_MAX as u64
    {
        let requested = range.unwrap_or(0..u64::MAX);
        range =
            Some(requested.start..requested.end.min(requested.start.saturating_add(SMALL_BYTES_MAX as u64)));
    }
    let permit =
        OptionFuture::from(is_bulk_read(range.as_ref()).then(|| BULK_DOWNLOADS.acquire(from.ip(), 1))).await;
    let Some(found) = app.copies.get(folder, name, range).await? else {
        return Ok(missing("no controller has the object".to_owned()));
    };
    Ok(download(found.bytes, found.size, permit))
}

async fn list(State(app): State<App>, caller: Caller, query: QueryArgs) -> Result<Response, Failure> {
    list_folder(&app, folder(&caller, &query)?).await
}

pub async fn list_folder(app: &App, folder: Folder) -> Result<Response, Failure> {
    Ok(([(CONTENT_TYPE, JSON)], app.copies.list(folder).await?).into_response())
}

/// Returns the save whose manifest is `object`, if the query has the `save` flag.
pub fn completed_save(query: &QueryArgs, object: Option<ObjectName>) -> Result<Option<SaveId>, Failure> {
    if !query.flag("save")? {
        return Ok(None);
    }
    let manifest = object.filter(|object| object.part == 0);
    Ok(Some(manifest.ok_or_else(|| Failure::invalid("save", "is only for manifests"))?.save))
}

pub fn declared_len(body: &Body, len_max: usize) -> Result<usize, Failure> {
    let len = body.size_hint().exact().ok_or_else(|| Failure::invalid("Content-Length", "is missing"))?;
    let len = usize::try_from(len).ok().filter(|len| *len <= len_max);
    len.ok_or_else(|| Failure::too_large(format!("that object may have at most {len_max} bytes")))
}

async fn put(
    State(app): State<App>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    caller: Caller,
    query: QueryArgs,
    body: Body,
) -> Result<Response, Failure> {
    let (folder, name) = object(&caller, &query)?;
    let is_key = matches!(folder, Folder::Key { .. });
    let save = completed_save(&query, if is_key { ObjectName::parse(&name) } else { None })?;
    let len = declared_len(&body, if is_key { OBJECT_BYTES_MAX } else { NOTE_BYTES_MAX })?;
    let uploads = if len > SMALL_BYTES_MAX { &BULK_UPLOADS } else { &SMALL_UPLOADS };
    let _permit = uploads.acquire(from.ip(), 1).await;
    // Read the body before checking access, since a client sees a refusal only after sending its body.
    let bytes = read(body, len).await?;
    check_write(&app, &caller, &folder, &name).await?;
    write(&app, folder, name, save, bytes).await
}

/// Writes an object, which may be the manifest that completes `save`.
pub async fn write(
    app: &App,
    folder: Folder,
    name: String,
    save: Option<SaveId>,
    bytes: Bytes,
) -> Result<Response, Failure> {
    let len = bytes.len();
    let written = match save {
        Some(save) => app.copies.put_save(folder, save, bytes).await,
        None => app.copies.put(folder, name, bytes).await,
    };
    match written {
        Ok(()) => Ok([(SIZE_HEADER, len.to_string())].into_response()),
        Err(ReplicaError::Missing(why)) => Ok(missing(why)),
        Err(error) => Err(error.into()),
    }
}

pub async fn read(body: Body, len: usize) -> Result<Bytes, Failure> {
    // Fail with a retryable error, since the client may have a better link to another controller.
    let cut_off = || Failure::files_unavailable("the body has not arrived; nothing was done");
    let mut bytes = Vec::with_capacity(len);
    let mut chunks = body.into_data_stream();
    while let Some(chunk) = timeout(STALL_TIMEOUT, chunks.next()).await.map_err(|_| cut_off())? {
        bytes.extend_from_slice(&chunk.map_err(|_| cut_off())?);
    }
    Ok(bytes.into())
}

/// Checks that a drone's write to a template's code is a deletion that the leader has ordered.
async fn check_code_deletion(app: &App, template: &str, name: &str) -> Result<(), Failure> {
    let point = app.read(Consistency::Linearizable).await?;
    let record = point.view.files(&code_key(template))?.unwrap_or_default();
    let writer = point.view.code_writer(&record, point.now_ms)?;
    let is_ordered = ObjectName::parse(name).is_some_and(|object| Some(object.save.generation) == writer);
    if is_ordered && record.has_content() && record.checkpoints.saves.is_empty() {
        return Ok(());
    }
    Err(Failure::forbidden("only an administrator can change a template's code"))
}

/// Authorises a write to the built-in store. A drone may record this cluster as the store's first owner
/// (epoch 1), write once the cluster owns the store, and upload saves after a restore. Admins may also write
/// in order to make this cluster the owner in a later epoch, or to move files into the store.
async fn check_write(app: &App, caller: &Caller, folder: &Folder, name: &str) -> Result<(), Failure> {
    let is_admin = caller.is_admin();
    if let Folder::Key { namespace, name: template } = folder
        && namespace == CODE_NAMESPACE
        && !is_admin
    {
        return check_code_deletion(app, template, name).await;
    }
    let is_owned = app.store.local().view.owned_files_store(CLUSTER_STORE)?.is_some();
    if *folder != Folder::Owners && (is_admin || is_owned) {
        return Ok(());
    }
    let view = app.read(Consistency::Linearizable).await?.view;
    let is_owned = view.owned_files_store(CLUSTER_STORE)?.is_some();
    if *folder != Folder::Owners {
        let is_rescue = matches!(folder, Folder::Key { .. }) && view.restored()?.is_some();
        return if is_owned || is_rescue {
            Ok(())
        } else {
            Err(Failure::files_unavailable(not_owned(CLUSTER_STORE)))
        };
    }
    let (cluster_id, epoch) =
        parse_claim(name).ok_or_else(|| Failure::invalid("object", "must be EPOCH-CLUSTER"))?;
    let is_ours = cluster_id == app.cluster().await?.cluster_id;
    if !(is_admin || (is_ours && epoch == 1)) || (is_owned && !is_ours) {
        let why =
            "only an administrator can claim a later epoch, and only for this cluster once it owns the store";
        return Err(Failure::forbidden(why));
    }
    let voters = view.copies()?.voters;
    match voters.sets.iter().flatten().find(|member| !voters.directories.contains_key(member)) {
        Some(member) if !is_owned => Err(Failure::files_unavailable(format!(
            "{CLUSTER_STORE} needs a --files-dir on every controller, and controller {member} has none"
        ))),
        _ => Ok(()),
    }
}
