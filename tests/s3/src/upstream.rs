//! The S3 server behind the front.

use async_trait::async_trait;
use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use object_store::ClientOptions;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService};
use s3s::auth::SimpleAuth;
use s3s::service::{S3Service, S3ServiceBuilder};
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use tempfile::TempDir;
use tokio::sync::RwLock;

pub(crate) struct Upstream {
    pub bucket: String,
    pub key: String,
    pub secret: String,
    pub region: String,
    server: Server,
}

enum Server {
    /// A listing of `s3s-fs` fails if a file vanishes during it, so a deletion runs alone.
    InProcess {
        service: S3Service,
        deletions: RwLock<()>,
        _directory: TempDir,
    },
    External {
        endpoint: String,
        client: reqwest::Client,
    },
}

pub(crate) fn refusal(status: u16, code: &str, message: &str) -> Response<Bytes> {
    let body = format!("<Error>\n<Code>{code}</Code>\n<Message>{message}</Message>\n</Error>");
    Response::builder().status(status).body(body.into()).unwrap()
}

impl Upstream {
    pub fn from_environment() -> Self {
        if let Some(endpoint) = std::env::var("HOLDFAST_TEST_S3").ok().filter(|it| !it.is_empty()) {
            let [bucket, key, secret, region] = ["BUCKET", "KEY", "SECRET", "REGION"].map(|name| {
                let name = format!("HOLDFAST_TEST_S3_{name}");
                std::env::var(&name).unwrap_or_else(|_| panic!("HOLDFAST_TEST_S3 is set, so set {name} too"))
            });
            let client = holdfast_test_support::http::builder().redirect(reqwest::redirect::Policy::none());
            let server = Server::External { endpoint, client: client.build().unwrap() };
            return Self { bucket, key, secret, region, server };
        }
        let [bucket, key, secret, region] =
            ["files", "test-access-key", "test-secret-key", "us-east-1"].map(str::to_owned);
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join(&bucket)).unwrap();
        let mut service = S3ServiceBuilder::new(s3s_fs::FileSystem::new(directory.path()).unwrap());
        service.set_auth(SimpleAuth::from_single(key.as_str(), secret.as_str()));
        let server =
            Server::InProcess { service: service.build(), deletions: RwLock::new(()), _directory: directory };
        Self { bucket, key, secret, region, server }
    }

    /// Passes on the path and all headers, `Host` included, so that the client's signature holds.
    pub async fn send(&self, request: Request<Bytes>) -> Response<Bytes> {
        self.try_send(request).await.unwrap_or_else(|error| refusal(502, "BadGateway", &error.to_string()))
    }

    async fn try_send(
        &self,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, Box<dyn Error + Send + Sync>> {
        match &self.server {
            // `s3s-fs` would create the bucket for a PUT, and report a missing key for a GET.
            Server::InProcess { .. } if request.uri().path().split('/').nth(1) != Some(&self.bucket) => {
                Ok(refusal(404, "NoSuchBucket", "The bucket does not exist."))
            }
            Server::InProcess { service, deletions, .. } => {
                let _turn = match *request.method() {
                    Method::DELETE => (Some(deletions.write().await), None),
                    _ => (None, Some(deletions.read().await)),
                };
                let response = service.call(request.map(s3s::Body::from)).await;
                let (head, body) = response.map_err(|error| format!("{error:?}"))?.into_parts();
                Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
            }
            Server::External { endpoint, client } => {
                let (head, body) = request.into_parts();
                let url = format!("{}{}", endpoint.trim_end_matches('/'), head.uri.path_and_query().unwrap());
                let response =
                    client.request(head.method, url).headers(head.headers).body(body).send().await?;
                let (mut head, body) = Response::from(response).into_parts();
                head.headers.remove(http::header::TRANSFER_ENCODING);
                Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
            }
        }
    }

    /// A client whose requests go straight to [`Self::send`]. Its endpoint is only the `Host` that it signs.
    pub fn client(this: &Arc<Self>) -> AmazonS3 {
        AmazonS3Builder::new()
            .with_endpoint("http://127.0.0.1")
            .with_bucket_name(&this.bucket)
            .with_region(&this.region)
            .with_access_key_id(&this.key)
            .with_secret_access_key(&this.secret)
            .with_disable_bulk_delete(true)
            .with_http_connector(Direct(this.clone()))
            .build()
            .unwrap()
    }
}

#[derive(Clone)]
struct Direct(Arc<Upstream>);

impl fmt::Debug for Direct {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Direct")
    }
}

impl HttpConnector for Direct {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Direct {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut head, body) = request.into_parts();
        // `object_store` signs this header, but leaves it to the HTTP client to set.
        head.headers.insert(http::header::HOST, head.uri.host().unwrap().parse().unwrap());
        let body = body.collect().await?.to_bytes();
        Ok(self.0.send(Request::from_parts(head, body)).await.map(Into::into))
    }
}
