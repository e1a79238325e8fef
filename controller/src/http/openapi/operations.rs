//! What each operation takes and answers. A test compares paths, methods and parameters with the router.

use super::operation::{JSON, Operation};
use super::template_config::TemplateConfig;
use crate::http::logs::{TAIL_DEFAULT, TAIL_MAX};
use axum::http::Method;
use holdfast_api::access_tokens::{AccessInfo, AccessTokenPage, CreateAccessToken, CreatedAccessToken};
use holdfast_api::http::{
    BackendPage, BackendStatusMessage, CLAIM_HEADER, Checksum, ClusterState, ClusterView, ConnectRequest,
    Connected, DrainRequest, DrainResult, DronePage, FormatLevel, InitOptions, InitResult, KeyInfo, KeyName,
    KeyPage, LeaderChanges, LostRequest, MemberChangeResult, RevokeRequest, SetMember, StatusResponse,
    TransferLeader,
};
use holdfast_api::limits::{IDEMPOTENCY_KEY_BYTES_MAX, KEY_NAME_BYTES_MAX, NAME_BYTES_MAX};
use holdfast_api::lock::{AcquireLock, HeldLock, LockLease, WithdrawClaim};
use holdfast_api::schemas::{
    AccessTokenName, BackendId, ClusterName, DroneName, Name, Namespace, Pool, Position, TemplateName,
    integer, matching, of_type, text, words,
};
use holdfast_api::templates::{KeepKey, KeptKeyPage, RevokeKeyTokens, TemplateInfo, TemplatePage};
use holdfast_api::watch::KeyEvent;
use utoipa::PartialSchema;
use utoipa::openapi::{ObjectBuilder, Type};

const UPDATED: &str = "`updated` indicates whether anything changed.";
const NO_BACKEND: &str = "`NotFound`: there is no such backend.";
const NO_KEY: &str = "`NotFound`: the key is free.";
const NO_TEMPLATE: &str = "`NotFound`: there is no such template.";
const LEVEL_1: &str = "`ChangeUnsafe`: the cluster is at format level 1.";
const NO_MEMBER: &str = "`NotFound`: there is no such member.";

/// All operations, in groups with their titles.
pub fn all() -> [(&'static str, Vec<Operation>); 9] {
    [
        ("Backends", backends()),
        ("Keys", keys()),
        ("Templates and kept keys", templates()),
        ("Keys without drones", locks()),
        ("Drones", drones()),
        ("Controllers", controllers()),
        ("Access tokens", access_tokens()),
        ("This process", process()),
        ("Sockets", sockets()),
    ]
}

fn get(path: &'static str, id: &str, summary: &str) -> Operation {
    Operation::new(Method::GET, path, id, summary)
}

fn post(path: &'static str, id: &str, summary: &str) -> Operation {
    Operation::new(Method::POST, path, id, summary)
}

fn delete(path: &'static str, id: &str, summary: &str) -> Operation {
    Operation::new(Method::DELETE, path, id, summary)
}

fn object_with(field: &str, schema: ObjectBuilder) -> ObjectBuilder {
    of_type(Type::Object).property(field, schema).required(field)
}

impl Operation {
    fn of_backend(self) -> Self {
        self.in_path("backend", BackendId::schema(), "The `backend_id` from a connect response.")
            .refuses(404, NO_BACKEND)
    }

    fn of_cluster(self) -> Self {
        self.in_path("cluster", ClusterName::schema(), "`--cluster` of the drones and proxies.")
    }

    fn of_drone(self) -> Self {
        self.of_cluster()
            .in_path("drone", DroneName::schema(), "The drone's name.")
            .refuses(404, "`NotFound`: there is no such drone.")
    }

    fn of_key(self) -> Self {
        self.required_query("name", Name::schema(), "The key's name.")
            .query("namespace", Namespace::schema(), "The key's namespace.")
            .refuses(404, NO_KEY)
    }

    fn of_template(self) -> Self {
        self.in_path("name", TemplateName::schema(), "The template's name.")
    }

    fn of_some_keys(self) -> Self {
        self.query(
            "namespace",
            Namespace::schema(),
            "Filter by namespace; by default all visible to the caller.",
        )
        .query("prefix", text(KEY_NAME_BYTES_MAX), "Filter by name prefix.")
    }
}

fn backends() -> Vec<Operation> {
    let terminate = |path, id, summary| {
        let answer = "The request is recorded. The status shows when the backend has terminated.";
        post(path, id, summary).of_backend().answers_with(JSON, of_type(Type::Null), answer).recorded()
    };
    let revoke = |path, id, answer| {
        post(path, id, "Revoke a user's connection tokens for a backend")
            .body::<RevokeRequest>()
            .answers_with(JSON, of_type(answer), "The tokens are invalid from the next route lookup.")
            .recorded()
            .refuses(404, NO_BACKEND)
    };
    vec![
        post("/ctrl/connect", "connect", "Get the backend of a key, and start one if the key is free")
            .about("A request with a key is safe to retry. Without a key, a safe retry needs an `Idempotency-Key`.")
            .waits()
            .body::<ConnectRequest>()
            .answers::<Connected>("The backend, which may not be ready yet.")
            .recorded()
            .refuses(400, "`InvalidRequest`. `NoClusterProvided`: no cluster was given, and there is no default.")
            .refuses(404, NO_TEMPLATE)
            .refuses(
                409,
                "`KeyHeld`: the key is held by a program, with a different tag or template, or by a backend that is still \
                 terminating; or the key is kept for a template. `ChangeUnsafe`: a field needs a higher format level. \
                 `KeyUnheldNoSpawnConfig`: the key is free. `BackendIdUsed`: the id was used before.",
            )
            .refuses(
                503,
                "`NoLeader`, `Overloaded`, `NoDroneAvailable`. `BackendFailing`: the key's most recent backends failed right \
                 after starting. Nothing was done.",
            ),
        get("/ctrl/backends", "listBackends", "List the backends, including recently terminated ones")
            .query("prefix", matching("^[a-z0-9-]*$", NAME_BYTES_MAX), "Filter by id prefix.")
            .paged()
            .answers::<BackendPage>("Sorted by id."),
        get("/pub/b/{backend}/status", "getBackendStatus", "Get the status of a backend")
            .of_backend()
            .reads()
            .answers::<BackendStatusMessage>("The latest status."),
        get("/pub/b/{backend}/status-stream", "followBackendStatus", "Follow the status of a backend")
            .of_backend()
            .reads()
            .header("Last-Event-ID", of_type(Type::String), "Resume after this status.")
            .streams::<BackendStatusMessage>("Past statuses, then new ones until `terminated`. The event id is the status.")
            .answers_empty(204, "`Last-Event-ID` is `terminated`: nothing follows."),
        get("/ctrl/b/{backend}/logs", "getBackendLogs", "Read the output of a backend")
            .of_backend()
            .query("tail", integer(0, TAIL_MAX as u64).default(Some(TAIL_DEFAULT.into())), "Number of trailing lines.")
            .query("follow", of_type(Type::Boolean), "Stream until the backend terminates.")
            .answers_with("text/plain", of_type(Type::String), "Lines of text.")
            .refuses(404, "`NotFound`: there is no such backend, or its output is gone.")
            .refuses(503, "`NoLeader`: also returned if the drone does not respond or is a Plane drone. `Overloaded`."),
        terminate("/ctrl/b/{backend}/soft-terminate", "softTerminate", "Terminate a backend gracefully"),
        terminate("/ctrl/b/{backend}/hard-terminate", "hardTerminate", "Kill a backend"),
        revoke("/ctrl/b/revoke", "revokeConnectionTokens", Type::String),
        revoke("/ctrl/revoke", "revokeForPlane", Type::Null).about("Plane's own client uses this path."),
    ]
}

fn keys() -> Vec<Operation> {
    let set_renewal = |path, id, summary| {
        post(path, id, summary).body::<KeyName>().answers::<DrainResult>(UPDATED).recorded().refuses(
            404,
            "`NotFound`: the key is free. A cluster with templates can suspend a free key, though.",
        )
    };
    vec![
        get("/ctrl/keys", "listKeys", "List the held keys")
            .of_some_keys()
            .paged()
            .answers::<KeyPage>("To follow changes, watch from the `index` of the first page."),
        get("/ctrl/keys/watch", "watchKeys", "Watch keys being acquired and freed")
            .about("An interrupted watch can resume on any controller from its last id, without a gap.")
            .of_some_keys()
            .query(
                "from",
                Position::schema(),
                "Start after this listing `index` or event id; by default now.",
            )
            .query("renewals", of_type(Type::Boolean), "Include renewals (no id, and not retained).")
            .header("Last-Event-ID", Position::schema(), "Overrides `from`.")
            .streams::<KeyEvent>(
                "The type of an event is its `kind`. An id without data reports the watch's current position.",
            )
            .refuses(410, "`Gone`: the events after that position are not retained. List the keys again."),
        get("/ctrl/key", "getKey", "Get one key").of_key().reads().answers::<KeyInfo>("The key is held."),
        delete("/ctrl/key", "revokeKey", "Free an expired key")
            .of_key()
            .answers::<DrainResult>("The key is free.")
            .recorded()
            .refuses(409, "`KeyNotExpired`: the holder may still be running."),
        set_renewal("/ctrl/key/prevent-renewal", "preventRenewal", "Let a key's lease expire")
            .about("Also stops the leader and key URLs from starting the key, until `allow-renewal`."),
        set_renewal("/ctrl/key/allow-renewal", "allowRenewal", "Let a key be renewed again"),
    ]
}

fn templates() -> Vec<Operation> {
    const ONE: &str = "/ctrl/templates/{name}";
    let change = |path, id, summary| {
        post(path, id, summary).answers::<DrainResult>(UPDATED).recorded().refuses(409, LEVEL_1)
    };
    vec![
        get("/ctrl/templates", "listTemplates", "List the templates")
            .paged()
            .answers::<TemplatePage>("Sorted by name, at most 100 per page."),
        get(ONE, "getTemplate", "Get one template")
            .of_template()
            .reads()
            .answers::<TemplateInfo>("The latest version.")
            .refuses(404, NO_TEMPLATE),
        Operation::new(Method::PUT, ONE, "putTemplate", "Create or update a template")
            .of_template()
            .body::<TemplateConfig>()
            .answers::<TemplateInfo>("New backends get this version. Running ones keep theirs.")
            .recorded()
            .refuses(400, "`InvalidRequest`, `NoClusterProvided`.")
            .refuses(409, LEVEL_1),
        delete(ONE, "deleteTemplate", "Delete a template")
            .of_template()
            .answers::<DrainResult>("Its key URLs are invalidated. Its backends keep running.")
            .recorded()
            .refuses(404, NO_TEMPLATE)
            .refuses(409, "`ChangeUnsafe`: kept keys reference it, or the cluster is at format level 1."),
        get("/ctrl/keys/kept", "listKeptKeys", "List the keys that are kept or suspended")
            .query("template", TemplateName::schema(), "Only keys kept with this template.")
            .paged()
            .answers::<KeptKeyPage>("Sorted by namespace and name."),
        change("/ctrl/key/keep", "keepKey", "Start a key from a template whenever it is free")
            .about("The current holder keeps the key until it terminates. Unknown fields are rejected.")
            .body::<KeepKey>()
            .refuses(404, NO_TEMPLATE),
        change("/ctrl/key/unkeep", "unkeepKey", "Stop restarting a key, and leave its backend running")
            .body::<KeyName>(),
        change("/ctrl/key/revoke", "revokeKeyTokens", "Revoke the key URLs and connection tokens of a key")
            .about("Connections stay open. Rejected with 400 while the key's backend has a static token.")
            .body::<RevokeKeyTokens>(),
    ]
}

fn locks() -> Vec<Operation> {
    vec![
        post("/ctrl/key/acquire", "acquireKey", "Acquire a key for the calling program")
            .about(
                "Measure the deadlines on `CLOCK_BOOTTIME` from when you *first* sent the request, even if you retried it. \
                 They include the time the request spent waiting. Send a claim or an `Idempotency-Key`: without one, a retry \
                 finds the key already held. With one, a retry renews the key. If the connection closes before the response, \
                 the key is freed again.",
            )
            .header(
                CLAIM_HEADER,
                matching("^[!-~]+$", IDEMPOTENCY_KEY_BYTES_MAX),
                "A random id, shared by all attempts of one request and never reused. It replaces the `Idempotency-Key` from \
                 format level 2 on, and is stored only while the key is held.",
            )
            .waits()
            .body::<AcquireLock>()
            .answers::<LockLease>("The caller holds the key.")
            .recorded()
            .refuses(
                409,
                "`KeyHeld`: the key is still held after any wait. `NotHolder`: the key was acquired under this \
                 `Idempotency-Key`, and has since been released or expired.",
            ),
        post("/ctrl/key/renew", "renewKey", "Renew a key")
            .body::<HeldLock>()
            .answers::<LockLease>("New deadlines, measured from when this request was sent.")
            .refuses(409, "`NotHolder`: stop work immediately. `RenewalPrevented`: the old deadlines still apply."),
        post("/ctrl/key/release", "releaseKey", "Release a key after the work that relies on it has stopped")
            .body::<HeldLock>()
            .answers::<DrainResult>("`updated` indicates whether the token was holding the key."),
        post("/ctrl/key/withdraw", "withdrawClaim", "Abandon an acquisition whose token never arrived")
            .about("Frees the key if the claim holds it, and rejects later attempts with the same claim.")
            .body::<WithdrawClaim>()
            .answers::<DrainResult>("`updated` indicates whether the claim was holding the key.")
            .refuses(409, LEVEL_1),
    ]
}

fn drones() -> Vec<Operation> {
    vec![
        get("/ctrl/drones", "listDrones", "List the drones")
            .query("cluster", ClusterName::schema(), "Filter by cluster.")
            .paged()
            .answers::<DronePage>("Sorted by id."),
        get("/ctrl/c/{cluster}/state", "getClusterState", "Get the drones and proxies of a cluster")
            .of_cluster()
            .reads()
            .answers::<ClusterState>("The state in Plane's format."),
        post("/ctrl/c/{cluster}/d/{drone}/drain", "drainDrone", "Stop scheduling backends on a drone")
            .of_drone()
            .optional_body::<DrainRequest>()
            .answers::<DrainResult>(UPDATED)
            .recorded(),
        post(
            "/ctrl/c/{cluster}/d/{drone}/lost",
            "declareDroneLost",
            "Declare that a drone's machine is dead",
        )
        .about("Frees its keys immediately. If a backend is still running, its key can get a second one.")
        .of_drone()
        .optional_body::<LostRequest>()
        .answers::<DrainResult>(UPDATED)
        .recorded()
        .refuses(409, "`ChangeUnsafe`: the drone now has a different incarnation."),
    ]
}

fn controllers() -> Vec<Operation> {
    vec![
        get("/ctrl/cluster", "getCluster", "Get the members, the leader and the lease")
            .query("from", words(&["leader"]), "Ask the leader, which alone knows the lag of each member.")
            .reads()
            .answers::<ClusterView>("The cluster as the responding controller sees it."),
        get("/ctrl/cluster/leaders", "listLeaderChanges", "List recent leader changes")
            .answers::<LeaderChanges>("The changes that the responding controller observed."),
        post("/ctrl/cluster/init", "initCluster", "Form a cluster of waiting controllers")
            .about("Send it to one of the listed members, and retry only on that member.")
            .body::<InitOptions>()
            .answers::<InitResult>("The cluster is formed.")
            .refuses(
                409,
                "`AlreadyInitialised`, `ChangeInProgress`. `ChangeUnsafe`: a member does not respond, or is bound to another \
                 init.",
            ),
        post("/ctrl/cluster/members", "setMember", "Add a waiting controller, or change a member's address")
            .body::<SetMember>()
            .answers::<MemberChangeResult>("A new member is a learner until it has caught up.")
            .refuses(404, NO_MEMBER)
            .refuses(409, "`MemberIdUsed`, `ChangeInProgress`, `ChangeUnsafe`: nothing was done."),
        delete("/ctrl/cluster/members/{id}", "removeMember", "Remove a member permanently")
            .in_path("id", u64::schema(), "The member's id.")
            .answers::<MemberChangeResult>(UPDATED)
            .refuses(404, NO_MEMBER)
            .refuses(409, "`ChangeInProgress`. `ChangeUnsafe`: the others could not continue without it."),
        post("/ctrl/cluster/transfer-leader", "transferLeader", "Transfer leadership")
            .about("Send it to the leader: a follower rejects it with 400.")
            .optional_body::<TransferLeader>()
            .answers::<DrainResult>(UPDATED),
        post("/ctrl/cluster/format-level", "raiseFormatLevel", "Raise the format level after an upgrade")
            .body::<FormatLevel>()
            .answers::<DrainResult>(UPDATED)
            .refuses(409, "`ChangeInProgress`. `ChangeUnsafe`: the message names the members that lack the level."),
        post("/ctrl/cluster/checksum", "acceptChecksum", "Choose the correct state when no majority agrees")
            .about("Replicas with a different checksum stop permanently.")
            .body::<Checksum>()
            .answers::<DrainResult>(UPDATED)
            .refuses(409, "`ChangeInProgress`. `ChangeUnsafe`: there is no such choice to make."),
        get("/ctrl/snapshot", "getSnapshot", "Take a backup")
            .reads()
            .answers_with("application/octet-stream", of_type(Type::String), "Verify it with `holdfast snapshot inspect`.")
            .answer_header("x-holdfast-index", Type::Integer, "The log index at which the backup was taken."),
    ]
}

fn access_tokens() -> Vec<Operation> {
    vec![
        get("/ctrl/access", "getAccess", "Get the caller's permissions")
            .answers::<AccessInfo>("The caller's permissions."),
        get("/ctrl/tokens", "listAccessTokens", "List the access tokens")
            .paged()
            .answers::<AccessTokenPage>("Sorted by name, without secrets."),
        post("/ctrl/tokens", "createAccessToken", "Create an access token")
            .about("A name that is in use is rejected with 400.")
            .body::<CreateAccessToken>()
            .answers::<CreatedAccessToken>("The new token. Its secret is returned only once.")
            .refuses(409, "`ChangeUnsafe`: `templates` needs format level 2."),
        delete("/ctrl/tokens", "revokeAccessToken", "Revoke an access token")
            .required_query("name", AccessTokenName::schema(), "The token's name.")
            .answers::<DrainResult>("The token is rejected from now on, and its sockets are closed.")
            .refuses(404, "`NotFound`: there is no such token.")
            .refuses(409, "`ChangeUnsafe`: no administrator would be left."),
    ]
}

fn process() -> Vec<Operation> {
    vec![
        get("/pub/health", "getHealth", "Check that the process is alive").answers_with(
            JSON,
            object_with("status", words(&["ok"])),
            "The process is alive, with or without a leader.",
        ),
        get("/ctrl/ready", "getReady", "Check that the controller can serve")
            .answers_with(
                JSON,
                object_with("ready", of_type(Type::Boolean)),
                "It can serve linearizable reads.",
            )
            .refuses(503, "`NoLeader`: the message gives the reason.")
            .common(&[403]),
        get("/ctrl/status", "getStatus", "Get the version")
            .answers::<StatusResponse>("This controller's version."),
        get("/metrics", "getMetrics", "Get the metrics")
            .about("With `--protect-metrics` this requires the same permission as listing drones.")
            .answers_with("text/plain", of_type(Type::String), "Metrics in Prometheus format.")
            .common(&[401, 403, 500, 502, 503]),
        get("/ctrl/openapi.json", "getOpenApi", "Get the OpenAPI document").answers_with(
            JSON,
            object_with("openapi", words(&["3.1.0"])),
            "An OpenAPI document.",
        ),
        get("/", "getConsole", "Get the console").answers_with(
            "text/html",
            of_type(Type::String),
            "A web page.",
        ),
    ]
}

fn sockets() -> Vec<Operation> {
    let socket = |path, id, summary| {
        get(path, id, summary)
            .answers_empty(101, "The WebSocket is open. `docs/reference/sockets.md` describes its messages.")
            .refuses(426, "`InvalidRequest`: the request is not a WebSocket upgrade.")
    };
    vec![
        socket("/ctrl/c/{cluster}/drone-socket", "openDroneSocket", "Open a drone session")
            .of_cluster()
            .query("pool", Pool::schema(), "The drone's pool."),
        socket("/ctrl/c/{cluster}/proxy-socket", "openProxySocket", "Open a proxy session").of_cluster(),
        socket("/ctrl/dns-socket", "openDnsSocket", "Open a DNS server session"),
    ]
}
