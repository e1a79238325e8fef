//! Key URLs inside another site's pages, with a real drone and proxy, and the programs of `docs/guides/embedding.md`.

pub(crate) mod browser;
mod browsers;
mod connections;
mod site;
