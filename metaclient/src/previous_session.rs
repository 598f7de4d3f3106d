//! The session of an earlier process that died: ended by the next one, so that nobody waits for what it held.
//!
//! A file that only one process uses at a time has a number for the place, which opens a session at the root's shard and ends the one before
//! in one step, and the session, which the other shards know. Invariant: a session is ended only by a process that has taken the place of
//! its own.

use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Instant;

use futures::future::join_all;
use pando_types::SessionId;
use pando_types::request::CloseSession;

use super::{CLOSE_TIME_MAX, Inner, Meta};

/// See the module.
pub(super) struct Place {
    file: PathBuf,
    number: u64,
}

impl Place {
    fn write(&self, session: SessionId) {
        let new = self.file.with_extension("new");
        let written = std::fs::write(&new, format!("{} {}", self.number, session.0));
        if let Err(error) = written.and_then(|()| std::fs::rename(new, &self.file)) {
            let file = self.file.display();
            tracing::warn!(%file, %error, "if this process dies, what it holds is free only half a minute later");
        }
    }
}

impl Meta {
    /// Ends the session that is named in this file, if there is one, and names the own ones there.
    pub(crate) async fn take_the_place(&self, file: &Path) {
        let text = std::fs::read_to_string(file).unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                let file = file.display();
                tracing::warn!(%file, %error, "what an earlier process held is free only when its session runs out");
            }
            String::new()
        });
        let mut numbers = text.split_whitespace().filter_map(|number| number.parse().ok());
        let number = numbers.next().filter(|number| *number != 0);
        let place =
            Place { file: file.to_owned(), number: number.unwrap_or_else(|| RandomState::new().hash_one(0) | 1) };
        match numbers.next().map(SessionId).filter(|session| *session != SessionId::LEADER) {
            Some(earlier) => self.0.end_everywhere(earlier).await,
            None => place.write(SessionId::LEADER),
        }
        let _ = self.0.place.set(place);
    }
}

impl Inner {
    /// The number for new sessions; 0 if nobody comes after this process.
    pub(super) fn place(&self) -> u64 {
        self.place.get().map_or(0, |place| place.number)
    }

    async fn end_everywhere(&self, session: SessionId) {
        let deadline = Instant::now() + CLOSE_TIME_MAX;
        let shards = self.router.shards();
        let ended = shards.into_iter().map(|(shard, slot)| self.call(slot, CloseSession { shard, session }, deadline));
        for error in join_all(ended).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, %session, "the session of an earlier process ends by itself");
        }
    }

    /// Names a session for the process that comes after this one.
    pub(super) fn note_session(&self, session: SessionId) {
        if let Some(place) = self.place.get() {
            place.write(session);
        }
    }
}
