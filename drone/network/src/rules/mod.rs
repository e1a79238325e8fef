//! Renders and parses the text of `nft`, without IO.

pub mod listing;
pub mod machine;
pub mod router;
mod syntax;
