//! The dates of a certificate, and the warning before its end.
//!
//! Not here: enforcing them, which rustls does at each handshake.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pando_types::limits::CERTIFICATE_WARNING_DAYS;
use tokio::time::Instant;
use tokio_rustls::rustls::pki_types::CertificateDer;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, Tag};

use super::{Role, Tls, TlsError, certificates, unusable};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// How often a running process looks at the end of its certificate.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The last second of the year 9999: later times cannot be printed.
const SECONDS_MAX: i64 = 253_402_300_799;

/// What a certificate says about its holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CertificateInfo {
    /// What the holder may do.
    pub role: Role,
    /// The start of its validity.
    pub valid_from: SystemTime,
    /// The end of its validity.
    pub valid_until: SystemTime,
}

impl CertificateInfo {
    /// Reads the first certificate in a PEM file. It is valid only while its whole chain is valid.
    pub fn of_chain(path: &Path) -> Result<CertificateInfo, TlsError> {
        of_chain(&certificates(path)?).ok_or_else(|| unusable(path, "its dates cannot be read"))
    }

    /// Reads the certificate that expires last in a PEM file of CAs.
    pub fn of_ca(path: &Path) -> Result<CertificateInfo, TlsError> {
        let last = certificates(path)?.iter().filter_map(parse).max_by_key(|info| info.valid_until);
        last.ok_or_else(|| unusable(path, "its dates cannot be read"))
    }
}

/// Words like "expires in 3 days, at ..." if `end` is near or past.
pub fn expiry_warning(end: SystemTime, now: SystemTime) -> Option<String> {
    let date = humantime::format_rfc3339_seconds(end);
    let Ok(left) = end.duration_since(now) else { return Some(format!("has expired at {date}")) };
    match left.as_secs().div_ceil(DAY.as_secs()) {
        0 | 1 => Some(format!("expires within a day, at {date}")),
        days @ 2..=CERTIFICATE_WARNING_DAYS => Some(format!("expires in {days} days, at {date}")),
        _ => None,
    }
}

impl Tls {
    /// The end of the certificate that the next handshake would show.
    pub fn valid_until(&self) -> Option<SystemTime> {
        self.config().valid_until
    }

    /// Logs a warning each day while the certificate's end is near. Never returns.
    pub async fn warn_of_expiry(&self) {
        let mut warned: Option<Instant> = None;
        loop {
            if warned.is_none_or(|at| at.elapsed() >= DAY)
                && let Some(warning) = self.valid_until().and_then(|end| expiry_warning(end, SystemTime::now()))
            {
                let file = self.0.files.cert.display();
                tracing::warn!(
                    "the certificate {file} {warning}; make a new one with `pando cert` and copy it over the old files"
                );
                warned = Some(Instant::now());
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

pub(super) fn of_chain(chain: &[CertificateDer<'_>]) -> Option<CertificateInfo> {
    let (first, issuers) = chain.split_first()?;
    Some(issuers.iter().filter_map(parse).fold(parse(first)?, |info, issuer| CertificateInfo {
        valid_from: info.valid_from.max(issuer.valid_from),
        valid_until: info.valid_until.min(issuer.valid_until),
        ..info
    }))
}

/// RFC 5280, 4.1: the dates follow the optional version, the serial number, algorithm and issuer.
fn parse(certificate: &CertificateDer<'_>) -> Option<CertificateInfo> {
    let signed = yasna::parse_der(certificate, |reader| reader.collect_sequence_of(|field| field.read_der())).ok()?;
    let dates = yasna::parse_der(signed.first()?, |reader| {
        reader.read_sequence(|fields| {
            fields.read_optional(|field| field.read_tagged(Tag::context(0), |version| version.read_der()))?;
            for _ in 0..3 {
                fields.next().read_der()?;
            }
            let dates = fields.next().read_sequence(|dates| Ok((time(dates.next())?, time(dates.next())?)))?;
            while fields.read_optional(|field| field.read_der())?.is_some() {}
            Ok(dates)
        })
    });
    let (valid_from, valid_until) = dates.ok()?;
    Some(CertificateInfo { role: Role::of(certificate), valid_from, valid_until })
}

fn time(reader: BERReader<'_, '_>) -> ASN1Result<SystemTime> {
    let seconds = match reader.lookahead_tag()? == TAG_UTCTIME {
        true => reader.read_utctime()?.datetime().unix_timestamp(),
        false => reader.read_generalized_time()?.datetime().unix_timestamp(),
    };
    Ok(UNIX_EPOCH + Duration::from_secs(seconds.clamp(0, SECONDS_MAX) as u64))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    fn day(number: u32) -> SystemTime {
        UNIX_EPOCH + DAY * number
    }

    fn certificate(from: u32, until: u32) -> CertificateDer<'static> {
        let mut params = rcgen::CertificateParams::new([Role::Admin.name().to_owned()]).unwrap();
        (params.not_before, params.not_after) = (day(from).into(), day(until).into());
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn chain_is_valid_while_all_of_its_certificates_are() {
        // Dates from 2050 on have another encoding.
        let found = of_chain(&[certificate(20_000, 50_000), certificate(10_000, 40_000)]);
        assert_eq!(
            found,
            Some(CertificateInfo { role: Role::Admin, valid_from: day(20_000), valid_until: day(40_000) })
        );
    }

    #[test]
    fn warning_begins_thirty_days_before_the_end() {
        let warning = |now| expiry_warning(day(31), now);
        assert_eq!(warning(day(1) - Duration::from_secs(1)), None);
        assert_eq!(warning(day(1)).unwrap(), "expires in 30 days, at 1970-02-01T00:00:00Z");
        assert!(warning(day(30)).unwrap().starts_with("expires within a day"));
        assert!(warning(day(32)).unwrap().starts_with("has expired"));
    }

    proptest! {
        #[test]
        fn damaged_certificates_do_not_panic(changes in prop::collection::vec(any::<(Index, u8)>(), 1..4), cut: Index) {
            let mut bytes = certificate(20_000, 40_000).to_vec();
            prop_assert_eq!(parse(&bytes[..cut.index(bytes.len())].into()), None);
            for (at, byte) in changes {
                *at.get_mut(&mut bytes) = byte;
            }
            if let Some(info) = parse(&bytes.into()) {
                prop_assert!(expiry_warning(info.valid_until, info.valid_until).is_some());
            }
        }
    }
}
