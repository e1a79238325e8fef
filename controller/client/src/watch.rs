//! The parameters of a key watch.

use crate::listing;
use holdfast_api::watch::KeyPosition;

/// Selects the key events to watch. The default is all events from now on.
///
/// To miss nothing, list the keys and watch from the index of the listing:
///
/// ```
/// use futures::TryStreamExt;
/// use holdfast_client::types::{KeyEventKind, KeyPosition};
/// use holdfast_client::{Client, KeyFilter, KeyWatch};
///
/// # use holdfast_fake_controller as fake;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let event = r#"{"kind":"expired","id":"9.0","name":"nightly","token":7,"time":1}"#;
/// # let controller = fake::Fake::start(move |number, _| match number {
/// #     0 => fake::json(r#"{"keys":[],"index":8}"#),
/// #     _ => fake::sse(&format!("event: expired\nid: 9.0\ndata: {event}\n\n")),
/// # }).await;
/// # let url = controller.url.clone();
/// let client = Client::new(vec![url])?;
/// let page = client.list_keys_page(&KeyFilter::default(), None).await?;
/// let watch = KeyWatch { from: page.index.map(KeyPosition::end_of), ..KeyWatch::default() };
/// let mut events = std::pin::pin!(client.watch_keys(watch));
/// while let Some(event) = events.try_next().await? {
///     if event.kind == KeyEventKind::Expired {
///         println!("the holder of {} is gone", event.name);
///         break;
///     }
/// }
/// # assert_eq!(controller.lines()[1], "GET /ctrl/keys/watch?from=8");
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyWatch {
    /// Watches only this namespace; `Some("")` is the default namespace.
    pub namespace: Option<String>,
    /// Watches only names with this prefix.
    pub prefix: Option<String>,
    /// Starts after this position: the `id` of an event, or [`KeyPosition::end_of`] the `index` of a listing.
    /// By default the watch starts at the call: see [`Client::watch_keys`](crate::Client::watch_keys).
    pub from: Option<KeyPosition>,
    /// Whether to include renewals. They are not retained, so they are lost if the watch reconnects or lags.
    pub renewals: bool,
}

impl KeyWatch {
    pub(crate) fn query(&self) -> Vec<(&'static str, String)> {
        let fields = [
            ("namespace", self.namespace.clone()),
            ("prefix", self.prefix.clone()),
            ("from", self.from.map(|from| from.to_string())),
            ("renewals", self.renewals.then(|| "true".to_owned())),
        ];
        listing::query(fields, None, None)
    }
}
