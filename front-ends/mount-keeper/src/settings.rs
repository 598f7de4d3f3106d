//! The settings of a mount that do not depend on its cluster. Not here: their flags (`cli`).

use std::time::Duration;

use pando_client::ClientConfig;
use pando_client_fuse::MountOptions;

pub struct MountSettings {
    /// Its paths are absolute. The certificates and the local server come from the mount's source.
    pub client: ClientConfig,
    /// The name and the directory come from the mount's source.
    pub options: MountOptions,
    /// [`Duration::MAX`] is no limit.
    pub outage_timeout: Duration,
    pub async_names: bool,
    pub records_lineage: bool,
    pub has_socket: bool,
    /// Whether the mount goes to the background once it is ready.
    pub is_daemon: bool,
}
