//! Calls to the metadata servers: routing, retries, the session, client leases and snapshot inodes.
//!
//! Start at [`Meta`]. Not here: file content, delegations and open files (`client`).

mod avoided_servers;
mod boot_clock;
mod calls;
#[doc(hidden)]
pub mod change_record;
pub mod clock;
mod cluster_choice;
mod connection;
mod copies;
mod fragments;
mod held_back;
mod holdings;
mod known_servers;
mod leases;
mod link_rounds;
pub mod meta;
#[doc(hidden)]
pub mod mount_state;
mod outages;
mod passed_replies;
mod precondition;
mod previous_session;
mod project_presence;
mod recall_handler;
mod recall_loop;
mod reply;
pub mod report;
mod retry;
mod router;
#[doc(hidden)]
pub mod sent_commit;
mod session;
mod snapshot_access;
pub mod snapshot_inodes;
mod watchdog;

pub use boot_clock::BootInstant;
pub use leases::{HeldLeases, Moment};
pub use meta::Meta;
pub use pando_rpc::time_scale;
pub use pando_rpc::{CertificateHolder, CertificateInfo, Local, Pool, Role, Tls, TlsError, TlsFiles, expiry_warning};
#[doc(hidden)]
pub use precondition::Precondition;
pub use recall_handler::{RecallHandler, RecallRegistration};
pub use reply::{Renamed, Unlinked};
pub use retry::RetryPolicy;
pub use router::check_no_panic;
pub use snapshot_access::SnapshotAncestor;
