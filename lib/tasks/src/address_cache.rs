//! Resolves host names in the background, and keeps the last good answer.
//!
//! Invariants: a name has one look-up at a time, which outlives the callers that gave up. A failed
//! look-up never replaces addresses.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

/// A burst of connections shares one answer. It is short, because a pod moves within seconds.
const FRESH_TIME: Duration = Duration::from_secs(2);
/// A caller that has old addresses waits this long for new ones.
const REFRESH_WAIT: Duration = Duration::from_millis(200);
/// More than the nodes of a cluster. Beyond it, all names are forgotten.
const NAMES_MAX: usize = 4096;

type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Clones share their answers.
#[derive(Clone)]
pub struct AddressCache {
    names: Arc<Mutex<HashMap<String, watch::Sender<KnownName>>>>,
    look_up: Arc<LookUp>,
}

#[derive(Default)]
struct KnownName {
    addresses: Vec<SocketAddr>,
    resolved: Option<Instant>,
    last_error: String,
    is_resolving: bool,
}

impl Default for AddressCache {
    fn default() -> AddressCache {
        AddressCache { names: Arc::default(), look_up: Arc::new(|name| Ok(name.to_socket_addrs()?.collect())) }
    }
}

impl AddressCache {
    /// The addresses of `HOST:PORT`.
    pub async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse() {
            return Ok(vec![address]);
        }
        let mut known = self.refresh(name)?;
        let wait = if known.borrow().addresses.is_empty() { Duration::MAX } else { REFRESH_WAIT };
        drop(tokio::time::timeout(wait, known.wait_for(|known| !known.is_resolving)).await);
        let known = known.borrow();
        if known.addresses.is_empty() {
            return Err(io::Error::other(known.last_error.clone()));
        }
        Ok(known.addresses.clone())
    }

    /// Starts a look-up if one is due.
    fn refresh(&self, name: &str) -> io::Result<watch::Receiver<KnownName>> {
        let mut names = self.names.lock();
        if names.len() >= NAMES_MAX {
            names.clear();
        }
        let entry = names.entry(name.to_owned()).or_default();
        if entry.send_if_modified(KnownName::begin_look_up) {
            let look_up = self.look_up.clone();
            let name = name.to_owned();
            let sender = entry.clone();
            // The runtime would wait for one of its own threads when the program ends.
            let thread = std::thread::Builder::new().name("pando-resolve".into()).spawn(move || {
                let answer = look_up(&name);
                sender.send_modify(|known| known.end_look_up(answer));
            });
            thread.inspect_err(|_| entry.send_modify(|known| known.is_resolving = false))?;
        }
        Ok(entry.subscribe())
    }
}

impl KnownName {
    fn begin_look_up(&mut self) -> bool {
        let is_due = !self.is_resolving && self.resolved.is_none_or(|at| at.elapsed() >= FRESH_TIME);
        self.is_resolving |= is_due;
        is_due
    }

    fn end_look_up(&mut self, answer: io::Result<Vec<SocketAddr>>) {
        self.is_resolving = false;
        match answer {
            Ok(addresses) if addresses.is_empty() => self.last_error = "the name has no address".into(),
            Ok(addresses) => {
                self.addresses = addresses;
                self.resolved = Some(Instant::now());
            }
            Err(error) => self.last_error = error.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn last_good_answer_outlasts_a_silent_and_a_failing_name_server() {
        let (sender, answers) = std::sync::mpsc::sync_channel(1);
        let answers = Mutex::new(answers);
        let look_up = Arc::new(move |_: &str| answers.lock().recv().unwrap_or(Ok(Vec::new())));
        let cache = AddressCache { look_up, ..AddressCache::default() };
        let addresses = vec![SocketAddr::from(([127, 0, 0, 1], 1))];

        assert!(tokio::time::timeout(Duration::from_millis(10), cache.resolve("a:1")).await.is_err());
        sender.send(Ok(addresses.clone())).unwrap();
        assert_eq!(cache.resolve("a:1").await.unwrap(), addresses);

        cache.names.lock()["a:1"].send_modify(|known| known.resolved = None);
        assert_eq!(cache.resolve("a:1").await.unwrap(), addresses);
        sender.send(Err(io::Error::other("refused"))).unwrap();
        assert_eq!(cache.resolve("a:1").await.unwrap(), addresses);
    }
}
