//! Distinguishes damaged links between shards from links that change during fsck.
//!
//! Pure. Shards are checked one after the other, so their sums differ whenever a link changes in
//! between. Such a difference varies between rounds; damage gives the same difference every time.

use std::time::Duration;

use pando_types::request::Links;

/// The pause between two rounds.
pub(crate) const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// Longer than a cross-shard change stays half done after a change of leader.
const DAMAGE_AGE_MIN: Duration = Duration::from_secs(10);
/// Rounds that must show the same difference.
const DAMAGE_ROUNDS_MIN: usize = 3;
/// The check gives up after this time, if it has also made this many rounds.
const GIVE_UP: (Duration, usize) = (Duration::from_secs(15), 4);

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LinkVerdict {
    Equal,
    Repeat,
    Damaged,
    /// The links change too fast for a verdict.
    Changing,
}

/// The difference of the digests in each round so far, and the round's time.
#[derive(Default)]
pub(crate) struct LinkRounds(Vec<(u64, Duration)>);

impl LinkRounds {
    /// Takes the sums of one more round, which ended `now` after the start of the check.
    pub fn judge(&mut self, names: Links, links: Links, now: Duration) -> LinkVerdict {
        if names == links {
            return LinkVerdict::Equal;
        }
        let difference = names.digest.wrapping_sub(links.digest);
        self.0.push((difference, now));
        let seen: Vec<_> = self.0.iter().filter(|(earlier, _)| *earlier == difference).map(|(_, at)| *at).collect();
        if seen.len() >= DAMAGE_ROUNDS_MIN && now - seen[0] >= DAMAGE_AGE_MIN {
            LinkVerdict::Damaged
        } else if now >= GIVE_UP.0 && self.0.len() >= GIVE_UP.1 {
            LinkVerdict::Changing
        } else {
            LinkVerdict::Repeat
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict if each round takes `seconds`, while the links grow and differ by `difference`.
    fn verdict(seconds: u64, difference: impl Fn(u64) -> u64) -> LinkVerdict {
        let mut rounds = LinkRounds::default();
        let mut verdicts = (1..100).map(|round| {
            let links = Links { count: round, digest: 1000 * round };
            let names = Links { digest: links.digest + difference(round), ..links };
            rounds.judge(names, links, Duration::from_secs(seconds * round))
        });
        verdicts.find(|verdict| *verdict != LinkVerdict::Repeat).unwrap()
    }

    #[test]
    fn only_a_difference_that_stays_is_damage() {
        for seconds in [1, 3, 4, 6, 600] {
            assert_eq!(verdict(seconds, |_| 7), LinkVerdict::Damaged);
            assert_eq!(verdict(seconds, |round| round), LinkVerdict::Changing);
        }
        assert_eq!(verdict(1, |round| if round % 2 == 0 { 7 } else { 100 + round }), LinkVerdict::Damaged);
        assert_eq!(verdict(1, |round| if round < 8 { 7 } else { 0 }), LinkVerdict::Equal, "a change was half done");
    }
}
