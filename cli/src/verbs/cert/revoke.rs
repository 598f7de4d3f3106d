//! `pando cert revoke` and `pando cert revoked`: the cluster's list of revoked certificates.

use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use pando_client::{CertificateHolder, CertificateId, Role, TlsFiles};
use serde_json::json;

use crate::cluster::{AdminConnection, ClusterArgs};
use crate::output::{self, human};

#[derive(Debug, clap::Args)]
pub(super) struct Revoke {
    /// Directory or cert.pem of the certificate, or its id from `pando session list`
    #[arg(value_name = "CERTIFICATE")]
    certificate: PathBuf,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Undo a revocation, so that the certificate works again unless it has expired
    #[arg(long, env = "PANDO_CERT_UNDO")]
    undo: bool,
}

pub(super) async fn run(args: &Revoke, as_json: bool) -> anyhow::Result<()> {
    let id = id_of(&args.certificate)?;
    let connection = AdminConnection::open(&args.cluster).await?;
    if args.undo {
        let revoked = connection.watch(connection.meta.revoked()).await?;
        ensure!(
            revoked.iter().any(|(other, _)| *other == id),
            "{id} is not revoked; `pando cert revoked` has the list"
        );
    }
    connection.watch(connection.meta.set_revoked(id, !args.undo)).await?;
    connection.close().await?;
    let text = format!("the certificate {id} is {}", if args.undo { "accepted again" } else { "revoked" });
    output::print(as_json, &json!({ "id": id.to_string(), "revoked": !args.undo }), &text)
}

fn id_of(certificate: &Path) -> anyhow::Result<CertificateId> {
    if let Some(id) = certificate.to_str().and_then(|text| text.parse().ok()) {
        return Ok(id);
    }
    let file = if certificate.is_dir() { TlsFiles::in_folder(certificate).cert } else { certificate.to_owned() };
    if !file.is_file() {
        bail!("there is no {}; give a directory from `pando cert`, or an id from `pando session list`", file.display());
    }
    let holder = CertificateHolder::read(&file)?;
    match holder.role {
        Role::Client | Role::Admin => Ok(holder.id),
        Role::Node | Role::Nobody => {
            bail!("only certificates of clients and administrators can be revoked; for any other, replace the CA")
        }
    }
}

pub(super) async fn list(cluster: &ClusterArgs, as_json: bool) -> anyhow::Result<()> {
    let connection = AdminConnection::open(cluster).await?;
    let mut revoked = connection.watch(connection.meta.revoked()).await?;
    connection.close().await?;
    revoked.sort_by_key(|(_, time)| *time);
    let mut rows: Vec<[String; 2]> =
        revoked.iter().map(|(id, time)| [id.to_string(), human::timestamp(*time)]).collect();
    let json = rows.iter().map(|[id, time]| json!({ "id": id, "revoked_at": time })).collect();
    rows.insert(0, ["id", "revoked at"].map(str::to_owned));
    output::print(as_json, &json, output::columns(&rows))
}
