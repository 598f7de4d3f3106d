//! Random input to the parsers of the socket.

use pando_mount_socket::{PATHS_PER_REQUEST_MAX, PathRange, SocketRequest, SocketTicket};

const TICKET: &str = "1 pando-00ff 1000 17 0123456789abcdef";

fn damaged(random: &mut fastrand::Rng, original: &[u8]) -> Vec<u8> {
    let mut bytes = original.to_vec();
    for _ in 0..random.usize(1..4) {
        bytes[random.usize(..original.len())] = random.u8(..);
    }
    bytes.truncate(random.usize(..2 * original.len()));
    bytes
}

#[test]
fn damaged_request_is_refused_or_survives_a_round_trip() {
    let range = PathRange { path: b"/a/b".to_vec().into(), offset: 7, length: u64::MAX };
    let (original, mut random) = (SocketRequest::Read(vec![range; 3]).encode().unwrap(), fastrand::Rng::with_seed(1));
    let mut accepted = 0;
    for _ in 0..50_000 {
        if let Ok(request) = SocketRequest::decode(&damaged(&mut random, &original[4..])) {
            assert_eq!(SocketRequest::decode(&request.encode().unwrap()[4..]).unwrap(), request);
            accepted += 1;
        }
    }
    assert!((1..50_000).contains(&accepted));
}

#[test]
fn request_with_too_many_paths_is_refused() {
    let decodes = |count| {
        SocketRequest::decode(&SocketRequest::Stat(vec![Default::default(); count]).encode().unwrap()[4..]).is_ok()
    };
    assert!(decodes(PATHS_PER_REQUEST_MAX) && !decodes(PATHS_PER_REQUEST_MAX + 1));
}

#[test]
fn damaged_ticket_is_refused_or_survives_a_round_trip() {
    assert_eq!(SocketTicket::parse(TICKET).unwrap().to_string(), TICKET);
    assert!(SocketTicket::parse(&TICKET.replacen('1', "2", 1)).is_none(), "another version");
    let mut random = fastrand::Rng::with_seed(2);
    for _ in 0..50_000 {
        if let Some(ticket) = SocketTicket::parse(&String::from_utf8_lossy(&damaged(&mut random, TICKET.as_bytes()))) {
            assert!(SocketTicket::parse(&ticket.to_string()) == Some(ticket));
        }
    }
}
