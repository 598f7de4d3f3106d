//! Which local user owns the other end of a TCP connection.
//!
//! The kernel answers a sock_diag(7) query for one socket in constant time. Where netlink is not
//! available, `/proc/net/tcp` is searched instead. Invariant: only an established socket that a
//! process holds has an owner, since the kernel reports closed ones as root's.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr};

use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_ESTABLISHED: u8 = 1;
/// Size of `struct nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// The header and `struct inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// Size of `struct inet_diag_msg`, and the offsets of the fields used here.
const ANSWER_BYTES: usize = 72;
const STATE_AT: usize = 1;
const UID_AT: usize = 64;
const INODE_AT: usize = 68;
/// Inside a user namespace, every unmapped user appears as this one.
const OVERFLOW_UID: u32 = 65534;

#[derive(Debug, PartialEq, Eq)]
struct SocketInfo {
    state: u8,
    uid: u32,
    inode: u32,
}

/// The uid at the `peer` end of a connection; `None` if that is closed or not on this machine.
pub(crate) fn peer_uid(local: SocketAddr, peer: SocketAddr) -> Option<u32> {
    let [local, peer] = [local, peer].map(|end| SocketAddr::new(end.ip().to_canonical(), end.port()));
    let found = match query_netlink(peer, local) {
        // The query does not work here if it misses this process's own socket too.
        None if query_netlink(local, peer).is_none() => search_proc(peer, local)?,
        found => found?,
    };
    (found.state == TCP_ESTABLISHED && found.inode != 0 && is_mapped(found.uid)).then_some(found.uid)
}

/// Whether this is root or the user of this process.
pub(crate) fn is_trusted(uid: u32) -> bool {
    uid == 0 || uid == nix::unistd::geteuid().as_raw()
}

fn is_mapped(uid: u32) -> bool {
    let is_partial = |map: String| !map.split_whitespace().eq(["0", "0", "4294967295"]);
    uid != OVERFLOW_UID || !fs::read_to_string("/proc/self/uid_map").is_ok_and(is_partial)
}

/// The kernel answers during the write, so the read never waits.
fn query_netlink(source: SocketAddr, destination: SocketAddr) -> Option<SocketInfo> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let netlink = socket(AddressFamily::Netlink, SockType::Datagram, flags, SockProtocol::NetlinkSockDiag);
    let mut netlink = File::from(netlink.ok()?);
    netlink.write_all(&request(source, destination)).ok()?;
    let mut answer = [0; HEADER_BYTES + ANSWER_BYTES];
    netlink.read_exact(&mut answer).ok()?;
    let (header, body) = answer.split_at(HEADER_BYTES);
    if header[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return None;
    }
    let number = |at: usize| body[at..].first_chunk().copied().map(u32::from_ne_bytes);
    Some(SocketInfo { state: body[STATE_AT], uid: number(UID_AT)?, inode: number(INODE_AT)? })
}

fn request(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let family = if source.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let padded = |end: SocketAddr| match end.ip() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let (sequence_and_port, all_states, any_interface, no_cookie) = ([0; 8], [0xff; 4], [0; 4], [0xff; 8]);
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &sequence_and_port,
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &all_states,
        &source.port().to_be_bytes(),
        &destination.port().to_be_bytes(),
        &padded(source),
        &padded(destination),
        &any_interface,
        &no_cookie,
    ]
    .concat()
}

fn search_proc(source: SocketAddr, destination: SocketAddr) -> Option<SocketInfo> {
    let table = File::open(if source.is_ipv4() { "/proc/net/tcp" } else { "/proc/net/tcp6" }).ok()?;
    let ends = format!(": {} {} ", proc_address(source), proc_address(destination));
    let line = BufReader::new(table).lines().map_while(Result::ok).find(|line| line.contains(&ends))?;
    let column = |at, radix| u32::from_str_radix(line.split_whitespace().nth(at)?, radix).ok();
    Some(SocketInfo { state: column(3, 16)?.try_into().ok()?, uid: column(7, 10)?, inode: column(9, 10)? })
}

/// An address as `/proc/net/tcp` prints it: 32-bit words in host order.
fn proc_address(end: SocketAddr) -> String {
    let octets = match end.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let words: Vec<_> = octets.as_chunks().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word))).collect();
    format!("{}:{:04X}", words.concat(), end.port())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn peer_has_an_owner_only_while_its_socket_is_open() {
        // IPv6 may be switched off.
        for listener in [TcpListener::bind("127.0.0.1:0").unwrap()].into_iter().chain(TcpListener::bind("[::1]:0")) {
            let local = listener.local_addr().unwrap();
            let client = TcpStream::connect(local).unwrap();
            let (_accepted, peer) = listener.accept().unwrap();
            assert_eq!(peer_uid(local, peer), Some(nix::unistd::geteuid().as_raw()));
            // The table may skip a line while other sockets come and go.
            assert_eq!(query_netlink(peer, local), (0..10).find_map(|_| search_proc(peer, local)));
            assert_eq!(peer_uid(SocketAddr::new(local.ip(), 1), local), None, "a listener is no peer");
            drop(client);
            assert_eq!(peer_uid(local, peer), None);
        }
    }
}
