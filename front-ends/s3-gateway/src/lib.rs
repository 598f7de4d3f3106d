//! The S3 gateway: a bucket is a directory, and an object is a file.
//!
//! Not here: making keys (`metaserver`), and importing buckets. Invariant: the gateway keeps no
//! state of its own, so any number of them can serve one tree beside its mounts.

mod access;
mod api;
mod checksum;
mod config;
mod error;
mod headers;
mod key;
mod limits;
mod record;
mod server;
mod store;
mod tenants;
mod wire;
mod xml_body;

pub use config::GatewayConfig;
pub use error::GatewayError;
pub use pando_types::access_key::{AccessKeyId, KeyHolder};
pub use pando_types::request::AccessKeyReport;
pub use server::{Gateway, GatewayProbe};
