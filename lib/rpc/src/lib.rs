//! Carries requests and answers between processes over TCP.
//!
//! Not here: the meaning of requests (metaserver) and retries (metaclient).
//! Invariants: no input from a peer makes a process fail or exceed its memory limits. Every wait
//! ends. Without TLS a server listens only on the loopback interface, unless its owner allows more.

mod deadline;
mod detours;
mod error;
mod fault;
mod frame;
mod handler;
mod hello;
mod local;
pub mod member_link;
mod pool;
mod server;
mod socket_owner;
pub mod time_scale;
mod tls;
mod transport;

pub use deadline::Deadline;
pub use detours::{Detour, Detours};
pub use error::RpcError;
pub use fault::{Faults, Rates};
pub use handler::Handler;
pub use local::Local;
pub use pool::Pool;
pub use server::{Access, RpcServer};
pub use tls::holder::CertificateHolder;
pub use tls::validity::{CertificateInfo, expiry_warning};
pub use tls::{Role, Tls, TlsError, TlsFiles};
pub use transport::Transport;
