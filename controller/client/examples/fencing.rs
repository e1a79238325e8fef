//! A storage that refuses old fencing tokens. So a program that was frozen with its whole machine, and wakes after its key has
//! gone to another, can do no harm. A backend, and a command of `holdfast run`, finds its token in
//! `SESSION_BACKEND_FENCING_TOKEN`.
//!
//! ```text
//! cargo run -p holdfast-client --example fencing
//! ```

use holdfast_client::types::AcquireLock;
use holdfast_client::{Client, Lease};
use std::collections::HashMap;
use std::error::Error;

/// The key was acquired again, with this token.
#[derive(Debug, PartialEq)]
struct Outdated(u64);

/// Texts by key, each with the largest token that it was used with. In a database, let one statement check and write:
/// `UPDATE texts SET token = $2, text = $3 WHERE key = $1 AND token <= $2`.
#[derive(Default)]
struct Storage(HashMap<String, (u64, String)>);

impl Storage {
    /// Notes the token. Reads do so too: what a new holder has read must not change behind its back.
    fn open(&mut self, key: &str, token: u64) -> Result<&mut String, Outdated> {
        let (largest, text) = self.0.entry(key.to_owned()).or_default();
        if token < *largest {
            return Err(Outdated(*largest));
        }
        *largest = token;
        Ok(text)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let urls = std::env::var("HOLDFAST_CONTROLLER").unwrap_or_else(|_| "http://127.0.0.1:7101".to_owned());
    let client = Client::new(urls.split(',').map(str::to_owned).collect())?;
    let request = AcquireLock { name: "notes".into(), holder: "fencing".into(), ..AcquireLock::default() };
    let mut storage = Storage::default();

    // The first holder of the key writes. Then its machine freezes, and it loses the key.
    let first = Lease::acquire(&client, &request).await?;
    let old = first.token();
    assert_eq!(storage.open("notes", old).map(|text| text.push_str("one")), Ok(()));
    first.release().await?;
    // The next holder has a larger token. It reads, and continues from there.
    let second = Lease::acquire(&client, &request).await?;
    assert_eq!(storage.open("notes", second.token()).map(|text| text.clone()), Ok("one".to_owned()));
    // The first one wakes, and does not know yet that its lease is over.
    assert_eq!(storage.open("notes", old), Err(Outdated(second.token())));
    second.release().await?;
    Ok(())
}
