//! `--tls DIR`: the certificates of this process, for every verb that connects or listens.
//!
//! Not here: creating certificates (`pando_workflows`), and checking them (`pando_rpc`).

use std::path::{Path, PathBuf};

use anyhow::Context;
use pando_client::{Tls, TlsFiles};

/// The `--tls` flag.
#[derive(Debug, Default, Clone, clap::Args)]
pub struct TlsFlag {
    /// Directory with ca.pem, cert.pem and key.pem, if the cluster uses TLS; `pando cert` creates
    /// it
    #[arg(long, value_name = "DIR", env = "PANDO_TLS", global = true)]
    tls: Option<PathBuf>,
}

impl TlsFlag {
    pub fn of(folder: Option<PathBuf>) -> TlsFlag {
        TlsFlag { tls: folder }
    }

    /// The directory as the user wrote it.
    pub fn given(&self) -> Option<&Path> {
        self.tls.as_deref()
    }

    pub fn is_given(&self) -> bool {
        self.tls.is_some()
    }

    /// The absolute path of the directory.
    pub fn folder(&self) -> anyhow::Result<Option<PathBuf>> {
        Ok(self.files()?.and_then(|files| files.ca.parent().map(Path::to_owned)))
    }

    /// The absolute paths of the files. A daemon rereads them after changing its working directory.
    pub fn files(&self) -> anyhow::Result<Option<TlsFiles>> {
        let absolute = |directory: &Path| {
            let directory = std::path::absolute(directory)
                .with_context(|| format!("{} is not a valid path", directory.display()))?;
            Ok(TlsFiles::in_folder(&directory))
        };
        self.tls.as_deref().map(absolute).transpose()
    }

    /// ` --tls DIR` for a suggested command, or an empty string without the flag.
    pub fn as_flag(&self) -> String {
        self.tls
            .as_ref()
            .map_or_else(String::new, |directory| format!(" --tls {}", crate::output::escape::shell(directory)))
    }

    /// Loads the certificates.
    pub fn read(&self) -> anyhow::Result<Option<Tls>> {
        Ok(self.files()?.as_ref().map(Tls::read).transpose()?)
    }
}

/// Logs warnings about the certificate's expiry while this process serves.
pub fn announce_expiry(tls: Option<Tls>) {
    let Some(tls) = tls else { return };
    pando_tasks::spawn_critical("certificate-expiry", async move {
        pando_process::log::STARTED.wait().await;
        tls.warn_of_expiry().await;
    });
}
