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

const UPDATED: &str = "`updated` says whether anything changed.";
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
        self.in_path("backend", BackendId::schema(), "`backend_id` of a connect.").refuses(404, NO_BACKEND)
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
            .query("namespace", Namespace::schema(), "Its namespace.")
            .refuses(404, NO_KEY)
    }

    fn of_template(self) -> Self {
        self.in_path("name", TemplateName::schema(), "The template's name.")
    }

    fn of_some_keys(self) -> Self {
        self.query("namespace", Namespace::schema(), "Only this one; by default all that the caller may see.")
            .query("prefix", text(KEY_NAME_BYTES_MAX), "Only names that begin with this.")
    }
}

fn backends() -> Vec<Operation> {
    let terminate = |path, id, summary| {
        let answer = "The request is recorded. The status shows when the backend has ended.";
        post(path, id, summary).of_backend().answers_with(JSON, of_type(Type::Null), answer).recorded()
    };
    let revoke = |path, id, answer| {
        post(path, id, "Revoke the connection tokens that a user has for a backend")
            .body::<RevokeRequest>()
            .answers_with(JSON, of_type(answer), "They lead nowhere from the next lookup of a route on.")
            .recorded()
            .refuses(404, NO_BACKEND)
    };
    vec![
        post("/ctrl/connect", "connect", "Get the backend of a key, and start one if the key is free")
            .about("A request with a key is safe to repeat. One without a key needs an `Idempotency-Key` for that.")
            .waits()
            .body::<ConnectRequest>()
            .answers::<Connected>("The backend, which may not be ready yet.")
            .recorded()
            .refuses(400, "`InvalidRequest`. `NoClusterProvided`: neither request nor controller names a cluster.")
            .refuses(404, NO_TEMPLATE)
            .refuses(
                409,
                "`KeyHeld`: by a program, with another tag or template, or by a backend that is still ending; or the key is \
                 kept for a template. `ChangeUnsafe`: a field needs a higher format level. \
                 `KeyUnheldNoSpawnConfig`: the key is free. `BackendIdUsed`: the id was used before.",
            )
            .refuses(
                503,
                "`NoLeader`, `Overloaded`, `NoDroneAvailable`. `BackendFailing`: the last backends of the key \
                 failed right after their start. Nothing was done.",
            ),
        get("/ctrl/backends", "listBackends", "List the backends, with those that have ended recently")
            .query("prefix", matching("^[a-z0-9-]*$", NAME_BYTES_MAX), "Only ids that begin with this.")
            .paged()
            .answers::<BackendPage>("In the order of their ids."),
        get("/pub/b/{backend}/status", "getBackendStatus", "Get the status of a backend")
            .of_backend()
            .reads()
            .answers::<BackendStatusMessage>("The latest status."),
        get("/pub/b/{backend}/status-stream", "followBackendStatus", "Follow the status of a backend")
            .of_backend()
            .reads()
            .header("Last-Event-ID", of_type(Type::String), "The status after which to continue.")
            .streams::<BackendStatusMessage>("Past statuses, then new ones until `terminated`. The id is the status.")
            .answers_empty(204, "`Last-Event-ID` is `terminated`: nothing follows."),
        get("/ctrl/b/{backend}/logs", "getBackendLogs", "Read the output of a backend")
            .of_backend()
            .query("tail", integer(0, TAIL_MAX as u64).default(Some(TAIL_DEFAULT.into())), "How many of the last lines.")
            .query("follow", of_type(Type::Boolean), "Continue until the backend has ended.")
            .answers_with("text/plain", of_type(Type::String), "Lines of text.")
            .refuses(404, "`NotFound`: there is no such backend, or its output is gone.")
            .refuses(503, "`NoLeader`: also if the drone does not answer, or is Plane's. `Overloaded`."),
        terminate("/ctrl/b/{backend}/soft-terminate", "softTerminate", "End a backend, with its grace period"),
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
            .answers::<KeyPage>("A watch continues from the `index` of the first page."),
        get("/ctrl/keys/watch", "watchKeys", "Follow who acquires and who frees which key")
            .about("A watch that broke off continues at any controller from its last id, without a gap.")
            .of_some_keys()
            .query(
                "from",
                Position::schema(),
                "Begin after this `index` of a listing or id of an event; by default now.",
            )
            .query("renewals", of_type(Type::Boolean), "Show renewals too. They have no id and are not kept.")
            .header("Last-Event-ID", Position::schema(), "Replaces `from`.")
            .streams::<KeyEvent>(
                "The type of an event is its `kind`. An id without data says how far the watch is.",
            )
            .refuses(410, "`Gone`: the events after that position are not kept. List the keys again."),
        get("/ctrl/key", "getKey", "Get one key").of_key().reads().answers::<KeyInfo>("The key is held."),
        delete("/ctrl/key", "revokeKey", "Free an expired key")
            .of_key()
            .answers::<DrainResult>("The key is free.")
            .recorded()
            .refuses(409, "`KeyNotExpired`: its holder may still run."),
        set_renewal("/ctrl/key/prevent-renewal", "preventRenewal", "Let the lease of a key run out")
            .about("Also suspends its starts by the leader and by key URLs, until `allow-renewal`."),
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
            .answers::<TemplatePage>("In the order of their names, at most 100 on a page."),
        get(ONE, "getTemplate", "Get one template")
            .of_template()
            .reads()
            .answers::<TemplateInfo>("Its newest version.")
            .refuses(404, NO_TEMPLATE),
        Operation::new(Method::PUT, ONE, "putTemplate", "Store a template, or its next version")
            .of_template()
            .body::<TemplateConfig>()
            .answers::<TemplateInfo>("New backends get this version. Running ones keep theirs.")
            .recorded()
            .refuses(400, "`InvalidRequest`, `NoClusterProvided`.")
            .refuses(409, LEVEL_1),
        delete(ONE, "deleteTemplate", "Delete a template")
            .of_template()
            .answers::<DrainResult>("Its key URLs are void. Its backends keep running.")
            .recorded()
            .refuses(404, NO_TEMPLATE)
            .refuses(409, "`ChangeUnsafe`: kept keys name it, or the cluster is at format level 1."),
        get("/ctrl/keys/kept", "listKeptKeys", "List the keys that are kept or suspended")
            .query("template", TemplateName::schema(), "Only those that are kept with this template.")
            .paged()
            .answers::<KeptKeyPage>("In the order of namespace and name."),
        change("/ctrl/key/keep", "keepKey", "Start a key from a template whenever it is free")
            .about("Whatever holds the key now keeps it until it ends. Unknown fields are refused.")
            .body::<KeepKey>()
            .refuses(404, NO_TEMPLATE),
        change("/ctrl/key/unkeep", "unkeepKey", "Stop restarting a key, and leave its backend running")
            .body::<KeyName>(),
        change("/ctrl/key/revoke", "revokeKeyTokens", "Revoke the key URLs and connection tokens of a key")
            .about("Open connections continue. Refused with 400 while its backend has a static token.")
            .body::<RevokeKeyTokens>(),
    ]
}

fn locks() -> Vec<Operation> {
    vec![
        post("/ctrl/key/acquire", "acquireKey", "Acquire a key for the calling program")
            .about(
                "Count the deadlines on `CLOCK_BOOTTIME` from the moment when you *first* sent the request, also if you \
                 repeated it. They include the time for which it waited. Send a claim or an `Idempotency-Key`: a \
                 repetition without one finds the key held. A repetition renews the key. If the connection closes before \
                 the response, the key is freed again.",
            )
            .header(
                CLAIM_HEADER,
                matching("^[!-~]+$", IDEMPOTENCY_KEY_BYTES_MAX),
                "A random id, the same in all attempts of one request and never used again. It replaces the \
                 `Idempotency-Key` from format level 2 on, and is stored only while the key is held.",
            )
            .waits()
            .body::<AcquireLock>()
            .answers::<LockLease>("The caller holds the key.")
            .recorded()
            .refuses(
                409,
                "`KeyHeld`: also after the wait. `NotHolder`: the key was acquired under this `Idempotency-Key`, and was \
                 released or has expired since.",
            ),
        post("/ctrl/key/renew", "renewKey", "Renew a key")
            .body::<HeldLock>()
            .answers::<LockLease>("New deadlines, which count from when this request was sent.")
            .refuses(409, "`NotHolder`: end the work at once. `RenewalPrevented`: the old deadlines stand."),
        post("/ctrl/key/release", "releaseKey", "Free a key, after the work that relies on it has ended")
            .body::<HeldLock>()
            .answers::<DrainResult>("`updated` says whether the token held the key until now."),
        post("/ctrl/key/withdraw", "withdrawClaim", "Give up an acquisition whose token never arrived")
            .about("Frees the key if the claim holds it, and refuses attempts of the claim that arrive later.")
            .body::<WithdrawClaim>()
            .answers::<DrainResult>("`updated` says whether the claim held the key until now.")
            .refuses(409, LEVEL_1),
    ]
}

fn drones() -> Vec<Operation> {
    vec![
        get("/ctrl/drones", "listDrones", "List the drones")
            .query("cluster", ClusterName::schema(), "Only those of this cluster.")
            .paged()
            .answers::<DronePage>("In the order of their ids."),
        get("/ctrl/c/{cluster}/state", "getClusterState", "Get the drones and proxies of a cluster")
            .of_cluster()
            .reads()
            .answers::<ClusterState>("In Plane's form."),
        post("/ctrl/c/{cluster}/d/{drone}/drain", "drainDrone", "Start no more backends on a drone")
            .of_drone()
            .optional_body::<DrainRequest>()
            .answers::<DrainResult>(UPDATED)
            .recorded(),
        post(
            "/ctrl/c/{cluster}/d/{drone}/lost",
            "declareDroneLost",
            "Declare that a drone's machine is dead",
        )
        .about("Its keys are free at once. If one of its backends still runs, that key can get a second one.")
        .of_drone()
        .optional_body::<LostRequest>()
        .answers::<DrainResult>(UPDATED)
        .recorded()
        .refuses(409, "`ChangeUnsafe`: the drone has another incarnation by now."),
    ]
}

fn controllers() -> Vec<Operation> {
    vec![
        get("/ctrl/cluster", "getCluster", "Get the members, the leader and the lease")
            .query("from", words(&["leader"]), "Ask the leader, which alone knows the lag of each member.")
            .reads()
            .answers::<ClusterView>("As the answering controller sees it."),
        get("/ctrl/cluster/leaders", "listLeaderChanges", "List the last changes of leader")
            .answers::<LeaderChanges>("As the answering controller saw them."),
        post("/ctrl/cluster/init", "initCluster", "Form a cluster of waiting controllers")
            .about("Send it to one of the listed members, and repeat it only at the same one.")
            .body::<InitOptions>()
            .answers::<InitResult>("The cluster is formed.")
            .refuses(
                409,
                "`AlreadyInitialised`, `ChangeInProgress`. `ChangeUnsafe`: a member does not answer, or is bound to \
                 another init.",
            ),
        post("/ctrl/cluster/members", "setMember", "Add a waiting controller, or change a member's address")
            .body::<SetMember>()
            .answers::<MemberChangeResult>("A new member is a learner until it has caught up.")
            .refuses(404, NO_MEMBER)
            .refuses(409, "`MemberIdUsed`, `ChangeInProgress`, `ChangeUnsafe`: nothing was done."),
        delete("/ctrl/cluster/members/{id}", "removeMember", "Remove a member forever")
            .in_path("id", u64::schema(), "The member's id.")
            .answers::<MemberChangeResult>(UPDATED)
            .refuses(404, NO_MEMBER)
            .refuses(409, "`ChangeInProgress`. `ChangeUnsafe`: the others could not continue without it."),
        post("/ctrl/cluster/transfer-leader", "transferLeader", "Let another member lead")
            .about("Send it to the leader: a follower refuses it with 400.")
            .optional_body::<TransferLeader>()
            .answers::<DrainResult>(UPDATED),
        post("/ctrl/cluster/format-level", "raiseFormatLevel", "Raise the format level after an upgrade")
            .body::<FormatLevel>()
            .answers::<DrainResult>(UPDATED)
            .refuses(409, "`ChangeInProgress`. `ChangeUnsafe`: the message names the members that lack the level."),
        post("/ctrl/cluster/checksum", "acceptChecksum", "Choose the right state where no majority agrees")
            .about("Replicas with another checksum stop for good.")
            .body::<Checksum>()
            .answers::<DrainResult>(UPDATED)
            .refuses(409, "`ChangeInProgress`. `ChangeUnsafe`: there is no such choice to make."),
        get("/ctrl/snapshot", "getSnapshot", "Make a backup")
            .reads()
            .answers_with("application/octet-stream", of_type(Type::String), "`holdfast snapshot inspect` checks it.")
            .answer_header("x-holdfast-index", Type::Integer, "The log index that the backup is of."),
    ]
}

fn access_tokens() -> Vec<Operation> {
    vec![
        get("/ctrl/access", "getAccess", "Find out what the caller may do")
            .answers::<AccessInfo>("The caller's rights."),
        get("/ctrl/tokens", "listAccessTokens", "List the access tokens")
            .paged()
            .answers::<AccessTokenPage>("In the order of their names, without secrets."),
        post("/ctrl/tokens", "createAccessToken", "Create an access token")
            .about("A name that is in use is refused with 400.")
            .body::<CreateAccessToken>()
            .answers::<CreatedAccessToken>("The only time that its secret is shown.")
            .refuses(409, "`ChangeUnsafe`: `templates` needs format level 2."),
        delete("/ctrl/tokens", "revokeAccessToken", "Revoke an access token")
            .required_query("name", AccessTokenName::schema(), "The token's name.")
            .answers::<DrainResult>("It is refused from now on, and its sockets are closed.")
            .refuses(404, "`NotFound`: there is no such token.")
            .refuses(409, "`ChangeUnsafe`: no administrator would be left."),
    ]
}

fn process() -> Vec<Operation> {
    vec![
        get("/pub/health", "getHealth", "Check that the process lives").answers_with(
            JSON,
            object_with("status", words(&["ok"])),
            "Also without a leader.",
        ),
        get("/ctrl/ready", "getReady", "Check that the controller can serve")
            .answers_with(
                JSON,
                object_with("ready", of_type(Type::Boolean)),
                "It can serve linearizable reads.",
            )
            .refuses(503, "`NoLeader`: the message says why it cannot.")
            .common(&[403]),
        get("/ctrl/status", "getStatus", "Get the version").answers::<StatusResponse>("Of this controller."),
        get("/metrics", "getMetrics", "Get the metrics")
            .about("With `--protect-metrics` it needs the same permission as the listing of drones.")
            .answers_with("text/plain", of_type(Type::String), "For Prometheus.")
            .common(&[401, 403, 500, 502, 503]),
        get("/ctrl/openapi.json", "getOpenApi", "Get this description").answers_with(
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
            .refuses(426, "`InvalidRequest`: the request does not ask for a WebSocket.")
    };
    vec![
        socket("/ctrl/c/{cluster}/drone-socket", "openDroneSocket", "Open the session of a drone")
            .of_cluster()
            .query("pool", Pool::schema(), "The drone's pool."),
        socket("/ctrl/c/{cluster}/proxy-socket", "openProxySocket", "Open the session of a proxy")
            .of_cluster(),
        socket("/ctrl/dns-socket", "openDnsSocket", "Open the session of a DNS server"),
    ]
}
