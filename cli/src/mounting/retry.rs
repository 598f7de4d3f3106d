//! `--retry` and `--bg`: a mount that starts before its cluster waits for it.
//!
//! Not here: the mount point in the meantime (`reservation.rs`), outages of a running mount
//! (client). Invariant: the first attempt is always made, and no attempt is cut short.

use std::time::{Duration, Instant};

use anyhow::bail;
use pando_client::mount_state::MountState;
use pando_client::{CacheNeed, Client, ClientConfig, ErrorKind, TenantName};
use serde_json::json;

use crate::limits::{
    MOUNT_REFUSAL_TIME_MAX, MOUNT_RETRY_BACKGROUND, MOUNT_RETRY_FSTAB, MOUNT_RETRY_PAUSE, MOUNT_RETRY_REPORT_INTERVAL,
};
use crate::mounting::ready::ReadyMessage;
use crate::mounting::{daemon, fstab};
use crate::{output, systemd};

// A doc comment here would become the verb's help text.
#[derive(Debug, Default, Clone, Copy, clap::Args)]
pub struct RetryFlags {
    /// Keep trying for this long, like 90s or 10m, while the servers or the store cannot be reached
    /// [default: one attempt of 10 s]
    #[arg(long, value_name = "TIME|forever", value_parser = duration, env = "PANDO_RETRY")]
    retry: Option<Duration>,
    /// If the first attempt fails, exit with 0 and keep trying in the background: for a week,
    /// unless --retry is given
    #[arg(long, requires = "daemon", env = "PANDO_BG")]
    pub bg: bool,
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    match text {
        "forever" => Ok(Duration::MAX),
        _ => output::time::parse(text).map_err(|_| "write it like 90s, 10m or forever"),
    }
}

impl RetryFlags {
    /// The time after which no further attempt is started.
    pub fn limit(&self) -> Duration {
        match self.retry {
            Some(limit) => limit,
            None if self.bg => MOUNT_RETRY_BACKGROUND,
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
            let connecting =
                Client::connect_with_state(address, config.clone(), tenant.clone(), state.clone(), CacheNeed::Required);
            let error = match connecting.await {
                Ok(client) => return Ok(client),
                Err(error) => error,
            };
            // A refused certificate or a missing directory may work later in the boot, once the
            // clock is set or a disk is mounted. Such errors are retried only with --retry or --bg.
            let may_wait = self.retry.is_some() || self.bg || attempt.elapsed() > MOUNT_REFUSAL_TIME_MAX;
            if error.kind != ErrorKind::Unavailable || !may_wait || start.elapsed() >= self.limit() {
                bail!(error.detail);
            }
            systemd::waiting(&error.detail);
            if reported.is_none_or(|last| last.elapsed() >= MOUNT_RETRY_REPORT_INTERVAL) {
                output::report(&format!("not mounted yet, trying again {}: {}", self.time_left(start), error.detail));
                if reported.replace(Instant::now()).is_none() && self.bg {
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
