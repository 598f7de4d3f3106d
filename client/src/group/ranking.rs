//! The pure choices among members: the owners of a piece, and the partner of a writer.
//!
//! Invariants: the hash never changes, because members of all versions must agree. A member that
//! comes or goes does not change the order of the others for any piece.

use pando_types::cache_group::MemberOffer;
use pando_types::cache_group::message::PieceId;

/// How many members are ranked for a piece. If all of them have failed, readers use the store.
const RANKS: usize = 6;

/// The finalizer of splitmix64.
fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    value ^ (value >> 31)
}

/// The indexes of the first members for a piece, by weighted rendezvous hashing.
pub(super) fn owners(members: &[MemberOffer], piece: PieceId) -> Vec<usize> {
    let key = mix(mix(mix(piece.segment.session.0) ^ piece.segment.sequence) ^ u64::from(piece.index));
    let mut best: Vec<(f64, usize)> = Vec::with_capacity(RANKS + 1);
    for (index, member) in members.iter().enumerate().filter(|(_, member)| member.capacity_bytes > 0) {
        let draw = (mix(key ^ member.id.0) >> 11) as f64 / (1u64 << 53) as f64;
        let weight = member.capacity_bytes as f64;
        // The cost is at least draw / weight, which rules out most members without a logarithm.
        if best.get(RANKS - 1).is_some_and(|(last, _)| draw >= last * weight) {
            continue;
        }
        let cost = -(-draw).ln_1p() / weight;
        best.insert(best.partition_point(|(other, _)| *other <= cost), (cost, index));
        best.truncate(RANKS);
    }
    best.into_iter().map(|(_, index)| index).collect()
}

/// The indexes of the members that may keep the copies of the one with this process, best first.
///
/// Members form pairs, so two failures lose bytes only if they are one pair. They stand in a circle
/// by rack and machine, and each takes the one opposite.
pub(super) fn partners(members: &[MemberOffer], process: u64) -> Vec<usize> {
    let mut circle = Vec::from_iter((0..members.len()).filter(|index| members[*index].takes_copies));
    circle.sort_unstable_by_key(|index| (members[*index].rack, members[*index].machine, members[*index].id));
    let Some(place) = circle.iter().position(|index| members[*index].process == process) else { return Vec::new() };
    let machine = members[circle[place]].machine;
    let half = circle.len() / 2;
    circle.rotate_left(if place < half { place + half } else { place - half });
    circle.into_iter().filter(|index| members[*index].machine != machine).take(RANKS).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use pando_types::cache_group::MemberId;
    use pando_types::{SegmentId, SessionId};

    use super::*;

    pub fn members(count: u64, per_rack: u64) -> Vec<MemberOffer> {
        let member = |number| MemberOffer {
            id: MemberId(mix(number + 1)),
            process: number,
            address: ([127, 0, 0, 1], 1).into(),
            capacity_bytes: 1 << 30,
            rack: number / per_rack,
            machine: number,
            takes_copies: true,
            staged: Vec::new(),
        };
        (0..count).map(member).collect()
    }

    pub fn piece(number: u64) -> PieceId {
        PieceId { segment: SegmentId { session: SessionId(7), sequence: number / 4 }, index: number as u32 % 4 }
    }

    #[test]
    fn golden() {
        assert_eq!(owners(&members(100, 1), piece(5)), [80, 35, 86, 14, 88, 73]);
    }

    #[test]
    fn members_own_pieces_by_their_capacity() {
        let mut members = members(10, 1);
        members.iter_mut().for_each(|member| member.capacity_bytes *= member.process);
        let mut owned = [0u64; 10];
        (0..90_000).for_each(|number| owned[owners(&members, piece(number))[0]] += 1);
        assert!((0..).zip(owned).all(|(weight, count)| count.abs_diff(weight * 2000) <= weight * 150), "{owned:?}");
    }

    #[test]
    fn new_member_leaves_the_order_of_the_others() {
        let members = members(21, 1);
        for piece in (0..1000).map(piece) {
            let mut after = owners(&members, piece);
            after.retain(|index| *index != 20);
            assert!(owners(&members[..20], piece).starts_with(&after));
        }
    }

    #[test]
    fn partners_are_pairs_in_two_racks_and_never_on_one_machine() {
        for count in [12, 13] {
            let members = members(count, 4);
            let partner = |index: usize| partners(&members, index as u64)[0];
            assert!((0..12).all(|index| partner(partner(index)) == index));
            assert!((0..members.len()).all(|index| members[partner(index)].rack != members[index].rack));
        }
        let mut members = members(4, 4);
        members[..3].iter_mut().for_each(|member| member.machine = 0);
        assert_eq!(partners(&members, 0), [3]);
        assert!(partners(&members[..3], 0).is_empty());
    }
}
