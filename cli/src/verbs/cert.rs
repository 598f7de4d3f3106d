//! `pando cert ca|node|admin|client|gateway|show|revoke|revoked`: manages certificates.

mod revoke;
mod show;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use pando_client::{CertificateHolder, Role, TenantName, TlsFiles};
use pando_workflows::certificates::{self, CA_KEY, DAY_SECONDS, DAYS_MAX};
use serde_json::json;

use crate::cluster::ClusterArgs;
use crate::output::{self, escape};
use crate::runtime::block_on;

/// Create, show and revoke the TLS certificates of a cluster
#[derive(Debug, clap::Args)]
pub struct CertArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create a certificate authority (CA) for a cluster
    Ca(Ca),
    /// Create a certificate for a metadata server
    Node(NewCertificate),
    /// Create a certificate for an administrator, who may change nodes and shards
    Admin(NewCertificate),
    /// Create a certificate for mounts
    Client {
        #[command(flatten)]
        new: NewCertificate,
        /// Confine the holder of the certificate to the tree of this tenant
        #[arg(long, value_name = "NAME", env = "PANDO_TENANT")]
        tenant: Option<TenantName>,
    },
    /// Create a certificate for an S3 gateway, which may act for the tenants that have S3 keys
    Gateway {
        #[command(flatten)]
        new: NewCertificate,
        /// Names and addresses at which clients reach the gateway over HTTPS, separated by commas
        #[arg(long, value_name = "HOST,...", value_delimiter = ',', value_parser = host)]
        #[arg(default_value = "localhost,127.0.0.1", env = "PANDO_CERT_HOSTS")]
        hosts: Vec<String>,
    },
    /// Revoke the certificate of a client or an administrator; its mounts stop working
    Revoke(revoke::Revoke),
    /// List the revoked certificates
    Revoked(ClusterArgs),
    /// Show the role and the validity period of a certificate
    #[command(alias = "get")]
    Show {
        /// Directory of a certificate or a CA
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
struct Ca {
    /// Directory to create the CA in
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

#[derive(Debug, clap::Args)]
struct NewCertificate {
    /// Directory of the CA
    #[arg(value_name = "DIR")]
    ca: PathBuf,
    /// Directory to create the certificate in; pass it to --tls
    #[arg(value_name = "OUT")]
    directory: PathBuf,
    /// Lifetime, like 90d or 8h; a certificate never outlives its CA
    #[arg(long, value_name = "TIME", value_parser = parse_lifetime, default_value = "365d", env = "PANDO_CERT_VALID")]
    valid: Duration,
}

pub fn run(args: &CertArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.verb {
        Verb::Ca(ca) => create_ca(&ca.directory, as_json),
        Verb::Node(new) => sign(new, Role::Node, None, as_json),
        Verb::Admin(new) => sign(new, Role::Admin, None, as_json),
        Verb::Client { new, tenant } => sign(new, Role::Client, tenant.as_ref(), as_json),
        Verb::Gateway { new, hosts } => sign_gateway(new, hosts, as_json),
        Verb::Revoke(args) => block_on(revoke::run(args, as_json)),
        Verb::Revoked(cluster) => block_on(revoke::list(cluster, as_json)),
        Verb::Show { directory } => show::run(directory, as_json),
    }?;
    Ok(ExitCode::SUCCESS)
}

fn create_ca(directory: &Path, as_json: bool) -> anyhow::Result<()> {
    let (shown, until) = (escape::shell(directory), certificates::create_ca(directory)?);
    let text = output::Text::from_iter([
        format!("created a CA in {shown}, valid until {until}; keep {CA_KEY} secret: it can sign for any role"),
        format!("try next: `pando cert node {shown} OUT` for each server, `client` for mounts, `admin` for yourself"),
    ]);
    output::print(as_json, &output::with_name(json!({ "valid_until": until }), "folder", directory), text)
}

fn sign(args: &NewCertificate, role: Role, tenant: Option<&TenantName>, as_json: bool) -> anyhow::Result<()> {
    let name = tenant.map_or_else(|| role.name().to_owned(), CertificateHolder::name_of_tenant);
    let until = certificates::sign(&args.ca, &args.directory, role, &name, args.valid)?;
    print_signed(args, (&name, role), tenant, &until, as_json)
}

/// The names of roles end in `.pando`, so a host must not.
fn host(text: &str) -> Result<String, &'static str> {
    let name = text.trim().trim_end_matches('.').to_ascii_lowercase();
    let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || ".-:".contains(c));
    (is_name && !name.ends_with(".pando")).then_some(name).ok_or("give a host name or an IP address, outside of .pando")
}

fn sign_gateway(args: &NewCertificate, hosts: &[String], as_json: bool) -> anyhow::Result<()> {
    let name = CertificateHolder::GATEWAY_NAME;
    let until = certificates::sign_for_hosts(&args.ca, &args.directory, Role::Client, (name, hosts), args.valid)?;
    print_signed(args, (name, Role::Client), None, &until, as_json)
}

fn print_signed(
    args: &NewCertificate,
    (name, role): (&str, Role),
    tenant: Option<&TenantName>,
    until: &str,
    as_json: bool,
) -> anyhow::Result<()> {
    let id = CertificateHolder::read(&TlsFiles::in_folder(&args.directory).cert)?.id.to_string();
    let shown = escape::shell(&args.directory);
    let text = format!("created a certificate for {name} in {shown}, valid until {until}; use it with --tls {shown}");
    let role = if name == CertificateHolder::GATEWAY_NAME { name } else { role.name() };
    let json = json!({ "role": role, "tenant": tenant, "id": id, "valid_until": until });
    let json = output::with_name(json, "folder", &args.directory);
    output::print(as_json, &json, &text)
}

/// Parses a lifetime like `365d`, `8h`, `30m` or `10s`.
fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let wrong = || format!("write it like 365d or 8h, {DAYS_MAX}d at most");
    let is_usable = |lifetime: &Duration| (1..=DAYS_MAX * DAY_SECONDS).contains(&lifetime.as_secs());
    output::time::parse(text).ok().filter(is_usable).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetime_parser_accepts_units_and_refuses_bad_values() {
        for (text, seconds) in
            [("10", 10), ("10s", 10), ("1w", 604_800), ("30m", 1800), ("8h", 28_800), ("365d", 31_536_000)]
        {
            assert_eq!(parse_lifetime(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for bad in ["", "d", "0d", "-1d", "4000d", "99999999999999999999d"] {
            assert!(parse_lifetime(bad).is_err(), "{bad}");
        }
    }
}
