//! Messages on the proxy socket and on the DNS socket: text frames of JSON, the handshake first, then externally tagged
//! messages. They are Plane's, so that Plane's proxies and DNS servers work with our controllers.
//!
//! The controller answers the handshake with a [`crate::drone::ControllerHandshake`], as it does for drones.

use crate::certificates_socket::{CertificateReport, CertificateUpdate};
use crate::delivery::DeliveryFailure;
use crate::drone::VersionInfo;
use crate::files_socket::Numbered;
use crate::reach::UrlProbe;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// Most tokens whose routes one of our proxies awaits at once. A controller looks up as many for it.
pub const ROUTES_AWAITED_MAX: usize = 20_000;
/// Most holders in one [`MessageFromProxy::InUse`].
pub const HOLDERS_MAX: usize = 256;
/// The longest [`SaveRequest::timeout_ms`] that a controller honours.
pub const SAVE_TIMEOUT_MS_MAX: u64 = 300_000;

/// First frame from a proxy or a DNS server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyHandshake {
    /// The version of the program.
    pub version: VersionInfo,
    /// The name of the proxy or DNS server.
    pub name: String,
    /// Ours: the proxy supports [`RouteInfo::save_token`]. Other proxies get no route that has one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub saves: bool,
    /// Ours: the proxy supports [`RouteInfo::saves_always`]. Other proxies get no route with that flag.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub saves_always: bool,
    /// Ours: the proxy knows [`MessageToProxy::ProbeControllers`] and [`MessageToProxy::TryTestPorts`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reach: bool,
    /// Ours: where the proxy serves visitors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
    /// Ours: the addresses of its machine, from which drones must admit it to isolated backends.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub interfaces: BTreeSet<IpAddr>,
    /// Ours: the proxy serves HTTPS, and wants [`MessageToProxy::Certificates`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub certificates: bool,
    /// Ours: the last [`CertificateUpdate::cursor`] that this process has applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificates_cursor: Option<String>,
}

/// From the proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageFromProxy {
    /// Asks where a connection token leads. The answer comes once the backend is ready.
    RouteInfoRequest(RouteInfoRequest),
    /// The backend of this name is in use. Sent every few seconds for each such backend.
    KeepAlive(String),
    /// About the certificate of the cluster's domain.
    CertManagerRequest(CertManagerRequest),
    /// Ours: asks for a save of all that a backend has written so far.
    SaveRequest(SaveRequest),
    /// Ours: these have open connections, or routes that may still be used. Sent every few seconds, and only to a controller that
    /// has announced `closes`. The controller responds with [`MessageToProxy::Close`] if there is anything to close.
    InUse(Vec<TokenHolder>),
    /// Ours: the response to [`MessageToProxy::ProbeControllers`], and to any earlier one.
    Reach(Numbered<Vec<UrlProbe>>),
    /// Ours: replaces [`ProxyHandshake::interfaces`].
    Interfaces(BTreeSet<IpAddr>),
    /// Ours: replaces the last such report. Sent only to a controller that has announced `undelivered`.
    Undelivered(Vec<DeliveryFailure>),
    /// Ours: for each address of [`MessageToProxy::TryTestPorts`], the error if there was one.
    TestPortsTried(Numbered<Vec<Option<String>>>),
    /// Ours: the response to each [`MessageToProxy::Certificates`]. After the first, also sent on a change.
    Certificates(CertificateReport),
}

/// Who has got a token, and when. A revocation is judged by this, without the token itself.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TokenHolder {
    /// The backend that the token leads to.
    pub backend: String,
    /// The user to whom it was issued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Identifies the access token that asked for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// The log index as of which it was issued.
    pub issued_index: u64,
    /// Whether the token is a key URL's, which the revocation of its issuer voids too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_key_url: bool,
}

/// See [`MessageFromProxy::SaveRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveRequest {
    /// The proxy's number for this request.
    pub id: u64,
    /// The backend, which must belong to the proxy's cluster.
    pub backend: String,
    /// From its route. It tells the backend from a later one with the same id.
    pub save_token: u64,
    /// How long the controller keeps trying, in milliseconds.
    pub timeout_ms: u64,
}

/// See [`MessageFromProxy::RouteInfoRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteInfoRequest {
    /// The connection token.
    pub token: String,
}

/// See [`MessageFromProxy::CertManagerRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertManagerRequest {
    /// Asks for the right to obtain a certificate for the cluster.
    CertLeaseRequest,
    /// Publishes the answer to an ACME challenge in the DNS.
    SetTxtRecord {
        /// Value of the TXT record.
        txt_value: String,
    },
    /// Gives the right back, so that another proxy gets it without waiting.
    ReleaseCertLease,
}

/// To the proxy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MessageToProxy {
    /// Answer to [`MessageFromProxy::RouteInfoRequest`].
    RouteInfoResponse {
        /// The token of the request.
        token: String,
        /// `null` if the token is unknown or revoked, or if its backend is ending or has ended.
        route_info: Option<Box<RouteInfo>>,
        /// Ours: why `route_info` is `null`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<NoRoute>,
    },
    /// Answer to [`MessageFromProxy::CertManagerRequest`].
    CertManagerResponse(CertManagerResponse),
    /// The backend has ended: its routes lead nowhere from now on.
    BackendRemoved {
        /// The backend.
        backend: String,
    },
    /// Ours: the token of a [`crate::key_url::Verb::Check`] is valid.
    TokenValid {
        /// Repeats the question.
        token: String,
        /// The user to whom the key URL was issued.
        user: Option<String>,
        /// How long the token remains valid, in milliseconds.
        expires_in_ms: u64,
        /// See [`RouteInfo::allowed_origins`].
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        allowed_origins: Vec<String>,
    },
    /// Ours: a template's backend is about to end, and should get no new requests by key URL. Sent only to proxies that have asked
    /// about a key URL.
    BackendEnding {
        /// The backend.
        backend: String,
    },
    /// Ours: why a [`crate::key_url::Question`] has no response yet. Sent when the reason changes and when the question is repeated.
    KeyWaits {
        /// Repeats the question.
        token: String,
        /// What to tell a request whose time runs out.
        reason: NoRoute,
    },
    /// Ours: response to [`MessageFromProxy::SaveRequest`].
    SaveResponse {
        /// The number of the request.
        id: u64,
        /// Whether all that the backend wrote before the request is committed. `false` means unknown.
        saved: bool,
    },
    /// Ours: the tokens of these holders from [`MessageFromProxy::InUse`] were revoked.
    Close(Vec<TokenHolder>),
    /// Ours: further hosts that serve the URLs of connects after a change of the cluster's domain.
    ClusterAliases(Vec<String>),
    /// Ours: sent only to a proxy that has announced `certificates`.
    Certificates(CertificateUpdate),
    /// Ours: asks to connect to drones' test ports, and to respond with [`MessageFromProxy::TestPortsTried`].
    TryTestPorts(Numbered<Vec<SocketAddr>>),
    /// Ours: asks to try every known controller, and to respond with [`MessageFromProxy::Reach`].
    ProbeControllers {
        /// Grows within a session.
        id: u64,
    },
}

impl MessageToProxy {
    /// The token that a route response is about, even if the rest of the message cannot be read.
    pub fn answered_token(text: &str) -> Option<String> {
        #[derive(Deserialize)]
        enum Answer {
            RouteInfoResponse { token: String },
        }
        serde_json::from_str(text).ok().map(|Answer::RouteInfoResponse { token }| token)
    }
}

/// Where a connection token leads, and what the backend learns about its holder.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteInfo {
    /// The backend.
    pub backend_id: String,
    /// Where it listens.
    pub address: SocketAddr,
    /// The secret of this token; empty for a static token.
    pub secret_token: String,
    /// The cluster, whose name is also the domain of its proxies.
    pub cluster: String,
    /// `user` of the connect request; `null` for a static token.
    pub user: Option<String>,
    /// `auth` of the connect request.
    pub user_data: Option<Value>,
    /// If set, the token is valid only below this subdomain of the cluster.
    pub subdomain: Option<String>,
    /// Ours: the ttl of the backend's key, in milliseconds. If absent, the expiry of the handshake's lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// Ours: whether a route without a subdomain is refused under the cluster's subdomains, which may belong to other tenants.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exact_host: bool,
    /// Ours: set if responses to anything but GET, HEAD and OPTIONS must wait for a [`SaveRequest`] that repeats it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub save_token: Option<u64>,
    /// Ours: with a `save_token`, every byte from the backend must wait, also for those methods and on
    /// upgraded connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub saves_always: bool,
    /// Ours: the backend's `HOLDFAST_PROXY_SECRET`, which it gets back in `x-verified-proxy-secret`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_secret: Option<String>,
    /// Ours: for a key URL, the origins that may frame and call it, exactly as browsers write them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_origins: Vec<String>,
    /// Ours: the [`crate::key_url::label`] of the backend's key, which owns the cookies under a connection token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_id: Option<String>,
    /// Ours: the value for [`MessageFromProxy::InUse`]. Absent for a static token, which cannot be revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<TokenHolder>,
}

/// Why a connection token or a key URL has no route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NoRoute {
    /// This cluster did not issue it, or it is not the static token of a backend that is still on record.
    Unknown,
    /// Its lifetime is over, and its backend still runs.
    Expired,
    /// The token was revoked, and its backend still runs.
    Revoked,
    /// Its backend is ending or has ended.
    Ended,
    /// The token belongs to another key's URL.
    WrongHost,
    /// Its key is held with another tag, or is held by or kept for something else than its template.
    Held,
    /// Its key is free, and an operator has suspended its starts.
    Suspended,
    /// Its key's backends fail to start.
    Failing,
    /// Its key's new backend became ready, but has exited already. Asking again starts another.
    Exited,
    /// No drone can take its key.
    NoDrone,
    /// No key can be acquired: after a restore, or while the replicas' checksums differ.
    Frozen,
    /// Its key's backend is not ready yet.
    Starting,
    /// Its key is held by a backend that is ending, or whose drone is silent.
    Ending,
    /// Its key's last backend has failed, and the next start follows a short back-off.
    BacksOff,
    /// Its key's files are not saved yet, or the key waits for the drone that has them.
    FilesUnavailable,
    /// Its key is free, or its backend is ending, and the question was not to start it.
    Asleep,
    /// The question had no token, and its host is a key's that is not public.
    NeedsToken,
    /// A reason that a newer controller has added.
    #[serde(other)]
    Other,
}

/// See [`MessageToProxy::CertManagerResponse`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertManagerResponse {
    /// Answer to [`CertManagerRequest::CertLeaseRequest`].
    CertLeaseResponse {
        /// Whether the proxy may obtain a certificate now.
        accepted: bool,
    },
    /// Answer to [`CertManagerRequest::SetTxtRecord`].
    SetTxtRecordResponse {
        /// Whether the record is set. It is not if another proxy has the right by now.
        accepted: bool,
    },
}

/// From a DNS server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageFromDns {
    /// Asks for the TXT record that [`CertManagerRequest::SetTxtRecord`] has set.
    TxtRecordRequest {
        /// The cluster.
        cluster: String,
    },
}

/// To a DNS server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageToDns {
    /// Answer to [`MessageFromDns::TxtRecordRequest`].
    TxtRecordResponse {
        /// The cluster of the request.
        cluster: String,
        /// `null` if there is no record.
        txt_value: Option<String>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::de::DeserializeOwned;
    use serde_json::json;
    use std::fmt::Debug;

    fn is<T: Serialize + DeserializeOwned + PartialEq + Debug>(message: T, expected: Value) {
        assert_eq!(serde_json::to_value(&message).unwrap(), expected);
        assert_eq!(serde_json::from_value::<T>(expected).unwrap(), message);
    }

    #[test]
    fn messages_from_proxies_have_planes_shape() {
        is(
            MessageFromProxy::RouteInfoRequest(RouteInfoRequest { token: "t".into() }),
            json!({"RouteInfoRequest": {"token": "t"}}),
        );
        is(MessageFromProxy::KeepAlive("ba-1".into()), json!({"KeepAlive": "ba-1"}));
        for (request, expected) in [
            (CertManagerRequest::CertLeaseRequest, json!("CertLeaseRequest")),
            (
                CertManagerRequest::SetTxtRecord { txt_value: "v".into() },
                json!({"SetTxtRecord": {"txt_value": "v"}}),
            ),
            (CertManagerRequest::ReleaseCertLease, json!("ReleaseCertLease")),
        ] {
            is(MessageFromProxy::CertManagerRequest(request), json!({"CertManagerRequest": expected}));
        }
    }

    #[test]
    fn a_reason_that_a_proxy_does_not_know_is_still_no_route() {
        for (name, reason) in [("expired", NoRoute::Expired), ("new", NoRoute::Other)] {
            let sent = json!({"RouteInfoResponse": {"token": "t", "route_info": null, "reason": name}});
            let read = MessageToProxy::RouteInfoResponse {
                token: "t".into(),
                route_info: None,
                reason: Some(reason),
            };
            assert_eq!(MessageToProxy::deserialize(&sent).unwrap(), read);
        }
    }

    #[test]
    fn messages_to_proxies_have_planes_shape() {
        let route = RouteInfo {
            backend_id: "ba-1".into(),
            address: "127.0.0.1:80".parse().unwrap(),
            secret_token: "s".into(),
            cluster: "localhost:9090".into(),
            user: Some("ada".into()),
            user_data: Some(json!({"a": 1})),
            subdomain: None,
            ttl_ms: None,
            exact_host: false,
            save_token: None,
            saves_always: false,
            proxy_secret: None,
            allowed_origins: Vec::new(),
            key_id: None,
            holder: None,
        };
        is(
            MessageToProxy::RouteInfoResponse {
                token: "t".into(),
                route_info: Some(Box::new(route)),
                reason: None,
            },
            json!({"RouteInfoResponse": {"token": "t", "route_info": {
                "backend_id": "ba-1", "address": "127.0.0.1:80", "secret_token": "s", "cluster": "localhost:9090",
                "user": "ada", "user_data": {"a": 1}, "subdomain": null}}}),
        );
        is(
            MessageToProxy::RouteInfoResponse { token: "t".into(), route_info: None, reason: None },
            json!({"RouteInfoResponse": {"token": "t", "route_info": null}}),
        );
        is(
            MessageToProxy::BackendRemoved { backend: "ba-1".into() },
            json!({"BackendRemoved": {"backend": "ba-1"}}),
        );
        is(
            MessageToProxy::CertManagerResponse(CertManagerResponse::CertLeaseResponse { accepted: true }),
            json!({"CertManagerResponse": {"CertLeaseResponse": {"accepted": true}}}),
        );
        is(
            MessageToProxy::CertManagerResponse(CertManagerResponse::SetTxtRecordResponse {
                accepted: false,
            }),
            json!({"CertManagerResponse": {"SetTxtRecordResponse": {"accepted": false}}}),
        );
    }

    #[test]
    fn messages_of_dns_servers_have_planes_shape() {
        is(
            MessageFromDns::TxtRecordRequest { cluster: "c".into() },
            json!({"TxtRecordRequest": {"cluster": "c"}}),
        );
        is(
            MessageToDns::TxtRecordResponse { cluster: "c".into(), txt_value: None },
            json!({"TxtRecordResponse": {"cluster": "c", "txt_value": null}}),
        );
    }
}
