//! Reaches a node through another one while the direct link is broken.
//!
//! Not here: the other node's part (`metaserver/src/service/forwarding.rs`).
//! Invariants: a call is sent once, on one route. A detour is used only while probes show that it
//! works and the direct link does not.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use pando_tasks::Supervisor;
use pando_types::limits::CONNECTIONS_MAX;
use pando_types::request::{Forwarding, ReadRoot, RequestMessage, ResponseMessage};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::error::RpcError;
use crate::transport::Transport;

/// A dead leader is replaced sooner, so its thousands of clients send no probes.
const SILENCE_MIN: Duration = Duration::from_millis(2500);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The other nodes that one search tries.
const CANDIDATES_MAX: usize = 3;

/// The nodes that a process does not reach directly.
pub struct Detours {
    transport: Arc<dyn Transport>,
    supervisor: Supervisor,
    links: Mutex<BTreeMap<String, BrokenLink>>,
    /// Spares the lock until a call has failed.
    has_links: AtomicBool,
    /// Rotates the candidates.
    turn: AtomicUsize,
}

struct BrokenLink {
    since: Instant,
    is_probed: bool,
    via: Option<String>,
}

/// A detour in use.
pub struct Detour {
    pub to: String,
    pub via: String,
    pub age: Duration,
}

impl Detours {
    pub fn new(transport: Arc<dyn Transport>, supervisor: Supervisor) -> Arc<Detours> {
        Arc::new(Detours { transport, supervisor, links: Mutex::default(), has_links: false.into(), turn: 0.into() })
    }

    /// Awaits `direct`, unless the address has a detour. `nodes` lists those that can forward.
    pub async fn call<F: Future<Output = Result<ResponseMessage, RpcError>>>(
        self: &Arc<Self>,
        address: &str,
        message: &RequestMessage,
        timeout: Duration,
        direct: impl FnOnce() -> F,
        nodes: impl FnOnce() -> Vec<String>,
    ) -> Result<ResponseMessage, RpcError> {
        if let Some(via) = self.via(address) {
            return Box::pin(forward(&*self.transport, &via, address, message.clone(), timeout)).await;
        }
        let sent = Instant::now();
        let answer = direct().await;
        match &answer {
            Err(RpcError::Connect { .. } | RpcError::TimedOut { .. }) => self.note_failure(address, sent, nodes),
            Ok(_) => self.note_answer(address),
            Err(_) => {}
        }
        answer
    }

    pub fn in_use(&self) -> Vec<Detour> {
        let links = self.links.lock();
        let detours = links.iter().filter_map(|(to, link)| Some((to, link.via.clone()?, link.since.elapsed())));
        detours.map(|(to, via, age)| Detour { to: to.clone(), via, age }).collect()
    }

    fn via(&self, address: &str) -> Option<String> {
        if !self.has_links.load(Ordering::Relaxed) {
            return None;
        }
        self.links.lock().get(address)?.via.clone()
    }

    fn note_answer(&self, address: &str) {
        if self.has_links.load(Ordering::Relaxed) {
            let mut links = self.links.lock();
            if links.get(address).is_some_and(|link| !link.is_probed) {
                links.remove(address);
            }
            self.has_links.store(!links.is_empty(), Ordering::Relaxed);
        }
    }

    fn note_failure(self: &Arc<Self>, address: &str, sent: Instant, nodes: impl FnOnce() -> Vec<String>) {
        let mut links = self.links.lock();
        if links.len() >= CONNECTIONS_MAX {
            links.retain(|_, link| link.is_probed);
        }
        self.has_links.store(true, Ordering::Relaxed);
        let link = links.entry(address.to_owned()).or_insert(BrokenLink { since: sent, is_probed: false, via: None });
        if link.is_probed || link.since.elapsed() < SILENCE_MIN {
            return;
        }
        let mut candidates = nodes();
        let is_node = candidates.iter().any(|node| node == address);
        candidates.retain(|node| node != address);
        if is_node && !candidates.is_empty() {
            link.is_probed = true;
            let first = self.turn.fetch_add(1, Ordering::Relaxed) % candidates.len();
            candidates.rotate_left(first);
            candidates.truncate(CANDIDATES_MAX);
            self.supervisor.spawn("detour", watch(Arc::downgrade(self), address.to_owned(), candidates));
        }
    }

    /// The candidate that reaches the address first, unless this process reaches it too.
    async fn search(&self, address: &str, candidates: &[String]) -> Option<String> {
        let probe = RequestMessage::unrouted(ReadRoot);
        let detours = candidates.iter().map(|via| {
            let forwarded = forward(&*self.transport, via, address, probe.clone(), PROBE_TIMEOUT);
            Box::pin(async move { forwarded.await.map(|_| via.clone()) })
        });
        let direct = self.transport.call(address, &probe, PROBE_TIMEOUT);
        let (direct, detour) = futures::future::join(direct, futures::future::select_ok(detours)).await;
        direct.err().and(detour.ok()).map(|(via, _)| via)
    }

    fn set_route(&self, address: &str, via: Option<String>) {
        let mut links = self.links.lock();
        let link = links.get_mut(address).expect("a link stays while it is probed");
        match (&link.via, &via) {
            (None, Some(via)) => tracing::warn!(address, via, "the link to a server is broken; another one forwards"),
            (Some(_), None) => tracing::warn!(address, "requests to a server are no longer forwarded"),
            _ => {}
        }
        match via {
            Some(_) => link.via = via,
            None => drop(links.remove(address)),
        }
    }
}

/// Probes for as long as a detour is needed and found.
async fn watch(detours: Weak<Detours>, address: String, candidates: Vec<String>) {
    while let Some(detours) = detours.upgrade() {
        let via = detours.search(&address, &candidates).await;
        let is_found = via.is_some();
        detours.set_route(&address, via);
        if !is_found {
            return;
        }
        drop(detours);
        sleep(PROBE_INTERVAL).await;
    }
}

async fn forward(
    transport: &dyn Transport,
    via: &str,
    to: &str,
    mut message: RequestMessage,
    timeout: Duration,
) -> Result<ResponseMessage, RpcError> {
    let timeout_ms = timeout.as_millis().try_into().unwrap_or(u32::MAX);
    message.forwarding = Some(Box::new(Forwarding::To { address: to.to_owned(), timeout_ms }));
    let answer = transport.call(via, &message, timeout).await?;
    if answer.result.as_ref().err() == Some(&Forwarding::failure()) {
        return Err(RpcError::Disconnected { address: to.to_owned() });
    }
    Ok(answer)
}
