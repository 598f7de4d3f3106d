//! The settings of a member of a cache group, and the address at which it listens.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use pando_rpc::member_link::MemberListener;
use pando_rpc::{Access, Tls};
use pando_types::cache_group::CacheGroupName;
use pando_types::hash::fnv1a;
use tokio::net::{TcpListener, UdpSocket, lookup_host};

use crate::memory::host::HostSampler;

/// How a client takes part in a cache group. See [`crate::Client::join_cache_group`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheGroupConfig {
    pub name: CacheGroupName,
    /// Reads from the group, but holds nothing and does not listen.
    pub is_take_only: bool,
    /// Memory for pieces, which the kernel can take back. `None` is 1 GiB without a local cache.
    pub memory_bytes: Option<u64>,
    /// `None` is a free port at the address that leads to the metadata servers.
    pub listen: Option<SocketAddr>,
    /// Permits connections with other machines without TLS.
    pub allow_remote: bool,
    pub rack: Option<String>,
    /// Members with the same name keep no copies for each other. `None` names the running kernel.
    pub machine: Option<String>,
    /// A segment counts as staged only when a partner has it too.
    pub copies_staged: bool,
    pub copy_bytes_per_second: u64,
}

impl CacheGroupConfig {
    const MEMORY_BYTES_DEFAULT: u64 = 1 << 30;
    /// A sixth of a link of 100 Gbit/s, which the job uses too.
    const COPY_RATE_DEFAULT: u64 = 2 << 30;

    pub fn new(name: CacheGroupName) -> CacheGroupConfig {
        CacheGroupConfig {
            name,
            is_take_only: false,
            memory_bytes: None,
            listen: None,
            allow_remote: false,
            rack: None,
            machine: None,
            copies_staged: false,
            copy_bytes_per_second: Self::COPY_RATE_DEFAULT,
        }
    }

    /// A member owns pieces in proportion to its room, so it must not claim more than it can have.
    pub(crate) fn held_memory_bytes(&self, has_disk: bool) -> u64 {
        let default = if has_disk { 0 } else { Self::MEMORY_BYTES_DEFAULT };
        let wanted = if self.is_take_only { 0 } else { self.memory_bytes.unwrap_or(default) };
        // It is 0 without /proc.
        let limit_bytes = HostSampler::limits().limit_bytes();
        if limit_bytes == 0 || wanted <= limit_bytes {
            return wanted;
        }
        if self.memory_bytes.is_some() {
            tracing::warn!(limit_bytes, "--cache-memory is cut to the memory of this machine or container");
        }
        limit_bytes
    }

    pub(super) fn rack_hash(&self) -> u64 {
        fnv1a(self.rack.as_deref().unwrap_or_default().as_bytes())
    }

    /// The containers of one machine have different host names, but the same boot id.
    pub(super) fn machine_hash(&self) -> u64 {
        let boot_id = || std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        fnv1a(self.machine.clone().unwrap_or_else(boot_id).as_bytes())
    }

    pub(crate) fn access(&self, tls: Option<&Tls>) -> Access {
        match tls {
            Some(tls) => Access::Tls(tls.clone()),
            None if self.allow_remote => Access::Anybody,
            None => Access::Loopback,
        }
    }

    /// For a member that does not listen: fails if it could not connect to the others.
    pub(crate) async fn check_reach(&self, servers: &str, access: &Access) -> Result<(), String> {
        if matches!(access, Access::Loopback) && route_to(servers).await.is_some_and(|ip| !ip.is_loopback()) {
            return Err(
                "its members are on other machines; use TLS, or --cache-allow-remote (PANDO_CACHE_ALLOW_REMOTE=true) \
                        on a network you trust"
                    .into(),
            );
        }
        Ok(())
    }

    /// Returns the socket, and the address at which the others reach it. The error is a sentence.
    pub(crate) async fn bind(&self, servers: &str, access: &Access) -> Result<(MemberListener, SocketAddr), String> {
        let own_ip = match self.listen {
            Some(address) if !address.ip().is_unspecified() => address.ip(),
            _ => route_to(servers).await.ok_or("its address on this machine is unknown; give --cache-listen")?,
        };
        let address = self.listen.unwrap_or(SocketAddr::new(own_ip, 0));
        if matches!(access, Access::Loopback) && !address.ip().is_loopback() {
            let ip = address.ip();
            return Err(format!(
                "other machines can reach {ip}; use --tls, or --cache-allow-remote on a network you trust"
            ));
        }
        if own_ip.is_loopback() && route_to(servers).await.is_some_and(|ip| !ip.is_loopback()) {
            tracing::warn!("--cache-listen is a loopback address, so members on other machines cannot reach this one");
        }
        let failed = |error| format!("it cannot listen on {address} ({error}); give another --cache-listen");
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        let port = listener.local_addr().map_err(failed)?.port();
        Ok((MemberListener::Socket(listener), SocketAddr::new(own_ip, port)))
    }
}

/// This machine's address on the route to a server. Connecting a UDP socket sends nothing.
async fn route_to(servers: &str) -> Option<IpAddr> {
    for server in servers.split(',') {
        for address in lookup_host(server).await.into_iter().flatten() {
            let any: IpAddr =
                if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
            if let Ok(socket) = UdpSocket::bind((any, 0)).await
                && socket.connect(address).await.is_ok()
            {
                return Some(socket.local_addr().ok()?.ip());
            }
        }
    }
    None
}
