//! Messages on the proxy and DNS sockets: JSON text frames, first the handshake and then externally tagged
//! messages. Plane's proxies and DNS servers use the same protocol; "Holdfast only" marks what it lacks.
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

/// Maximum number of route lookups that one proxy may have outstanding at a controller.
pub const ROUTES_AWAITED_MAX: usize = 20_000;
/// Maximum number of [`TokenHolder`]s in one [`MessageFromProxy::InUse`].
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
    /// Holdfast only: the proxy supports [`RouteInfo::save_token`]. Other proxies get no route that has one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub saves: bool,
    /// Holdfast only: the proxy supports [`RouteInfo::saves_always`]. Others get no route with that flag.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub saves_always: bool,
    /// Holdfast only: the proxy handles [`MessageToProxy::ProbeControllers`] and `TryTestPorts`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reach: bool,
    /// Holdfast only: the address at which the proxy serves visitors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
    /// Holdfast only: the proxy machine's addresses, which drones must allow to reach isolated backends.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub interfaces: BTreeSet<IpAddr>,
    /// Holdfast only: the proxy serves HTTPS, and subscribes to [`MessageToProxy::Certificates`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub certificates: bool,
    /// Holdfast only: the last [`CertificateUpdate::cursor`] that this process has applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificates_cursor: Option<String>,
}

/// A message from a proxy to a controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageFromProxy {
    /// Requests the route for a connection token. The response comes once the backend is ready.
    RouteInfoRequest(RouteInfoRequest),
    /// Reports that the named backend is in use. Sent every few seconds for each such backend.
    KeepAlive(String),
    /// A step in obtaining the ACME certificate of the cluster's domain.
    CertManagerRequest(CertManagerRequest),
    /// Holdfast only: requests a save of everything that a backend has written so far.
    SaveRequest(SaveRequest),
    /// Holdfast only: the token holders with open connections or cached routes. Sent every few seconds if the
    /// controller announced `closes`. It responds with [`MessageToProxy::Close`] if any were revoked.
    InUse(Vec<TokenHolder>),
    /// Holdfast only: the response to a [`MessageToProxy::ProbeControllers`], and to all earlier ones.
    Reach(Numbered<Vec<UrlProbe>>),
    /// Holdfast only: replaces [`ProxyHandshake::interfaces`].
    Interfaces(BTreeSet<IpAddr>),
    /// Holdfast only: replaces the proxy's reported delivery failures. Sent only if the controller announced
    /// `undelivered`.
    Undelivered(Vec<DeliveryFailure>),
    /// Holdfast only: the error, if any, for each address of [`MessageToProxy::TryTestPorts`].
    TestPortsTried(Numbered<Vec<Option<String>>>),
    /// Holdfast only: the response to each [`MessageToProxy::Certificates`]. Also sent on any change.
    Certificates(CertificateReport),
}

/// Describes a connection or key URL token without its secret, so that controllers can check for revocation.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TokenHolder {
    /// The backend that the token leads to.
    pub backend: String,
    /// The user to whom the token was issued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Identifies the API access token with which this connection or key URL token was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// The log index at which the token was issued.
    pub issued_index: u64,
    /// Whether this is a key URL token, which is also invalidated when its issuer is revoked.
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
    /// The route's `save_token`, which distinguishes the backend from a later one with the same id.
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
    /// Releases the certificate lease, so that another proxy need not wait for it to expire.
    ReleaseCertLease,
}

/// A message from a controller to a proxy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MessageToProxy {
    /// Answer to [`MessageFromProxy::RouteInfoRequest`].
    RouteInfoResponse {
        /// The token of the request.
        token: String,
        /// `null` if the token is unknown or revoked, or if its backend is ending or has ended.
        route_info: Option<Box<RouteInfo>>,
        /// Holdfast only: why `route_info` is `null`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<NoRoute>,
    },
    /// Answer to [`MessageFromProxy::CertManagerRequest`].
    CertManagerResponse(CertManagerResponse),
    /// The backend has terminated, so its routes are invalid.
    BackendRemoved {
        /// The backend.
        backend: String,
    },
    /// Holdfast only: the token of a [`crate::key_url::Verb::Check`] is valid.
    TokenValid {
        /// The text of the [`crate::key_url::Question`] that this answers.
        token: String,
        /// The user to whom the key URL was issued.
        user: Option<String>,
        /// How long the token remains valid, in milliseconds.
        expires_in_ms: u64,
        /// See [`RouteInfo::allowed_origins`].
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        allowed_origins: Vec<String>,
    },
    /// Holdfast only: a template's backend is about to terminate, and should get no new key URL requests.
    /// Sent only to proxies that have looked up a key URL.
    BackendEnding {
        /// The backend.
        backend: String,
    },
    /// Holdfast only: why a key URL lookup has no route yet. Resent if that changes or the proxy asks again.
    KeyWaits {
        /// The text of the pending [`crate::key_url::Question`].
        token: String,
        /// The reason to report to a request that times out.
        reason: NoRoute,
    },
    /// Holdfast only: the response to [`MessageFromProxy::SaveRequest`].
    SaveResponse {
        /// The number of the request.
        id: u64,
        /// Whether everything that the backend wrote before the request is committed. `false` means unknown.
        saved: bool,
    },
    /// Holdfast only: the tokens of these holders from [`MessageFromProxy::InUse`] were revoked.
    Close(Vec<TokenHolder>),
    /// Holdfast only: additional hosts that serve connect URLs after a change of the cluster's domain.
    ClusterAliases(Vec<String>),
    /// Holdfast only: certificate changes, sent only to a proxy that has announced `certificates`.
    Certificates(CertificateUpdate),
    /// Holdfast only: asks the proxy to try drones' test ports and send [`MessageFromProxy::TestPortsTried`].
    TryTestPorts(Numbered<Vec<SocketAddr>>),
    /// Holdfast only: asks the proxy to probe all known controllers and send [`MessageFromProxy::Reach`].
    ProbeControllers {
        /// The probe's number, which increases within a session.
        id: u64,
    },
}

impl MessageToProxy {
    /// Extracts the token from a route response, even if the rest of the message cannot be parsed.
    pub fn answered_token(text: &str) -> Option<String> {
        #[derive(Deserialize)]
        enum Answer {
            RouteInfoResponse { token: String },
        }
        serde_json::from_str(text).ok().map(|Answer::RouteInfoResponse { token }| token)
    }
}

/// The route for a connection token, and the user data that the proxy passes to the backend.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteInfo {
    /// The backend.
    pub backend_id: String,
    /// The address that the backend listens on.
    pub address: SocketAddr,
    /// The connection token's secret, sent to the backend in `x-verified-secret`. Empty for a static token.
    pub secret_token: String,
    /// The cluster, whose name is also the domain of its proxies.
    pub cluster: String,
    /// `user` of the connect request; `null` for a static token.
    pub user: Option<String>,
    /// `auth` of the connect request.
    pub user_data: Option<Value>,
    /// If set, the token is valid only below this subdomain of the cluster.
    pub subdomain: Option<String>,
    /// Holdfast only: the ttl of the backend's key, in milliseconds; if absent, the cluster's default ttl.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// Holdfast only: if true, a route without `subdomain` works only on the cluster's own host name. It is
    /// refused on the cluster's subdomains, which may belong to other backends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exact_host: bool,
    /// Holdfast only: if set, responses to methods other than GET, HEAD and OPTIONS must wait for a
    /// [`SaveRequest`] with this token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub save_token: Option<u64>,
    /// Holdfast only: with a `save_token`, all bytes from the backend must wait for a save, including on GET
    /// requests and upgraded connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub saves_always: bool,
    /// Holdfast only: the backend's `HOLDFAST_PROXY_SECRET`, passed to it in `x-verified-proxy-secret`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_secret: Option<String>,
    /// Holdfast only: for a key URL, the origins that may frame and call it, exactly as browsers write them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_origins: Vec<String>,
    /// Holdfast only: the [`crate::key_url::label`] of the backend's key, which scopes the backend's cookies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_id: Option<String>,
    /// Holdfast only: identifies this token in [`MessageFromProxy::InUse`]. Absent for a static token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<TokenHolder>,
}

/// Why a connection token or a key URL has no route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NoRoute {
    /// This cluster did not issue the token, or it is a static token whose backend is not on record.
    Unknown,
    /// The token has expired, but its backend still runs.
    Expired,
    /// The token was revoked, but its backend still runs.
    Revoked,
    /// The token's backend is terminating or has terminated.
    Ended,
    /// The token belongs to another key's URL.
    WrongHost,
    /// The key is held with another tag, or is held or kept running without the URL's template.
    Held,
    /// The key is free, and an operator has suspended its starts.
    Suspended,
    /// The key's backends keep failing to start.
    Failing,
    /// The key's new backend became ready, but has exited already. A retry starts another.
    Exited,
    /// No drone can take the key.
    NoDrone,
    /// No key can be acquired: after a restore, or while the replicas' checksums differ.
    Frozen,
    /// The key's backend is not ready yet.
    Starting,
    /// The key is held by a backend that is terminating, or whose drone is unresponsive.
    Ending,
    /// The key's last backend failed, and the next start follows a short backoff.
    BacksOff,
    /// The key's files are not saved yet, or the key waits for the drone that has them.
    FilesUnavailable,
    /// The key is free or its backend is terminating, and the lookup did not allow a start.
    Asleep,
    /// The lookup had no token, and the key's host name is not public.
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
        /// Whether the record was set. False if another proxy has taken the certificate lease.
        accepted: bool,
    },
}

/// A message from a DNS server to a controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageFromDns {
    /// Asks for the TXT record that [`CertManagerRequest::SetTxtRecord`] has set.
    TxtRecordRequest {
        /// The cluster.
        cluster: String,
    },
}

/// A message from a controller to a DNS server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageToDns {
    /// Answer to [`MessageFromDns::TxtRecordRequest`].
    TxtRecordResponse {
        /// The cluster of the request.
        cluster: String,
        /// The TXT record's value; `null` if there is no record.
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
