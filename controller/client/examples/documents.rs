//! Servers that share documents: each document is open in one server at a time, which keeps it in memory. Any server can be
//! asked; it opens the document, or sends the client to the server that has it open.
//!
//! ```text
//! cargo run -p holdfast-client --example documents -- 127.0.0.1:8001      # and the same with 8002
//! curl --location --data hello http://127.0.0.1:8001/notes                          # appends, and answers the whole text
//! curl --location http://127.0.0.1:8002/notes
//! ```

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use holdfast_client::types::{AcquireLock, ApiErrorKind};
use holdfast_client::{Client, ClientError, Lease};
use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::Mutex;

/// All keys of this program are in this namespace.
const NAMESPACE: &str = "documents";

/// An open document. A real server reads it from its storage when it opens it, and writes changes with the lease's token.
struct Document {
    lease: Lease,
    text: String,
}

#[derive(Clone)]
struct Server {
    client: Client,
    /// Where other servers send clients.
    url: String,
    open: Arc<Mutex<HashMap<String, Document>>>,
}

impl Server {
    /// Appends to a document that is open here, or can be; otherwise sends the client to the server that has it open.
    async fn append(&self, name: &str, text: &str) -> Result<Response, ClientError> {
        let mut open = self.open.lock().await;
        // Another server may have opened it since.
        open.retain(|_, document| document.lease.is_held());
        if !open.contains_key(name) {
            let request = AcquireLock {
                name: name.to_owned(),
                namespace: NAMESPACE.to_owned(),
                // The key's listing shows it.
                holder: self.url.clone(),
                ..AcquireLock::default()
            };
            match Lease::acquire(&self.client, &request).await {
                Ok(lease) => drop(open.insert(name.to_owned(), Document { lease, text: String::new() })),
                Err(error) if error.kind() == Some(ApiErrorKind::KeyHeld) => {
                    let holder = self.client.get_key(name, NAMESPACE).await?.holder.unwrap_or_default();
                    return Ok(Redirect::temporary(&format!("{holder}/{name}")).into_response());
                }
                Err(error) => return Err(error),
            }
        }
        let Some(document) = open.get_mut(name) else { return Ok(StatusCode::NOT_FOUND.into_response()) };
        document.text.push_str(text);
        Ok(document.text.clone().into_response())
    }
}

async fn handle(State(server): State<Server>, Path(name): Path<String>, text: String) -> Response {
    let answer = server.append(&name, &text).await;
    // The client may try again, also if the document was closed just now.
    answer.unwrap_or_else(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into_response())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1).ok_or("usage: documents HOST:PORT")?;
    let urls = std::env::var("HOLDFAST_CONTROLLER").unwrap_or_else(|_| "http://127.0.0.1:7101".to_owned());
    let client = Client::new(urls.split(',').map(str::to_owned).collect())?;
    let server = Server { client, url: format!("http://{address}"), open: Arc::default() };
    let routes = Router::new().route("/{name}", get(handle).post(handle)).with_state(server);
    axum::serve(TcpListener::bind(&address).await?, routes).await?;
    Ok(())
}
