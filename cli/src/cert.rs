//! `pando cert ca|node|admin|client|show`: creates and shows certificates.

mod show;

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow, bail};
use pando_client::limits::SETTINGS_FILE_BYTES_MAX;
use pando_client::{CertificateInfo, Role, TlsFiles, input};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use serde_json::json;

use crate::{escape, output};

const CA_CERT: &str = "ca.pem";
const CA_KEY: &str = "ca-key.pem";
const DAY_SECONDS: u64 = 24 * 3600;
/// The longest lifetime of a certificate, and the lifetime of every CA.
const DAYS_MAX: u64 = 3650;
/// Certificates are backdated by this much, because clocks differ.
const CLOCKS_DIFFER: Duration = Duration::from_secs(3600);

/// Create and show the TLS certificates of a cluster
#[derive(Debug, clap::Args)]
pub struct Cert {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create a certificate authority (CA) for a cluster
    Ca(Ca),
    /// Create a certificate for a metadata server
    Node(Signed),
    /// Create a certificate for an administrator, who may change nodes and shards
    Admin(Signed),
    /// Create a certificate for mounts
    Client(Signed),
    /// Show the role and the validity period of a certificate
    Show {
        /// Directory of a certificate or a CA
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
struct Ca {
    /// Directory to create the CA in
    #[arg(value_name = "DIR")]
    folder: PathBuf,
}

#[derive(Debug, clap::Args)]
struct Signed {
    /// Directory of the CA
    #[arg(value_name = "DIR")]
    ca: PathBuf,
    /// Directory to create the certificate in; pass it to --tls
    #[arg(value_name = "OUT")]
    folder: PathBuf,
    /// Lifetime, like 90d or 8h; a certificate never outlives its CA
    #[arg(long, value_name = "TIME", value_parser = lifetime, default_value = "365d", env = "PANDO_CERT_VALID")]
    valid: Duration,
}

pub fn run(args: &Cert, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.verb {
        Verb::Ca(ca) => make_ca(&ca.folder, as_json),
        Verb::Node(signed) => sign(signed, Role::Node, as_json),
        Verb::Admin(signed) => sign(signed, Role::Admin, as_json),
        Verb::Client(signed) => sign(signed, Role::Client, as_json),
        Verb::Show { folder } => show::run(folder, as_json),
    }?;
    Ok(ExitCode::SUCCESS)
}

fn make_ca(folder: &Path, as_json: bool) -> anyhow::Result<()> {
    let (params, key) = (authority(), KeyPair::generate()?);
    let certificate = params.self_signed(&key)?.pem();
    let texts = [(folder.join(CA_KEY), 0o600, key.serialize_pem()), (folder.join(CA_CERT), 0o644, certificate)];
    write_new(folder, &texts)?;
    let (shown, until) = (escape::shell(folder), until(&params));
    let text = output::Text::from_iter([
        format!("created a CA in {shown}, valid until {until}; keep {CA_KEY} secret: it can sign for any role"),
        format!("try next: `pando cert node {shown} OUT` for each server, `client` for mounts, `admin` for yourself"),
    ]);
    output::print(as_json, &output::with_name(json!({ "valid_until": until }), "folder", folder), text)
}

/// All CAs have the same name, so signing does not have to parse the CA's certificate.
fn authority() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "Pando CA");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    last(&mut params, Duration::from_secs(DAYS_MAX * DAY_SECONDS));
    params
}

fn sign(args: &Signed, role: Role, as_json: bool) -> anyhow::Result<()> {
    let (ca, ca_key) = open_ca(&args.ca)?;
    let mut params = CertificateParams::new([role.name().to_owned()])?;
    params.distinguished_name.push(DnType::CommonName, role.name());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if role == Role::Node {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    last(&mut params, args.valid);
    // Handshakes ignore the dates of a CA, so its expiry is enforced here.
    let ca_end = CertificateInfo::of_ca(&args.ca.join(CA_CERT))?.valid_until;
    if ca_end <= SystemTime::now() {
        bail!("the CA in {} has expired; make a new one with `pando cert ca`", args.ca.display());
    }
    params.not_after = params.not_after.min(ca_end.into());
    let key = KeyPair::generate()?;
    let certificate = params.signed_by(&key, &Issuer::from_params(&authority(), &ca_key))?.pem();
    let files = TlsFiles::in_folder(&args.folder);
    let texts = [(files.key, 0o600, key.serialize_pem()), (files.cert, 0o644, certificate), (files.ca, 0o644, ca)];
    write_new(&args.folder, &texts)?;
    let (shown, until, name) = (escape::shell(&args.folder), until(&params), role.name());
    let text = format!("created a certificate for {name} in {shown}, valid until {until}; use it with --tls {shown}");
    let json = output::with_name(json!({ "role": name, "valid_until": until }), "folder", &args.folder);
    output::print(as_json, &json, &text)
}

/// Reads the certificate and the key of a CA.
fn open_ca(folder: &Path) -> anyhow::Result<(String, KeyPair)> {
    let read = |name: &str| {
        let path = folder.join(name);
        let text = File::open(&path).and_then(|file| input::read_text(file, SETTINGS_FILE_BYTES_MAX));
        text.map_err(|error| match error.kind() {
            ErrorKind::NotFound => {
                anyhow!("there is no CA in {0}; make one with `pando cert ca {0}`", escape::shell(folder))
            }
            _ => anyhow!("cannot read {} ({error}); give a readable directory from `pando cert ca`", path.display()),
        })
    };
    let (certificate, key, path) = (read(CA_CERT)?, read(CA_KEY)?, folder.join(CA_KEY));
    if fs::metadata(&path)?.mode() & 0o077 != 0 {
        bail!("{0} is accessible to other users; run: chmod 600 {0}", escape::shell(&path));
    }
    // The decoder's own error may quote the file.
    let key = KeyPair::from_pem(&key).map_err(|_| anyhow!("{} holds no private key in PEM", path.display()))?;
    Ok((certificate, key))
}

fn last(params: &mut CertificateParams, valid: Duration) {
    let now = SystemTime::now();
    (params.not_before, params.not_after) = ((now - CLOCKS_DIFFER).into(), (now + valid).into());
}

/// The expiry time in RFC 3339 format.
fn until(params: &CertificateParams) -> String {
    let end = params.not_after;
    format!("{}T{:02}:{:02}:{:02}Z", end.date(), end.hour(), end.minute(), end.second())
}

/// Writes new files, given as (path, mode, content). Fails if any of them exists.
fn write_new(folder: &Path, files: &[(PathBuf, u32, String)]) -> anyhow::Result<()> {
    if let Some((taken, ..)) = files.iter().find(|(path, ..)| path.exists()) {
        bail!("{} exists already and is not overwritten; give a new directory", taken.display());
    }
    fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    for (path, mode, text) in files {
        let file = OpenOptions::new().write(true).create_new(true).mode(*mode).open(path);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()));
        written.with_context(|| format!("cannot write {}; check permissions and free space", path.display()))?;
    }
    Ok(())
}

/// Parses a lifetime like `365d`, `8h`, `30m` or `10s`.
fn lifetime(text: &str) -> Result<Duration, String> {
    let wrong = || format!("write it like 365d or 8h, {DAYS_MAX}d at most");
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let unit = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => DAY_SECONDS,
        _ => return Err(wrong()),
    };
    let seconds = number.parse::<u64>().ok().and_then(|number| number.checked_mul(unit));
    let seconds = seconds.filter(|seconds| (1..=DAYS_MAX * DAY_SECONDS).contains(seconds));
    seconds.map(Duration::from_secs).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use pando_client::Tls;

    use super::*;

    #[test]
    fn certificates_have_their_role_and_are_never_overwritten() {
        let dir = tempfile::tempdir().expect("a directory");
        let ca = dir.path().join("ca");
        let signed =
            |name: &str| Signed { ca: ca.clone(), folder: dir.path().join(name), valid: Duration::from_secs(60) };
        let refused = sign(&signed("early"), Role::Node, true).expect_err("no CA").to_string();
        assert!(refused.contains("there is no CA in") && !dir.path().join("early").exists(), "{refused}");
        make_ca(&ca, true).expect("a CA");
        for role in [Role::Node, Role::Admin, Role::Client] {
            sign(&signed(role.name()), role, true).expect("a certificate");
            let files = TlsFiles::in_folder(&dir.path().join(role.name()));
            assert_eq!(Tls::read(&files).expect("usable").role(), role);
            assert_eq!(fs::metadata(&files.key).expect("a key").mode() & 0o777, 0o600);
        }
        let files =
            || [ca.join(CA_KEY), dir.path().join("node.pando/key.pem")].map(|path| fs::read(path).expect("a key"));
        let before = files();
        assert!(make_ca(&ca, true).expect_err("the CA exists").to_string().contains("is not overwritten"));
        assert!(sign(&signed("node.pando"), Role::Admin, true).is_err());
        assert_eq!(files(), before);
        fs::set_permissions(ca.join(CA_KEY), std::os::unix::fs::PermissionsExt::from_mode(0o644)).expect("own file");
        let refused = format!("{:#}", sign(&signed("late"), Role::Node, true).expect_err("exposed"));
        assert!(refused.contains("chmod 600"), "{refused}");
    }

    #[test]
    fn certificate_ends_with_its_ca_and_an_expired_ca_signs_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let signed_by_ca_of = |seconds: u64| {
            let (ca, key, mut params) =
                (dir.path().join(seconds.to_string()), KeyPair::generate().unwrap(), authority());
            last(&mut params, Duration::from_secs(seconds));
            let certificate = params.self_signed(&key).unwrap().pem();
            write_new(&ca, &[(ca.join(CA_KEY), 0o600, key.serialize_pem()), (ca.join(CA_CERT), 0o644, certificate)])?;
            let args = Signed { folder: ca.join("out"), ca, valid: Duration::from_secs(DAY_SECONDS) };
            sign(&args, Role::Node, true).map(|()| TlsFiles::in_folder(&args.folder))
        };
        let files = signed_by_ca_of(3600).unwrap();
        let end = |file| CertificateInfo::of_chain(file).unwrap().valid_until;
        assert_eq!(end(&files.cert), end(&files.ca));
        assert!(signed_by_ca_of(0).unwrap_err().to_string().contains("has expired"));
    }

    #[test]
    fn lifetime_parser_accepts_units_and_refuses_bad_values() {
        for (text, seconds) in [("10s", 10), ("30m", 1800), ("8h", 28_800), ("365d", 31_536_000)] {
            assert_eq!(lifetime(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for bad in ["", "d", "0d", "10", "1w", "-1d", "4000d", "99999999999999999999d"] {
            assert!(lifetime(bad).is_err(), "{bad}");
        }
    }
}
