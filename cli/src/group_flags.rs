//! The flags by which a verb joins a cache group.

#![cfg_attr(not(feature = "mount"), allow(dead_code))]

use std::net::{SocketAddr, ToSocketAddrs};

use pando_client::{CacheGroupConfig, CacheGroupName};

use crate::output::size;

pub const HEADING: &str = "Cache group";
/// Less would hold too few pieces to be of use, and is more likely a mistake about the unit.
const MEMORY_BYTES_MIN: u64 = 16 << 20;

// The flags of a verb that only reads from a group.
#[derive(Debug, clap::Args)]
pub struct GroupReaderFlags {
    /// Share a distributed cache with all clients of this tenant that use the same name
    #[arg(long, value_name = "NAME", env = "PANDO_CACHE_GROUP", help_heading = HEADING)]
    cache_group: Option<CacheGroupName>,
    /// Without TLS, permit members on other machines; anyone who can reach their ports is trusted
    #[arg(long, env = "PANDO_CACHE_ALLOW_REMOTE", help_heading = HEADING)]
    cache_allow_remote: bool,
    /// Rack of this machine; data that many members read is sent to each rack only once
    #[arg(long, value_name = "NAME", env = "PANDO_RACK", help_heading = HEADING)]
    rack: Option<String>,
}

#[derive(Debug, clap::Args)]
pub struct GroupMemberFlags {
    #[command(flatten)]
    reader: GroupReaderFlags,
    // A server on the same machine may have PANDO_CACHE_MEMORY.
    /// Memory to give to the group, like 200G; the kernel takes it back when programs need it
    /// [default: 1G without a local cache, else 0]
    #[arg(long, value_name = "SIZE", value_parser = memory, requires = "cache_group", env = "PANDO_CACHE_GROUP_MEMORY", help_heading = HEADING)]
    cache_memory: Option<u64>,
    /// HOST:PORT at which the other members connect [default: a free port, at this machine's
    /// address on the route to the metadata servers]
    #[arg(long, value_name = "ADDRESS", value_parser = address, requires = "cache_group", env = "PANDO_CACHE_LISTEN", help_heading = HEADING)]
    cache_listen: Option<SocketAddr>,
    /// Read from the group, but cache no data for it; for short-lived machines
    #[arg(long, requires = "cache_group", conflicts_with_all = ["cache_memory", "cache_listen"], env = "PANDO_CACHE_TAKE_ONLY", help_heading = HEADING)]
    cache_take_only: bool,
    /// Name of this machine; members with the same name keep no second copies for each other
    /// [default: the same name for all members that share a kernel]
    #[arg(long, value_name = "NAME", env = "PANDO_MACHINE", help_heading = HEADING)]
    machine: Option<String>,
}

fn memory(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text)?;
    if (1..MEMORY_BYTES_MIN).contains(&bytes) {
        Err(format!("give 0, or at least {}", size::show(MEMORY_BYTES_MIN)))
    } else {
        Ok(bytes)
    }
}

fn address(text: &str) -> Result<SocketAddr, &'static str> {
    let found = text.trim().to_socket_addrs().ok().and_then(|mut all| all.next());
    found.ok_or("give HOST:PORT, like 10.0.0.7:7430 or 0.0.0.0:7430; port 0 picks a free port")
}

impl GroupReaderFlags {
    pub fn config(&self) -> Option<CacheGroupConfig> {
        let mut config = CacheGroupConfig::new(self.cache_group.clone()?);
        config.is_take_only = true;
        config.allow_remote = self.cache_allow_remote;
        config.rack.clone_from(&self.rack);
        Some(config)
    }
}

impl GroupMemberFlags {
    pub fn config(&self) -> Option<CacheGroupConfig> {
        let mut config = self.reader.config()?;
        config.is_take_only = self.cache_take_only;
        config.memory_bytes = self.cache_memory;
        config.listen = self.cache_listen;
        config.machine.clone_from(&self.machine);
        Some(config)
    }
}
