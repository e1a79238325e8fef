//! Checks whether a controller accepts a drone's URL, certificates and token. Opens the drone socket but
//! sends no handshake, which would replace the running drone's session.

use super::http_client;
use super::socket::{percent_encoded, refusal_text};
use holdfast_api::ControllerUrl;
use holdfast_tls::{ClientTls, failure_reason};
use reqwest::{RequestBuilder, Response, StatusCode};
use serde_json::Value;
use std::time::Duration;

/// Timeout for each of the three requests that [`try_as_drone`] makes.
const REQUEST_MAX: Duration = Duration::from_secs(5);

/// Details from a controller that accepted the drone's socket. A `--forward-auth` service may hide them.
#[derive(Debug)]
pub struct Acceptance {
    pub cluster_id: Option<String>,
    /// The only name that the drone may have, if its token was issued for one.
    pub only_name: Option<String>,
}

/// Tries the controller at `url` as a drone of `cluster`. The error says why a session would be refused.
pub async fn try_as_drone(url: &ControllerUrl, tls: &ClientTls, cluster: &str) -> Result<Acceptance, String> {
    let http = http_client(tls, REQUEST_MAX, REQUEST_MAX).build().map_err(|error| failure_reason(&error))?;
    let get = |path: &str| {
        let request = http.get(format!("{}{path}", url.as_str()));
        match url.token() {
            Some(token) => request.bearer_auth(token.secret()),
            None => request,
        }
    };
    let upgrade = get(&format!("/ctrl/c/{}/drone-socket", percent_encoded(cluster)))
        .header("connection", "upgrade")
        .header("upgrade", "websocket")
        .header("sec-websocket-version", "13")
        .header("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==");
    let response = upgrade.send().await.map_err(|error| failure_reason(&error))?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(refusal(response).await);
    }
    drop(response);
    Ok(Acceptance {
        cluster_id: field(get("/ctrl/cluster?consistency=local"), "cluster_id").await?,
        only_name: field(get("/ctrl/access"), "drone").await?,
    })
}

/// Sends `request` and returns the string field `name` of its JSON response, or `None` if it is refused.
async fn field(request: RequestBuilder, name: &str) -> Result<Option<String>, String> {
    let response = request.send().await.map_err(|error| failure_reason(&error))?;
    if response.status().is_server_error() {
        return Err(refusal(response).await);
    }
    if !response.status().is_success() {
        return Ok(None);
    }
    let body: Value = response.json().await.map_err(|error| failure_reason(&error))?;
    Ok(body.get(name).and_then(Value::as_str).map(str::to_owned))
}

async fn refusal(response: Response) -> String {
    let status = response.status();
    refusal_text(status, &response.bytes().await.unwrap_or_default())
}
