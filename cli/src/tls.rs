//! `--tls DIR`: this side's certificates, for every verb that connects or listens.
//!
//! Not here: making them (`cert.rs`), and what they prove (rpc).

use std::path::{Path, PathBuf};

use anyhow::Context;
use pando_client::{Tls, TlsFiles};

/// The flag.
#[derive(Debug, Default, Clone, clap::Args)]
pub struct Certificates {
    /// Folder with this side's certificates, where a cluster uses TLS: ca.pem, cert.pem, key.pem (`pando cert` makes them)
    #[arg(long, value_name = "DIR", env = "PANDO_TLS", global = true)]
    tls: Option<PathBuf>,
}

impl Certificates {
    /// Where the files are, whatever folder the process is in later: they are looked at as long as it runs.
    pub fn files(&self) -> anyhow::Result<Option<TlsFiles>> {
        let absolute = |folder: &Path| {
            let folder = std::path::absolute(folder).with_context(|| format!("{} is no path", folder.display()))?;
            Ok(TlsFiles::in_folder(&folder))
        };
        self.tls.as_deref().map(absolute).transpose()
    }

    /// As it is written on the command line after something else: nothing if there are none.
    pub fn as_flag(&self) -> String {
        self.tls.as_ref().map_or_else(String::new, |folder| format!(" --tls {}", crate::escape::shell(folder)))
    }

    /// Ready to connect with.
    pub fn read(&self) -> anyhow::Result<Option<Tls>> {
        Ok(self.files()?.as_ref().map(Tls::read).transpose()?)
    }
}

/// Has the log announce the end of a certificate, from when this process serves until it ends.
pub fn announce_expiry(tls: Option<Tls>) {
    let Some(tls) = tls else { return };
    tokio::spawn(async move {
        crate::log::STARTED.wait().await;
        tls.warn_of_expiry().await;
    });
}
