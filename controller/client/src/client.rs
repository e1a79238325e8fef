//! [`Client`] and its typed methods for the core HTTP API.

use crate::background::BackgroundWork;
use crate::error::ClientError;
use crate::listing::{BackendQuery, DroneFilter, KeyFilter, page, query, rows};
use crate::policy::RequestOptions;
use crate::token_file::TokenFile;
use crate::transport::{Attempts, Body, Call, Destination, Reply, Transport, Wait, random_idempotency_key};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use holdfast_api::access_tokens::{AccessTokenInfo, CreateAccessToken, CreatedAccessToken};
use holdfast_api::boot_clock::boot_ms;
use holdfast_api::headers::{OUTPUT_KEEP_ALIVE, OUTPUT_WITH_KEEP_ALIVES};
use holdfast_api::health::Health;
use holdfast_api::http::{
    BackendInfo, BackendPage, BackendStatusMessage, Checksum, ClockOffsets, ClusterInfo, ClusterState,
    ConnectRequest, ConnectResponse, DrainRequest, DrainResult, DroneInfo, DronePage, FormatLevel,
    InitCluster, InitResult, KeyInfo, KeyName, KeyPage, KeyStatus, LostRequest, MaxTtl, MemberChangeResult,
    RevokeRequest, SetMember, StatusResponse, TransferLeader,
};
use holdfast_api::limits::{LIST_LIMIT_MAX, WAIT_SLICE_MS};
use holdfast_api::lock::{
    HeldLock, LockHolders, LockLease, ReleaseLock, ReleaseResult, RenewLocks, RenewedLocks,
};
use holdfast_api::{ApiError, ApiErrorKind, ControllerUrl, TerminationKind};
use holdfast_members::ClusterRef;
use holdfast_tls::{ClientTls, failure_reason};
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How long a backup stream may stay idle before it counts as broken.
const SNAPSHOT_SILENCE: Duration = Duration::from_secs(30);

/// A client of a Holdfast cluster. Clones are cheap, and share the connections and the known leader.
///
/// A client uses only the cluster that responds first, or a cluster restored from a backup of that one. If
/// any other cluster takes its place at all of the client's URLs, calls fail with the status 421.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) transport: Arc<Transport>,
    pub(crate) background: Arc<BackgroundWork>,
    options: Arc<RequestOptions>,
    destination: Destination,
    pub(crate) ends_process: bool,
}

impl Client {
    /// Makes a client of the controllers at `urls`, such as `http://10.0.0.1:7101`, or `https://TOKEN@10.0.0.1:7101` with an
    /// access token. It connects with the first request. Certificates are checked against the CAs that the system trusts.
    pub fn new(urls: Vec<String>) -> Result<Self, ClientError> {
        let urls = urls.iter().map(|url| ControllerUrl::parse("controller URL", url));
        let tls = ClientTls::new(None, None);
        let tls = tls.map_err(|error| ClientError::Unreachable { detail: error.to_string() })?;
        Self::with_tls(&urls.collect::<Result<Vec<_>, _>>()?, &tls)
    }

    /// Like [`Client::new`], but with custom CAs or a client certificate.
    pub fn with_tls(urls: &[ControllerUrl], tls: &ClientTls) -> Result<Self, ClientError> {
        Transport::new(urls, tls, None).map(Self::over)
    }

    /// Like [`Client::with_tls`], but reads the access token from `path` for the URLs that have none. The
    /// file is reread whenever the token is refused, so write the new token before you revoke the old one.
    pub fn with_token_file(
        urls: &[ControllerUrl],
        tls: &ClientTls,
        path: &Path,
    ) -> Result<Self, ClientError> {
        let file = TokenFile::open(path)?;
        let urls = Vec::from_iter(urls.iter().map(|url| url.clone().or_token(Some(&file.token.lock()))));
        Transport::new(&urls, tls, Some(file)).map(Self::over)
    }

    fn over(transport: Transport) -> Self {
        Self {
            transport: Arc::new(transport),
            background: Arc::default(),
            options: Arc::default(),
            destination: Destination::Current,
            ends_process: true,
        }
    }

    /// Returns a clone bound to `cluster`, even if this client moves to a cluster restored from a backup.
    pub(crate) fn pinned_to(&self, cluster: ClusterRef) -> Self {
        Self { destination: Destination::Pinned(cluster), ..self.clone() }
    }

    pub(crate) fn cluster(&self) -> ClusterRef {
        self.transport.cluster_of(&self.destination)
    }

    /// Returns a clone of this client that uses `options`.
    pub fn with_options(&self, options: RequestOptions) -> Self {
        Self { options: Arc::new(options), ..self.clone() }
    }

    /// Returns a clone in which [`Self::hold`] exits the process only if `end_process` is true, the default.
    /// The exit stops work that still runs at the lock's hard deadline, after which another holder may get
    /// the lock. Pass false only if the work writes to storage that rejects stale fencing tokens.
    pub fn with_end_process(&self, end_process: bool) -> Self {
        Self { ends_process: end_process, ..self.clone() }
    }

    /// Returns this client's request options.
    pub fn options(&self) -> &RequestOptions {
        &self.options
    }

    /// Gets the backend that holds a key. If the key is free, a backend is started.
    ///
    /// If the request names a key, a retry returns the same backend, but `spawned` is false even if an
    /// earlier attempt started it. Without a key, an `Idempotency-Key` keeps a retry from starting a second
    /// backend. One attempt may take `wait_ms` plus a few seconds.
    ///
    /// The ttl in the response may differ from the one asked for: it is lowered to the cluster's ceiling, and a held key keeps its
    /// own. A request with `files` is refused as `KeyHeld` if the key's backend was started without them.
    pub async fn connect_key(&self, request: &ConnectRequest) -> Result<ConnectResponse, ClientError> {
        let mut call = match self.options.idempotency_key {
            // Sort the fields via `Value`: a retry with an `Idempotency-Key` must send identical bytes, even
            // from a newer version of this client.
            Some(_) => self.post(["ctrl", "connect"], &serde_json::to_value(request).map_err(not_json)?)?,
            None => self.post(["ctrl", "connect"], request)?,
        };
        call.batch_verb = Some("connect");
        if request.key.is_none() && call.idempotency_key.is_none() {
            call.idempotency_key = Some(random_idempotency_key());
        }
        let wait = Wait::from_now(request.capped_wait_ms());
        self.after_starting_watches().await;
        let mut attempts = Attempts::default();
        let reply = loop {
            match self.transport.run_waiting(&call, wait, &self.options, &mut attempts).await {
                // A long `wait` is split over several requests, so retry if only this one's part ran out.
                // That refusal comes after the controller has waited, whereas a final one comes at once.
                Err(ClientError::Refused(error, _))
                    if matches!(error.kind, ApiErrorKind::KeyHeld | ApiErrorKind::NoDroneAvailable)
                        && boot_ms().saturating_sub(attempts.last_sent_ms) >= WAIT_SLICE_MS / 2
                        && wait.left_ms() > 0 => {}
                reply => break reply?,
            }
        };
        let connected: ConnectResponse = reply.json()?;
        if request.spawn_config.as_ref().is_some_and(|it| it.files.is_some()) && connected.files.is_none() {
            let message = format!(
                "the key is held by the backend {0}, which was started without files, so what it writes is not saved. \
                 Terminate it with `holdfast backends terminate {0}`, or omit files",
                connected.backend_id
            );
            let error = ApiError { id: String::new(), kind: ApiErrorKind::KeyHeld, message };
            return Err(ClientError::Refused(error, ApiErrorKind::KeyHeld.http_status()));
        }
        Ok(connected)
    }

    /// Gets a backend's latest status.
    pub async fn backend_status(&self, backend: &str) -> Result<BackendStatusMessage, ClientError> {
        self.run(&self.get(["pub", "b", backend, "status"])).await?.json()
    }

    /// Terminates a backend: `Soft` gives it its grace period, and `Hard` kills it at once.
    pub async fn terminate(&self, backend: &str, kind: TerminationKind) -> Result<(), ClientError> {
        let verb = match kind {
            TerminationKind::Soft => "soft-terminate",
            TerminationKind::Hard => "hard-terminate",
        };
        self.run(&self.post_without_body(["ctrl", "b", backend, verb])).await.map(drop)
    }

    /// Stops scheduling new backends on a drone.
    pub async fn drain(&self, cluster: &str, drone: &str) -> Result<DrainResult, ClientError> {
        self.run(&self.post_without_body(["ctrl", "c", cluster, "d", drone, "drain"])).await?.json()
    }

    /// Like [`Self::drain`], but can set a deadline for the remaining backends, or undo a drain.
    pub async fn drain_with(
        &self,
        cluster: &str,
        drone: &str,
        request: &DrainRequest,
    ) -> Result<DrainResult, ClientError> {
        self.run(&self.post(["ctrl", "c", cluster, "d", drone, "drain"], request)?).await?.json()
    }

    /// Declares a drone's machine dead. Its backends' keys are freed at once, so a key whose backend still
    /// runs can get a second backend. With `undo`, a Plane drone may use the drone's name again.
    pub async fn declare_lost(
        &self,
        cluster: &str,
        drone: &str,
        request: &LostRequest,
    ) -> Result<DrainResult, ClientError> {
        self.run(&self.post(["ctrl", "c", cluster, "d", drone, "lost"], request)?).await?.json()
    }

    /// Revokes all connection tokens that `user` has for a backend, and closes their connections.
    pub async fn revoke_tokens(&self, backend: &str, user: &str) -> Result<(), ClientError> {
        let body = RevokeRequest { backend_id: backend.to_owned(), user: user.to_owned() };
        self.run(&self.post(["ctrl", "b", "revoke"], &body)?).await.map(drop)
    }

    /// Gets one page of the held keys.
    pub async fn list_keys_page(
        &self,
        filter: &KeyFilter,
        cursor: Option<String>,
    ) -> Result<KeyPage, ClientError> {
        self.fetch(["ctrl", "keys"], query(filter.fields(), filter.page_rows, cursor)).await
    }

    /// Streams all held keys, page by page.
    pub fn list_keys(
        &self,
        filter: KeyFilter,
    ) -> impl Stream<Item = Result<KeyInfo, ClientError>> + Send + use<> {
        self.listing(&["ctrl", "keys"], "keys", filter.fields(), filter.page_rows)
    }

    /// Gets one held key. If it is free, the request is refused as `NotFound`.
    pub async fn get_key(&self, name: &str, namespace: &str) -> Result<KeyInfo, ClientError> {
        self.fetch(["ctrl", "key"], key_query(name, namespace)).await
    }

    /// Gets why a key is not running, and its last backends. The key may be free.
    pub async fn key_status(&self, name: &str, namespace: &str) -> Result<KeyStatus, ClientError> {
        self.fetch(["ctrl", "key", "status"], key_query(name, namespace)).await
    }

    /// Gets a key's former lock holders, how each hold ended, and the number of waiters. The key may be free.
    pub async fn lock_holders(&self, name: &str, namespace: &str) -> Result<LockHolders, ClientError> {
        self.fetch(["ctrl", "key", "holders"], key_query(name, namespace)).await
    }

    /// Refuses further renewals of a key, so that its backend terminates when the lease ends. Neither the
    /// cluster itself nor a request to the key's URL then starts a new backend, but an explicit connect does.
    pub async fn prevent_renewal(&self, name: &str, namespace: &str) -> Result<(), ClientError> {
        self.set_renewal("prevent-renewal", name, namespace).await
    }

    /// Undoes [`Client::prevent_renewal`].
    pub async fn allow_renewal(&self, name: &str, namespace: &str) -> Result<(), ClientError> {
        self.set_renewal("allow-renewal", name, namespace).await
    }

    /// Frees an expired key. If it has not expired, the request is refused.
    pub async fn revoke_key(&self, name: &str, namespace: &str) -> Result<(), ClientError> {
        self.run(&Call { query: key_query(name, namespace), ..self.delete(["ctrl", "key"]) }).await.map(drop)
    }

    /// Renews a key that this program holds. The returned deadlines count from this call.
    pub async fn renew_lock(&self, held: &HeldLock) -> Result<LockLease, ClientError> {
        self.transport.run(&self.post(["ctrl", "key", "renew"], held)?, &self.options).await?.json()
    }

    /// Renews many keys that this program holds by one request, as [`Lease`](crate::Lease) does by itself.
    /// Only the tokens in `renewed` are extended, and their deadlines count from this call.
    pub async fn renew_locks(&self, request: &RenewLocks) -> Result<RenewedLocks, ClientError> {
        self.transport.run(&self.post(["ctrl", "key", "renew-round"], request)?, &self.options).await?.json()
    }

    /// Frees a key that this program holds. Returns whether it was held until now.
    pub async fn release_lock(&self, held: &HeldLock) -> Result<bool, ClientError> {
        let HeldLock { name, namespace, token } = held.clone();
        self.release_lock_with(&ReleaseLock { name, namespace, token, lost: false }).await
    }

    /// Like [`Self::release_lock`], but can also report that the lock was lost.
    pub async fn release_lock_with(&self, request: &ReleaseLock) -> Result<bool, ClientError> {
        let call = Call { batch_verb: Some("release"), ..self.post(["ctrl", "key", "release"], request)? };
        Ok(self.run(&call).await?.json::<ReleaseResult>()?.updated)
    }

    /// Gets one page of the backends, including those that have ended recently.
    pub async fn list_backends_page(
        &self,
        filter: &BackendQuery,
        cursor: Option<String>,
    ) -> Result<BackendPage, ClientError> {
        self.fetch(["ctrl", "backends"], query(filter.fields(), filter.page_rows, cursor)).await
    }

    /// Streams all backends, page by page.
    pub fn list_backends(
        &self,
        filter: BackendQuery,
    ) -> impl Stream<Item = Result<BackendInfo, ClientError>> + Send + use<> {
        self.listing(&["ctrl", "backends"], "backends", filter.fields(), filter.page_rows)
    }

    /// Gets one backend, or `None` if the cluster has no record of it.
    pub async fn get_backend(&self, id: &str) -> Result<Option<BackendInfo>, ClientError> {
        // The API cannot get a single backend, so list by id prefix. An exact match sorts first.
        let filter =
            BackendQuery { prefix: Some(id.to_owned()), page_rows: Some(1), ..BackendQuery::default() };
        let first = std::pin::pin!(self.list_backends(filter)).try_next().await?;
        Ok(first.filter(|backend| backend.id == id))
    }

    /// Gets one page of the drones.
    pub async fn list_drones_page(
        &self,
        filter: &DroneFilter,
        cursor: Option<String>,
    ) -> Result<DronePage, ClientError> {
        let fields = [("cluster", filter.cluster.clone())];
        self.fetch(["ctrl", "drones"], query(fields, filter.page_rows, cursor)).await
    }

    /// Streams all drones, page by page.
    pub fn list_drones(
        &self,
        filter: DroneFilter,
    ) -> impl Stream<Item = Result<DroneInfo, ClientError>> + Send + use<> {
        self.listing(&["ctrl", "drones"], "drones", vec![("cluster", filter.cluster)], filter.page_rows)
    }

    /// Gets the state of the cluster and its members, as the leader sees it.
    pub async fn get_cluster(&self) -> Result<ClusterInfo, ClientError> {
        let reply = self.run(&self.get(["ctrl", "cluster"])).await?;
        self.members_of(&reply)
    }

    /// Like [`Self::get_cluster`], but gets the possibly stale view of `url`. Makes one attempt.
    pub async fn get_cluster_at(&self, url: &str) -> Result<ClusterInfo, ClientError> {
        let mut call = self.get(["ctrl", "cluster"]);
        call.query = vec![("consistency", "local".to_owned())];
        self.members_of(&self.transport.once(&call, url).await?)
    }

    /// Gets the offsets that convert the cluster times in responses to wall-clock times.
    pub async fn clock_offsets(&self) -> Result<ClockOffsets, ClientError> {
        self.run(&self.get(["ctrl", "cluster", "clock"])).await?.json()
    }

    /// Parses a `ClusterInfo`. The client may then send its token for `reply.url` to the members listed.
    fn members_of(&self, reply: &Reply) -> Result<ClusterInfo, ClientError> {
        let info: ClusterInfo = reply.json()?;
        self.transport.follow_members(&reply.url, &info);
        Ok(info)
    }

    /// Streams a backup of the state at one instant, which includes everything acknowledged before. A stream that breaks is not
    /// resumed: the backup is incomplete, readers refuse it, and the caller has to start again.
    pub async fn snapshot(&self) -> Result<SnapshotStream, ClientError> {
        let (url, response, _) = self.open_stream(self.get(["ctrl", "snapshot"])).await?;
        Ok(SnapshotStream { url, response })
    }

    /// Gets the last `tail` lines of a backend's output and, with `follow`, the rest until it ends.
    pub async fn logs(&self, backend: &str, tail: usize, follow: bool) -> Result<OutputStream, ClientError> {
        let mut call = self.get(["ctrl", "b", backend, "logs"]);
        call.query = vec![("tail", tail.to_string()), ("follow", follow.to_string())];
        self.open_output(call).await
    }

    pub(crate) async fn open_output(&self, mut call: Call) -> Result<OutputStream, ClientError> {
        call.accept = Some(OUTPUT_WITH_KEEP_ALIVES);
        let (url, response, _) = self.open_stream(call).await?;
        Ok(OutputStream { url, response })
    }

    /// Adds a member, or changes a member's address. A repeated request changes nothing.
    pub async fn set_member(&self, member: &SetMember) -> Result<MemberChangeResult, ClientError> {
        self.set_member_with(member, false).await
    }

    /// Like [`Self::set_member`]. With `accept_loss` the member becomes a voter without waiting for the
    /// replicas of the built-in store, so a majority of the voters may then lack some saves.
    pub async fn set_member_with(
        &self,
        member: &SetMember,
        accept_loss: bool,
    ) -> Result<MemberChangeResult, ClientError> {
        let call = self.post(["ctrl", "cluster", "members"], member)?;
        self.run(&Call { query: loss_query(accept_loss), ..call }).await?.json()
    }

    /// Asks the waiting controller at `url` to form a cluster. Makes one attempt; it is safe to repeat at the same controller.
    pub async fn init_cluster_at(&self, url: &str, init: &InitCluster) -> Result<InitResult, ClientError> {
        let call = self.post(["ctrl", "cluster", "init"], init)?;
        self.transport.once(&call, url).await?.json()
    }

    /// Removes a member forever. A repeated request changes nothing.
    pub async fn remove_member(&self, id: u64) -> Result<MemberChangeResult, ClientError> {
        self.remove_member_with(id, false).await
    }

    /// Like [`Self::remove_member`]. With `accept_loss` it does not wait for the replicas of the built-in
    /// store, so saves that only this member has are lost.
    pub async fn remove_member_with(
        &self,
        id: u64,
        accept_loss: bool,
    ) -> Result<MemberChangeResult, ClientError> {
        let call = self.delete(["ctrl", "cluster", "members", &id.to_string()]);
        self.run(&Call { query: loss_query(accept_loss), ..call }).await?.json()
    }

    /// Chooses the correct state checksum when the replicas disagree. Returns whether anything changed.
    pub async fn accept_checksum(&self, checksum: &Checksum) -> Result<bool, ClientError> {
        self.update(self.post(["ctrl", "cluster", "checksum"], checksum)?).await
    }

    /// Resumes a cluster that stopped because a restore superseded it. Returns whether it was stopped.
    pub async fn resume_cluster(&self) -> Result<bool, ClientError> {
        self.update(self.post_without_body(["ctrl", "cluster", "resume"])).await
    }

    /// Raises the cluster's data format level, after an upgrade. Returns whether it was lower before.
    pub async fn raise_format_level(&self, level: u32) -> Result<bool, ClientError> {
        self.raise_format_level_with(level, false).await
    }

    /// Like [`Self::raise_format_level`]. `force` proceeds even if new access rules may break applications.
    pub async fn raise_format_level_with(&self, level: u32, force: bool) -> Result<bool, ClientError> {
        let call = self.post(["ctrl", "cluster", "format-level"], &FormatLevel { level })?;
        let query = Vec::from_iter(force.then(|| ("force", "true".to_owned())));
        self.update(Call { query, ..call }).await
    }

    /// Raises the longest ttl of a key. Returns whether it was lower before.
    pub async fn raise_max_ttl(&self, max_ttl_ms: u64) -> Result<bool, ClientError> {
        self.update(self.post(["ctrl", "cluster", "max-ttl"], &MaxTtl { max_ttl_ms })?).await
    }

    /// Asks the leader at `url` to transfer leadership to `to`, or else to a member of its choice. Returns
    /// whether it did. Makes one attempt.
    pub async fn transfer_leader_at(&self, url: &str, to: Option<u64>) -> Result<bool, ClientError> {
        let call = self.post(["ctrl", "cluster", "transfer-leader"], &TransferLeader { to })?;
        let done: DrainResult = self.transport.once(&call, url).await?.json()?;
        Ok(done.updated)
    }

    /// Creates an access token. Its secret appears only in the response. If a successful attempt's response
    /// is lost, the retry is refused because the name is in use: revoke that token, and create it again.
    pub async fn issue_access_token(
        &self,
        request: &CreateAccessToken,
    ) -> Result<CreatedAccessToken, ClientError> {
        self.run(&self.post(["ctrl", "tokens"], request)?).await?.json()
    }

    /// Streams all access tokens, in the order of their names.
    pub fn list_access_tokens(
        &self,
        page_rows: Option<usize>,
    ) -> impl Stream<Item = Result<AccessTokenInfo, ClientError>> + Send + use<> {
        self.listing(&["ctrl", "tokens"], "tokens", Vec::new(), page_rows)
    }

    /// Revokes the access token `name`, and closes the sockets that use it.
    pub async fn revoke_access_token(&self, name: &str) -> Result<(), ClientError> {
        let mut call = self.delete(["ctrl", "tokens"]);
        call.query = vec![("name", name.to_owned())];
        self.run(&call).await.map(drop)
    }

    /// Gets the drones of a cluster, in the format of Plane's API.
    pub async fn cluster_state(&self, cluster: &str) -> Result<ClusterState, ClientError> {
        self.run(&self.get(["ctrl", "c", cluster, "state"])).await?.json()
    }

    /// Gets the version of the controller that answers.
    pub async fn status(&self) -> Result<StatusResponse, ClientError> {
        self.run(&self.get(["ctrl", "status"])).await?.json()
    }

    /// Returns whether the controller at `url` can serve linearizable reads. Makes one attempt.
    pub async fn ready_at(&self, url: &str) -> Result<bool, ClientError> {
        match self.transport.once(&self.get(["ctrl", "ready"]), url).await {
            Ok(_) => Ok(true),
            Err(ClientError::Refused(..) | ClientError::BadResponse { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Asks the controller at `url` whether the cluster is healthy, which needs no leader. Makes one attempt.
    pub async fn verdict_at(&self, url: &str) -> Result<Health, ClientError> {
        self.transport.once(&self.get(["ctrl", "health"]), url).await?.json()
    }

    async fn set_renewal(&self, verb: &str, name: &str, namespace: &str) -> Result<(), ClientError> {
        let body = KeyName { name: name.to_owned(), namespace: namespace.to_owned() };
        self.run(&self.post(["ctrl", "key", verb], &body)?).await.map(drop)
    }

    pub(crate) async fn fetch<T: DeserializeOwned, const N: usize>(
        &self,
        path: [&str; N],
        query: Vec<(&'static str, String)>,
    ) -> Result<T, ClientError> {
        let call = Call { query, ..self.get(path) };
        self.run(&call).await?.json()
    }

    /// Sends a change, and returns whether it has changed anything.
    pub(crate) async fn update(&self, call: Call) -> Result<bool, ClientError> {
        Ok(self.run(&call).await?.json::<DrainResult>()?.updated)
    }

    /// Opens a stream. Returns the responding controller's URL, its unread response, and its cluster.
    pub(crate) async fn open_stream(
        &self,
        call: Call,
    ) -> Result<(String, reqwest::Response, ClusterRef), ClientError> {
        let Reply { url, body, cluster } =
            self.transport.run(&Call { stream: true, ..call }, &self.options).await?;
        match body {
            Body::Stream(response) => Ok((url, response, cluster)),
            Body::Whole(_) => Err(ClientError::BadResponse { url, detail: "is no stream".to_owned() }),
        }
    }

    /// Streams all rows of a paginated listing. `field` names the JSON field with each page's rows.
    pub(crate) fn listing<T: DeserializeOwned + Send>(
        &self,
        path: &[&str],
        field: &'static str,
        filter: Vec<(&'static str, Option<String>)>,
        page_rows: Option<usize>,
    ) -> impl Stream<Item = Result<T, ClientError>> + Send + use<T> {
        let client = self.clone();
        let call = self.get(path.iter().copied());
        rows(move |cursor| {
            let client = client.clone();
            let call = Call {
                query: query(filter.clone(), page_rows.or(Some(LIST_LIMIT_MAX)), cursor),
                ..call.clone()
            };
            async move { client.run(&call).await?.decode(|body| page(body, field)) }
        })
    }

    /// Sends a request once all key watches created earlier have started, so that they see the changes that
    /// it makes. Lock renewals and streams do not use this method, and so do not wait.
    pub(crate) async fn run(&self, call: &Call) -> Result<Reply, ClientError> {
        self.after_starting_watches().await;
        self.transport.run(call, &self.options).await
    }

    pub(crate) fn get<'a>(&self, path: impl IntoIterator<Item = &'a str>) -> Call {
        Call {
            method: Method::GET,
            path: path.into_iter().map(str::to_owned).collect(),
            is_repeatable: true,
            request_id: self.options.request_id.clone(),
            attempt_ms: self.options.attempt_ms,
            destination: self.destination.clone(),
            ..Call::default()
        }
    }

    pub(crate) fn post_without_body<'a>(&self, path: impl IntoIterator<Item = &'a str>) -> Call {
        let idempotency_key = self.options.idempotency_key.clone();
        Call { method: Method::POST, changes_state: true, idempotency_key, ..self.get(path) }
    }

    pub(crate) fn delete<'a>(&self, path: impl IntoIterator<Item = &'a str>) -> Call {
        Call { method: Method::DELETE, ..self.post_without_body(path) }
    }

    pub(crate) fn post<'a>(
        &self,
        path: impl IntoIterator<Item = &'a str>,
        body: &impl Serialize,
    ) -> Result<Call, ClientError> {
        let body = serde_json::to_vec(body).map_err(not_json)?;
        Ok(Call { body: Some(Bytes::from(body)), ..self.post_without_body(path) })
    }
}

pub(crate) fn not_json(error: serde_json::Error) -> ClientError {
    let detail = format!("the request cannot be written as JSON: {error}");
    ClientError::BadResponse { url: "this client".to_owned(), detail }
}

pub(crate) fn key_query(name: &str, namespace: &str) -> Vec<(&'static str, String)> {
    vec![("name", name.to_owned()), ("namespace", namespace.to_owned())]
}

pub(crate) fn loss_query(accept_loss: bool) -> Vec<(&'static str, String)> {
    Vec::from_iter(accept_loss.then(|| ("accept_loss", "true".to_owned())))
}

/// A backup that is being received: see [`Client::snapshot`].
#[derive(Debug)]
pub struct SnapshotStream {
    url: String,
    response: reqwest::Response,
}

impl SnapshotStream {
    /// Returns the URL of the controller that is sending the backup.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Waits for the next bytes; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        let broken = |detail| ClientError::BadResponse { url: self.url.clone(), detail };
        match tokio::time::timeout(SNAPSHOT_SILENCE, self.response.chunk()).await {
            Ok(Ok(chunk)) => Ok(chunk),
            Ok(Err(error)) => Err(broken(format!("the backup broke off: {}", failure_reason(&error)))),
            Err(_) => {
                Err(broken(format!("the backup has stopped: no data for {} s", SNAPSHOT_SILENCE.as_secs())))
            }
        }
    }
}

/// A backend's output: see [`Client::logs`].
#[derive(Debug)]
pub struct OutputStream {
    url: String,
    response: reqwest::Response,
}

impl OutputStream {
    /// Waits for the next bytes; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        let broken = |error| ClientError::BadResponse {
            url: self.url.clone(),
            detail: format!("the output broke off: {}", failure_reason(&error)),
        };
        while let Some(chunk) = self.response.chunk().await.map_err(broken)? {
            let output: Bytes = chunk.into_iter().filter(|byte| *byte != OUTPUT_KEEP_ALIVE).collect();
            if !output.is_empty() {
                return Ok(Some(output));
            }
        }
        Ok(None)
    }
}
