//! `pando cert show DIR`: the role and the dates of a certificate or a CA. No key is read.

use std::path::Path;
use std::time::SystemTime;

use anyhow::bail;
use pando_client::{CertificateHolder, CertificateInfo, TlsFiles, expiry_warning};
use serde_json::json;

use crate::output;

pub(super) fn run(directory: &Path, as_json: bool) -> anyhow::Result<()> {
    let files = TlsFiles::in_folder(directory);
    let is_absent = |file: &Path| directory.is_file() || matches!(file.try_exists(), Ok(false));
    let (role, info) = if !is_absent(&files.cert) {
        CertificateInfo::of_chain(&files.cert).map(|info| (info.role.name(), info))?
    } else if !is_absent(&files.ca) {
        ("ca", CertificateInfo::of_ca(&files.ca)?)
    } else {
        bail!("there is neither cert.pem nor ca.pem in {}; give a directory from `pando cert`", directory.display());
    };
    let now = SystemTime::now();
    let problem = match now < info.valid_from {
        true => Some("it is not valid yet; check this machine's clock".to_owned()),
        false => expiry_warning(info.valid_until, now).map(|end| format!("it {end}; make a new one with `pando cert`")),
    };
    let [from, until] = [info.valid_from, info.valid_until].map(|at| humantime::format_rfc3339_seconds(at).to_string());
    let holder = (!is_absent(&files.cert)).then(|| CertificateHolder::read(&files.cert)).transpose()?;
    let is_gateway = holder.as_ref().is_some_and(|holder| holder.is_gateway);
    let role = if is_gateway { CertificateHolder::GATEWAY_NAME } else { role };
    let id = holder.as_ref().map(|holder| holder.id.to_string());
    let tenant = holder.and_then(|holder| holder.tenant).map(|tenant| tenant.to_string());
    let json = json!({
        "role": role, "tenant": tenant, "id": id, "valid_from": from, "valid_until": until, "problems": problem.as_slice(),
    });
    let mut rows = vec![("role", role.to_owned()), ("valid from", from), ("valid until", until)];
    rows.extend(tenant.map(|tenant| ("tenant", tenant)).into_iter().chain(id.map(|id| ("id", id))));
    let mut text = output::table(&rows);
    if let Some(problem) = problem {
        text.push(&format!("! {problem}"));
    }
    output::print(as_json, &output::with_name(json, "folder", directory), text)
}
