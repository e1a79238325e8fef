//! Gives every dependency the same features, whichever crates are tested.
//!
//! Cargo resolves features for the selected crates alone, so `cargo test -p CRATE` would otherwise compile
//! most dependencies again. Every crate has this one as a dev-dependency, which keeps it out of releases and
//! out of the programs of the client's users. `unify.py` writes its manifest.
