//! `--retry` and `--bg`: a mount that starts before its cluster waits for it.
//!
//! Not here: the mount point in the meantime (`reservation.rs`), outages of a running mount
//! (client). Invariant: the first attempt is always made, and no attempt is cut short.

use std::time::{Duration, Instant};

use anyhow::bail;
use pando_client::mount_state::MountState;
use pando_client::{CacheNeed, Client, ClientConfig, ErrorKind, TenantName};
use pando_process::{output, systemd};
use serde_json::json;

use crate::limits::{
    MOUNT_REFUSAL_TIME_MAX, MOUNT_RETRY_BACKGROUND, MOUNT_RETRY_FSTAB, MOUNT_RETRY_PAUSE, MOUNT_RETRY_REPORT_INTERVAL,
};
use crate::ready::ReadyMessage;
use crate::{daemon, fstab};

/// How a mount waits for its cluster.
#[derive(Debug, Default, Clone, Copy)]
pub struct MountRetry {
    /// The time that the user has given.
    pub time_max: Option<Duration>,
    /// Whether the mount goes to the background after its first attempt has failed.
    pub in_background: bool,
}

impl MountRetry {
    /// The time after which no further attempt is started.
    pub fn limit(&self) -> Duration {
        match self.time_max {
            Some(limit) => limit,
            None if self.in_background => MOUNT_RETRY_BACKGROUND,
            None if fstab::is_mount_helper() => MOUNT_RETRY_FSTAB,
            None => Duration::ZERO,
        }
    }

    /// Connects to the cluster and its object store.
    pub async fn connect(
        &self,
        address: &str,
        config: ClientConfig,
        tenant: Option<TenantName>,
        state: &MountState,
        ready: &ReadyMessage,
    ) -> anyhow::Result<Client> {
        let start = Instant::now();
        let mut reported: Option<Instant> = None;
        loop {
            let attempt = Instant::now();
            let connecting = Client::connect_with_state(
                address,
                config.clone(),
                tenant.clone(),
                state.clone(),
                CacheNeed::Required,
                None,
            );
            let error = match connecting.await {
                Ok(client) => return Ok(client),
                Err(error) => error,
            };
            // A refused certificate or a missing directory may work later in the boot, once the
            // clock is set or a disk is mounted. Such errors are retried only with --retry or --bg.
            let may_wait = self.time_max.is_some() || self.in_background || attempt.elapsed() > MOUNT_REFUSAL_TIME_MAX;
            if error.kind != ErrorKind::Unavailable || !may_wait || start.elapsed() >= self.limit() {
                bail!(error.detail);
            }
            systemd::waiting(&error.detail);
            if reported.is_none_or(|last| last.elapsed() >= MOUNT_RETRY_REPORT_INTERVAL) {
                output::report(&format!("not mounted yet, trying again {}: {}", self.time_left(start), error.detail));
                if reported.replace(Instant::now()).is_none() && self.in_background {
                    go_to_background(ready)?;
                }
            }
            tokio::time::sleep(MOUNT_RETRY_PAUSE).await;
        }
    }

    fn time_left(&self, start: Instant) -> String {
        if self.limit() == Duration::MAX {
            return "without a limit".into();
        }
        let seconds = self.limit().saturating_sub(start.elapsed()).as_secs().max(1);
        format!("for {}", humantime::format_duration(Duration::from_secs(seconds)))
    }
}

fn go_to_background(ready: &ReadyMessage) -> anyhow::Result<()> {
    let pid = crate::keeper_link::main_pid();
    let text = format!("pando is waiting in the background as process {pid}; its log is {}", ready.log.display());
    output::print(ready.as_json, &json!({ "ready": false, "waiting": true, "pid": pid }), &text)?;
    daemon::detach(&ready.log)
}
