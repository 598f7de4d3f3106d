//! A server that receives malformed requests keeps serving, with bounded memory.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::thread;
use std::time::Duration;

use pando_tests::bytes::seeded;
use pando_tests::cluster::Cluster;
use pando_tests::needs;
use pando_types::command::Decide;
use pando_types::intent::IntentId;
use pando_types::request::{ApplyChange, RequestMessage};
use pando_types::shard_map::ClusterTag;
use pando_types::{Command, Envelope, FeatureLevel, Format, Generation, MapEpoch, OpId, SessionId, ShardId, codec};

/// The bytes with which a client starts a connection.
fn hello(cluster: &Cluster) -> &'static [u8] {
    let mut hello = [0; 8];
    let mut stream = TcpStream::connect(cluster.address(0)).unwrap();
    // The server answers an unknown version with its own hello.
    stream.write_all(b"PANDO\0\xff\xff").unwrap();
    stream.read_exact(&mut hello).unwrap();
    let golden = Format::Hello.only().golden;
    assert_eq!(hello, golden[..8]);
    assert_eq!(stream.read(&mut [0; 1]).unwrap(), 0, "the server closes the connection");
    golden
}

/// A request with nested commands, deep enough to overflow the stack of an unbounded decoder.
fn nested(levels: usize) -> Vec<u8> {
    let request = |command| {
        let op = OpId { session: SessionId(1), sequence: 1 };
        let request = ApplyChange::first_try(Envelope { op, acked: 0, command });
        let (cluster, epoch, generation) = (ClusterTag(0), MapEpoch(0), Generation::FIRST);
        codec::encode(
            Format::Message.newest(),
            &RequestMessage {
                forwarding: None,
                level: FeatureLevel::FIRST,
                cluster,
                epoch,
                generation,
                session: op.session,
                user: None,
                request: request.into(),
                incarnation: Default::default(),
            },
        )
    };
    let intent = IntentId { shard: ShardId(0), term: 1, number: 1 };
    let decide = Decide { intent, facts: Vec::new(), command: Command::OpenSession };
    let (inner, outer) = (request(Command::OpenSession), request(Command::Decide(Box::new(decide))));
    let head = inner.len() - 1;
    [&inner[..head], &outer[head..outer.len() - 1].repeat(levels), &inner[head..]].concat()
}

/// Sends bytes, then reads until the server closes the connection or a short timeout passes.
fn send(address: &str, parts: &[&[u8]]) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    // The server may close at any moment.
    let _ = parts.iter().try_for_each(|part| stream.write_all(part));
    let _ = stream.shutdown(Shutdown::Write);
    let _ = stream.read_to_end(&mut Vec::new());
}

fn resident_bytes(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() << 10
}

#[test]
fn random_bytes_to_the_port_of_a_server_do_no_harm() {
    needs::pando();
    let mut cluster = Cluster::start(1);
    let mount = cluster.mount();
    fs::write(mount.join("before"), "x").unwrap();
    let (hello, address, pid) = (hello(&cluster), cluster.address(0).to_owned(), cluster.pid(0).unwrap());
    let before = resident_bytes(pid);
    thread::scope(|scope| {
        for thread in 0..8u64 {
            let address = &address;
            scope.spawn(move || {
                for round in 0..60 {
                    let noise = seeded(thread * 1000 + round, 1 + (round as usize * 977) % 40_000);
                    // Three cases: no hello, a random frame length, and a frame with a random
                    // message.
                    send(address, &[&noise]);
                    send(address, &[hello, &noise]);
                    let length = (noise.len() as u32 + 9).to_le_bytes();
                    send(address, &[hello, &length, &round.to_le_bytes(), &[Format::Message.newest().number], &noise]);
                    // Announce a frame of the maximum size, and send only its start.
                    send(address, &[hello, &(8u32 << 20).to_le_bytes(), &noise]);
                }
            });
        }
    });
    let deep = nested(500_000);
    send(&address, &[hello, &(deep.len() as u32 + 8).to_le_bytes(), &[0; 8], &deep]);
    assert_eq!(cluster.pid(0), Some(pid));
    fs::write(mount.join("after"), "y").unwrap();
    assert_eq!(fs::read(mount.join("before")).unwrap(), b"x");
    let more = resident_bytes(pid).saturating_sub(before) >> 20;
    assert!(more < 100, "the server has taken {more} MiB");
    cluster.fsck();
}
