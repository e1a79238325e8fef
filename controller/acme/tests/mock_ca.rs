//! A CA on loopback with one order at a time. It checks no signature and contacts nobody.

use axum::Json;
use axum::body::Bytes;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use holdfast_acme::{CaAccount, CaTransport};
use parking_lot::Mutex;
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyIdMethod, KeyPair, SerialNumber};
use serde_json::{Value, json};
use std::sync::Arc;

/// The example of RFC 9773, 4.1. The serial's first bit is set, so its DER encoding has a leading zero.
pub const CERTIFICATE_ID: &str = "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE";
const SERIAL: u64 = 0x8765_4321;
const AUTHORITY_KEY_ID: [u8; 20] = [
    0x69, 0x88, 0x5B, 0x6B, 0x87, 0x46, 0x40, 0x41, 0xE1, 0xB3, 0x7B, 0x84, 0x7B, 0xA0, 0xAE, 0x2C, 0xDE,
    0x01, 0xC8, 0xD4,
];

#[derive(Default)]
pub struct MockCa {
    /// Without one, the directory has no `renewalInfo`.
    pub window: Option<[&'static str; 2]>,
    /// The next request below this path fails, with this status and problem.
    pub fault: Option<(&'static str, u16, &'static str)>,
    pub reuses_authorization: bool,
    pub fails_validation: bool,
    pub requests: Vec<(String, Value)>,
    pub url: String,
    pub order: Value,
    pub chain: String,
}

fn problem(kind: &str) -> Value {
    json!({"type": format!("urn:ietf:params:acme:error:{kind}"), "detail": "its own words"})
}

fn decode(text: &Value) -> Vec<u8> {
    BASE64_URL_SAFE_NO_PAD.decode(text.as_str().unwrap_or_default()).unwrap()
}

fn issue(request: Vec<u8>) -> String {
    let mut request = CertificateSigningRequestParams::from_der(&request.into()).unwrap();
    assert_eq!(request.params.distinguished_name.iter().count(), 0);
    request.params.serial_number = Some(SerialNumber::from(SERIAL));
    request.params.use_authority_key_identifier_extension = true;
    let mut authority = CertificateParams::default();
    authority.key_identifier_method = KeyIdMethod::PreSpecified(AUTHORITY_KEY_ID.to_vec());
    request.signed_by(&Issuer::new(authority, KeyPair::generate().unwrap())).unwrap().pem()
}

impl MockCa {
    /// The account is opened from its stored credentials.
    pub async fn start(mut self) -> (Arc<Mutex<Self>>, CaAccount) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.url = format!("http://{}", listener.local_addr().unwrap());
        let directory = format!("{}/directory", self.url);
        let ca = Arc::new(Mutex::new(self));
        let served = ca.clone();
        let handler = move |method: Method, uri: Uri, headers: HeaderMap, body: Bytes| async move {
            assert!(headers["user-agent"].to_str().unwrap().starts_with("holdfast/"));
            let signed: Value = serde_json::from_slice(&body).unwrap_or_default();
            let payload = serde_json::from_slice(&decode(&signed["payload"])).unwrap_or_default();
            let response = served.lock().respond(&method, uri.path(), &payload);
            ([("replay-nonce", "nonce")], response)
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(handler)).into_future());
        let transport = CaTransport::new().unwrap();
        let (_, credentials) = CaAccount::create(&transport, &directory, "me@example.test").await.unwrap();
        (ca, CaAccount::open(&transport, &credentials).await.unwrap())
    }

    pub fn payloads(&self, path: &str) -> Vec<Value> {
        self.requests.iter().filter(|(to, _)| to == path).map(|(_, payload)| payload.clone()).collect()
    }

    fn respond(&mut self, method: &Method, path: &str, payload: &Value) -> Response {
        self.requests.push((path.to_owned(), payload.clone()));
        if let Some((_, status, kind)) = self.fault.take_if(|fault| path.starts_with(fault.0)) {
            let status = StatusCode::from_u16(status).unwrap();
            return (status, [("retry-after", "90")], Json(problem(kind))).into_response();
        }
        let url = |path: &str| format!("{}/{path}", self.url);
        let error = (self.order["status"] == "invalid").then(|| problem("connection"));
        let challenge = |kind: &str| {
            let url = url("challenge");
            json!({"type": kind, "url": url, "token": "t", "status": "pending", "error": error})
        };
        let body = match path {
            "/directory" => json!({
                "newNonce": url("nonce"),
                "newAccount": url("account"),
                "newOrder": url("new-order"),
                "renewalInfo": self.window.map(|_| url("renewal")),
            }),
            "/nonce" | "/account" => json!({"status": "valid"}),
            "/new-order" => {
                self.order = payload.clone();
                self.order["status"] = json!(if self.reuses_authorization { "ready" } else { "pending" });
                self.order["authorizations"] = json!([url("authorization")]);
                self.order["finalize"] = json!(url("finalize"));
                self.order.clone()
            }
            "/order" => self.order.clone(),
            "/authorization" => json!({
                "identifier": self.order["identifiers"][0],
                "status": self.order["status"],
                "challenges": [challenge("future-01"), challenge("dns-01"), challenge("http-01")],
            }),
            "/challenge" => {
                self.order["status"] = json!(if self.fails_validation { "invalid" } else { "ready" });
                challenge("http-01")
            }
            "/finalize" => {
                assert_eq!(self.order["status"], "ready");
                self.chain = issue(decode(&payload["csr"]));
                self.order["status"] = json!("processing");
                let response = self.order.clone();
                self.order["status"] = json!("valid");
                self.order["certificate"] = json!(url("certificate"));
                response
            }
            "/certificate" => return self.chain.clone().into_response(),
            _ if method == Method::GET && path == format!("/renewal/{CERTIFICATE_ID}") => {
                let [start, end] = self.window.unwrap();
                let info = json!({"suggestedWindow": {"start": start, "end": end}});
                return ([("retry-after", "21600")], Json(info)).into_response();
            }
            _ => return StatusCode::NOT_FOUND.into_response(),
        };
        let location = url(if path == "/account" { "account" } else { "order" });
        ([("location", location)], Json(body)).into_response()
    }
}
