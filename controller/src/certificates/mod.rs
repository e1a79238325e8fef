//! The certificates that proxies serve: their status, and the names that the cluster itself needs.

pub mod cluster_names;
mod status;

pub use status::CertificateReader;
