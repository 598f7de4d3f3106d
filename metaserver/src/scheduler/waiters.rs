//! The requests that wait in one queue. Clients take turns, and each client's requests keep their
//! order, so a client that only lists a limited directory does not wait behind another's backlog.
//!
//! Invariant: it holds at most twice [`REQUESTS_PER_QUEUE_MAX`] requests.

use std::collections::{BTreeMap, VecDeque};

use pando_types::SessionId;
use pando_types::limits::REQUESTS_PER_QUEUE_MAX;

pub(super) struct Waiters<T> {
    /// Each client's requests, by ascending number. No list is empty.
    by_client: BTreeMap<SessionId, VecDeque<(u64, T)>>,
    /// The keys of `by_client`, the next one first.
    order: VecDeque<SessionId>,
    count: usize,
}

impl<T> Default for Waiters<T> {
    fn default() -> Waiters<T> {
        Waiters { by_client: BTreeMap::new(), order: VecDeque::new(), count: 0 }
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
        let own = self.by_client.entry(client).or_default();
        if own.is_empty() {
            self.order.push_back(client);
        }
        own.push_back((number, request));
        self.count += 1;
    }

    pub fn peek(&self) -> Option<&T> {
        self.by_client.get(self.order.front()?)?.front().map(|(_, request)| request)
    }

    pub fn pop(&mut self) -> Option<(u64, T)> {
        let client = self.order.pop_front()?;
        let own = self.by_client.get_mut(&client)?;
        let first = own.pop_front();
        if own.is_empty() {
            self.by_client.remove(&client);
        } else {
            self.order.push_back(client);
        }
        self.count -= 1;
        first
    }

    pub fn remove(&mut self, client: SessionId, number: u64) -> Option<T> {
        let own = self.by_client.get_mut(&client)?;
        let (_, request) = own.remove(own.binary_search_by_key(&number, |(number, _)| *number).ok()?)?;
        if own.is_empty() {
            self.by_client.remove(&client);
            self.order.retain(|other| *other != client);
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
}
