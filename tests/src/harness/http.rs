//! HTTP without the client's cleverness: one request to one controller, and all of the answer.

use super::certificates::Certificates;
use super::wait::{LONG, POLL};
use holdfast_api::http::{ConnectRequest, LEADER_HEADER, REPLAYED_HEADER};
use holdfast_api::{ApiError, ApiErrorKind};
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::{Method, RequestBuilder, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Longer than the service takes for a definite answer or the default `wait_ms`.
const TIMEOUT: Duration = Duration::from_secs(40);

/// An answer with everything that is of interest.
#[derive(Debug, Clone)]
pub struct Answer {
    /// Status.
    pub status: StatusCode,
    /// Headers.
    pub headers: HeaderMap,
    /// Body, as text.
    pub text: String,
}

impl Answer {
    /// Sends the request and reads the whole response.
    pub(crate) async fn to(request: RequestBuilder) -> Result<Self, reqwest::Error> {
        let response = request.send().await?;
        let (status, headers) = (response.status(), response.headers().clone());
        Ok(Self { status, headers, text: response.text().await? })
    }

    /// Sends the request, and leaves after the first event of the response. That event's data is then the
    /// body.
    pub(crate) async fn first_event(request: RequestBuilder) -> Result<Self, String> {
        let mut response = request.send().await.map_err(|error| format!("{error:?}"))?;
        let mut text = String::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| format!("{error:?}"))? {
            text += &String::from_utf8_lossy(&chunk);
            if let Some(data) = text.strip_prefix("data: ").and_then(|rest| rest.strip_suffix("\n\n")) {
                return Ok(Self {
                    status: response.status(),
                    headers: response.headers().clone(),
                    text: data.to_owned(),
                });
            }
        }
        Err(format!("{} without an event: {text}", response.status()))
    }

    /// The body as JSON.
    pub fn json(&self) -> Value {
        self.read()
    }

    /// The body as a type.
    pub fn read<T: DeserializeOwned>(&self) -> T {
        serde_json::from_str(&self.text).unwrap_or_else(|e| panic!("{e} in {self:?}"))
    }

    /// The body of a success. Panics if it is none.
    pub fn ok<T: DeserializeOwned>(&self) -> T {
        assert!(self.status.is_success(), "not a success: {self:?}");
        self.read()
    }

    /// The body of a success, or the whole response as text, for a caller that tries again.
    pub fn success<T: DeserializeOwned>(&self) -> Result<T, String> {
        if self.status.is_success() { Ok(self.read()) } else { Err(format!("{self:?}")) }
    }

    /// The body of a refusal of that kind, under that kind's status. Panics if it is none.
    pub fn refused(&self, kind: ApiErrorKind) -> ApiError {
        let error: ApiError = self.read();
        assert_eq!(error.kind, kind, "{self:?}");
        assert_eq!(self.status.as_u16(), kind.http_status(), "{self:?}");
        assert!(!error.id.is_empty() && !error.message.is_empty(), "{self:?}");
        error
    }

    /// Who leads, says the answer.
    pub fn leader(&self) -> Option<&str> {
        self.headers.get(LEADER_HEADER)?.to_str().ok()
    }

    /// Whether it is a recorded answer.
    pub fn replayed(&self) -> bool {
        self.headers.get(REPLAYED_HEADER).is_some_and(|value| value == "true")
    }
}

/// Sends single requests.
#[derive(Debug, Clone)]
pub struct Http {
    /// For requests of other shapes.
    pub raw: reqwest::Client,
}

impl Http {
    pub(super) fn new(certificates: Option<&Certificates>, token: Option<&str>) -> Self {
        // Pooled connections would be ones to a killed process.
        let mut builder = holdfast_test_support::http::builder().pool_max_idle_per_host(0).timeout(TIMEOUT);
        if let Some(certificates) = certificates {
            builder = builder.tls_backend_preconfigured(certificates.client().config());
        }
        if let Some(token) = token {
            let bearer = HeaderValue::from_str(&format!("Bearer {token}")).expect("a token");
            builder = builder.default_headers([(AUTHORIZATION, bearer)].into_iter().collect());
        }
        Self { raw: builder.build().expect("an HTTP client") }
    }

    /// Sends; `Err` only if no answer came.
    pub async fn send(
        &self,
        method: Method,
        url: &str,
        headers: &[(&str, &str)],
        body: Option<Vec<u8>>,
    ) -> Result<Answer, reqwest::Error> {
        let mut request = self.raw.request(method, url);
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        if let Some(body) = body {
            request = request.header("content-type", "application/json").body(body);
        }
        Answer::to(request).await
    }

    /// As [`Http::send`], but waits for a process that does not listen yet: a controller that was just restarted, say.
    /// Nothing was sent on a refused connection, so the request still takes effect once at most. Panics if no answer comes.
    pub async fn ask(
        &self,
        method: Method,
        url: &str,
        headers: &[(&str, &str)],
        body: Option<Vec<u8>>,
    ) -> Answer {
        let end = Instant::now() + LONG;
        loop {
            match self.send(method.clone(), url, headers, body.clone()).await {
                Err(error) if error.is_connect() && Instant::now() < end => sleep(POLL).await,
                answer => return answer.unwrap_or_else(|error| panic!("{method} {url}: {error:?}")),
            }
        }
    }

    /// GET, see [`Http::ask`].
    pub async fn get(&self, url: &str) -> Answer {
        self.ask(Method::GET, url, &[], None).await
    }

    /// POST of JSON, see [`Http::ask`].
    pub async fn post(&self, url: &str, body: &Value) -> Answer {
        self.post_with(url, body, &[]).await
    }

    /// POST of JSON with headers, see [`Http::ask`].
    pub async fn post_with(&self, url: &str, body: &Value, headers: &[(&str, &str)]) -> Answer {
        self.ask(Method::POST, url, headers, Some(body.to_string().into_bytes())).await
    }

    /// POST `/ctrl/connect` at a controller, see [`Http::ask`].
    pub async fn connect(&self, controller: &str, request: &ConnectRequest) -> Answer {
        let body = serde_json::to_value(request).expect("a request as JSON");
        self.post(&format!("{controller}/ctrl/connect"), &body).await
    }
}
