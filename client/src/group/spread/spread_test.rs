//! Readers of one file in step, with the real ranking and trees. A member sends one piece a tick.

use pando_types::cache_group::message::{AskedAs, PIECE_BYTES};

use super::*;
use crate::group::ranking::owners;
use crate::group::ranking::tests::{members, piece};

const PIECES: u64 = 64;
/// The pieces that a reader asks for at once.
const WINDOW: u64 = 16;
const STORE_TICKS: u64 = 10;

#[derive(Debug, Default)]
struct Outcome {
    ticks: u64,
    /// In times the file.
    most_sent: f64,
    between_racks: f64,
}

fn whole(number: u64) -> PieceRange {
    PieceRange { piece: piece(number), start: 0, end: PIECE_BYTES as u32, is_near_end: false }
}

/// The readers always ask in the same order, which is the worst for the first ones.
fn simulate(count: usize, per_rack: u64) -> Outcome {
    let members = members(count as u64, per_rack);
    let index_of: HashMap<MemberId, usize> = members.iter().map(|member| member.id).zip(0..).collect();
    let owner_of = Vec::from_iter((0..PIECES).map(|number| owners(&members, piece(number))[0]));
    let mut trees = SpreadTrees::default();
    let mut fetched_at = HashMap::new();
    // A bit for each piece.
    let mut has = vec![0u64; count];
    let mut asked = vec![0; count];
    let mut queues: Vec<Vec<(usize, u64)>> = vec![Vec::new(); count];
    let mut sent = vec![0; count];
    let mut outcome = Outcome::default();
    while has.iter().any(|pieces| *pieces != u64::MAX) {
        for (reader, member) in members.iter().enumerate() {
            let read = u64::from(has[reader].trailing_ones());
            for number in asked[reader]..PIECES.min(read + WINDOW) {
                asked[reader] += 1;
                fetched_at.entry(number).or_insert(outcome.ticks + STORE_TICKS);
                let owner = owner_of[number as usize];
                let relay = Some(member.id);
                let request =
                    BlockRequest { range: whole(number), role: AskedAs::Owner, rack: member.rack, relay, retry: None };
                if reader != owner {
                    queues[trees.place(&request).map_or(owner, |(relay, _)| index_of[&relay])].push((reader, number));
                }
            }
        }
        let fetched = fetched_at.iter().filter(|(_, tick)| **tick == outcome.ticks);
        let mut arrived = Vec::from_iter(fetched.map(|(number, _)| (owner_of[*number as usize], *number)));
        for (sender, queue) in queues.iter_mut().enumerate() {
            let Some(next) = queue.iter().position(|(_, number)| has[sender] >> number & 1 == 1) else { continue };
            let (reader, number) = queue.remove(next);
            if sender == owner_of[number as usize] {
                trees.sent(whole(number));
            }
            sent[sender] += 1;
            outcome.between_racks += f64::from(members[sender].rack != members[reader].rack) / PIECES as f64;
            arrived.push((reader, number));
        }
        arrived.into_iter().for_each(|(reader, number)| has[reader] |= 1 << number);
        outcome.ticks += 1;
        assert!(outcome.ticks < 100 * PIECES, "the readers wait for each other");
    }
    Outcome { most_sent: f64::from(sent.into_iter().max().unwrap()) / PIECES as f64, ..outcome }
}

#[test]
fn thousand_readers_load_nobody_over_eight_times_and_take_logarithmic_time() {
    for per_rack in [1, 20, 1000] {
        let [ten, hundred, thousand] = [10, 100, 1000].map(|count| simulate(count, per_rack));
        println!("{per_rack} in a rack: {ten:?} {hundred:?} {thousand:?}");
        assert!([&ten, &hundred, &thousand].iter().all(|outcome| outcome.most_sent <= 8.0));
        assert!(2 * thousand.ticks <= 3 * hundred.ticks, "log 1000 is 1.5 times log 100");
        assert!(thousand.between_racks <= (1000 / per_rack) as f64 * 1.5);
    }
}

#[test]
fn asker_whose_relay_has_failed_is_served_and_nobody_else_is_sent_there() {
    let mut trees = SpreadTrees::default();
    let mut ask = |id, retry| {
        let request = BlockRequest { range: whole(0), role: AskedAs::Owner, rack: 0, relay: Some(MemberId(id)), retry };
        trees.place(&request).map(|(relay, _)| relay.0)
    };
    assert_eq!([0, 1, 2, 3, 4].map(|id| ask(id, None)), [None, None, None, None, Some(0)]);
    assert_eq!(ask(4, Some(RetryCause::RelayFailed)), None);
    assert_eq!(ask(5, None), Some(4));
}
