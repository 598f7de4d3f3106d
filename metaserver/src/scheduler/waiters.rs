//! The requests that wait in one queue. Clients take turns, and each client's requests keep their
//! order, so a client that only lists a limited directory does not wait behind another's backlog.
//!
//! Invariant: it holds at most twice [`REQUESTS_PER_QUEUE_MAX`] requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pando_types::SessionId;
use pando_types::limits::{REQUESTS_PER_QUEUE_MAX, SESSIONS_MAX};

/// A client's place: its last turn, then the number of the request with which it has joined.
type Rank = (u64, u64);

pub(super) struct Waiters<T> {
    /// Each client's requests, by ascending number. No list is empty.
    by_client: BTreeMap<SessionId, (Rank, VecDeque<(u64, T)>)>,
    /// The keys of `by_client`, the next one first.
    order: BTreeSet<(Rank, SessionId)>,
    /// The last turn of each client since the queue was empty. A client that is held back and asks
    /// again keeps its place by it.
    last_turns: BTreeMap<SessionId, u64>,
    turns: u64,
    count: usize,
}

impl<T> Default for Waiters<T> {
    fn default() -> Waiters<T> {
        Waiters { by_client: BTreeMap::new(), order: BTreeSet::new(), last_turns: BTreeMap::new(), turns: 0, count: 0 }
    }
}

impl<T> Waiters<T> {
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// A client's first request has room even if other clients have filled the queue.
    pub fn has_room(&self, client: SessionId) -> bool {
        self.count < if self.by_client.contains_key(&client) { 1 } else { 2 } * REQUESTS_PER_QUEUE_MAX
    }

    /// `number` must be higher than all before.
    pub fn push(&mut self, client: SessionId, number: u64, request: T) {
        let (_, own) = self.by_client.entry(client).or_insert_with(|| {
            let rank = (self.last_turns.get(&client).copied().unwrap_or(0), number);
            self.order.insert((rank, client));
            (rank, VecDeque::new())
        });
        own.push_back((number, request));
        self.count += 1;
    }

    pub fn peek(&self) -> Option<&T> {
        let (_, own) = self.by_client.get(&self.order.first()?.1)?;
        own.front().map(|(_, request)| request)
    }

    pub fn pop(&mut self) -> Option<(u64, T)> {
        let (_, client) = self.order.pop_first()?;
        let (rank, own) = self.by_client.get_mut(&client)?;
        let first = own.pop_front();
        (self.turns, self.count) = (self.turns + 1, self.count - 1);
        if own.is_empty() {
            self.by_client.remove(&client);
        } else {
            *rank = (self.turns, 0);
            self.order.insert((*rank, client));
        }
        if self.count == 0 || self.last_turns.len() >= SESSIONS_MAX {
            self.last_turns.clear();
        } else {
            self.last_turns.insert(client, self.turns);
        }
        first
    }

    pub fn remove(&mut self, client: SessionId, number: u64) -> Option<T> {
        let (rank, own) = self.by_client.get_mut(&client)?;
        let (_, request) = own.remove(own.binary_search_by_key(&number, |(number, _)| *number).ok()?)?;
        if own.is_empty() {
            self.order.remove(&(*rank, client));
            self.by_client.remove(&client);
        }
        self.count -= 1;
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_client_passes_a_full_backlog() {
        let (mut waiters, busy, quiet) = (Waiters::default(), SessionId(1), SessionId(2));
        (0..REQUESTS_PER_QUEUE_MAX as u64).for_each(|number| waiters.push(busy, number, busy));
        assert!(!waiters.has_room(busy) && waiters.has_room(quiet));
        waiters.push(quiet, 1000, quiet);
        assert_eq!(waiters.remove(busy, 0), Some(busy));
        assert_eq!([(); 3].map(|()| waiters.pop().unwrap()), [(1, busy), (1000, quiet), (2, busy)]);
    }

    #[test]
    fn client_that_is_held_back_and_asks_again_is_next() {
        let (mut waiters, busy, quiet) = (Waiters::default(), SessionId(1), SessionId(2));
        (0..3).for_each(|number| waiters.push(busy, number, busy));
        waiters.push(quiet, 3, quiet);
        assert_eq!(waiters.pop(), Some((0, busy)));
        waiters.remove(quiet, 3);
        waiters.push(quiet, 4, quiet);
        assert_eq!(waiters.pop(), Some((4, quiet)));
        waiters.push(quiet, 5, quiet);
        assert_eq!(waiters.pop(), Some((1, busy)), "a client that was just served goes last");
    }
}
