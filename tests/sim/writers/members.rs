//! The connections between the members of a cache group. They have no delay, and fail only with
//! their machines.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Mutex;

use pando_rpc::member_link::{MemberLink, MemberListener, MemberNetwork};
use tokio::sync::mpsc::{Sender, channel};

const BACKLOG: usize = 64;
const BUFFER_BYTES: usize = 256 << 10;

#[derive(Default)]
pub struct GroupNetwork {
    listeners: Mutex<BTreeMap<SocketAddr, Sender<(MemberLink, SocketAddr)>>>,
}

impl MemberNetwork for GroupNetwork {
    fn listen(&self) -> (MemberListener, SocketAddr) {
        let mut listeners = self.listeners.lock().unwrap();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1 + listeners.len() as u16));
        let (sender, links) = channel(BACKLOG);
        listeners.insert(address, sender);
        (MemberListener::Simulated(links), address)
    }

    fn connect(&self, address: SocketAddr) -> io::Result<MemberLink> {
        let [own, other] = MemberLink::pair(BUFFER_BYTES);
        let sent = self.listeners.lock().unwrap()[&address].try_send((other, address));
        sent.map(|()| own).map_err(|_| io::ErrorKind::ConnectionRefused.into())
    }
}
