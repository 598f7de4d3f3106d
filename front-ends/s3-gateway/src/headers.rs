//! The headers that several operations share: conditions, metadata, tags, ACLs and checksums.

pub(crate) mod unparsable;

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use s3s::TrailingHeaders;
use s3s::dto::{Timestamp, TimestampFormat};

use crate::checksum::{Algorithm, ObjectChecksum, hex};
use crate::error::{ApiError, ApiResult, refusal, require};
use crate::limits::{METADATA_BYTES_MAX, OBJECT_TAGS_MAX, TAG_CHARACTERS_MAX};
use crate::record::{METADATA_PREFIX, ObjectRecord, PublicAccess};

pub(crate) const CONTENT_HEADERS: [&str; 6] =
    ["cache-control", "content-disposition", "content-encoding", "content-language", "content-type", "expires"];

pub(crate) fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// Skips a name or a value that no header can have.
pub(crate) fn set(headers: &mut HeaderMap, name: &str, value: &str) {
    if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_bytes())) {
        headers.insert(name, value);
    }
}

/// A value of user metadata as a header. Like S3, it encodes one that is not ASCII by RFC 2047.
pub(crate) fn encode_metadata(value: &str) -> Cow<'_, str> {
    if value.bytes().all(|byte| byte == b'\t' || (b' '..=b'~').contains(&byte)) {
        return value.into();
    }
    format!("=?UTF-8?B?{}?=", STANDARD.encode(value)).into()
}

pub(crate) fn http_date(time: &Timestamp) -> String {
    let mut bytes = Vec::new();
    time.format(TimestampFormat::HttpDate, &mut bytes).ok();
    String::from_utf8(bytes).unwrap_or_default()
}

/// Accepts the three formats of RFC 9110.
fn parse_http_date(text: &str) -> Option<Timestamp> {
    let usual = Timestamp::parse(TimestampFormat::HttpDate, text).ok();
    usual.or_else(|| httpdate::parse_http_date(text).ok().map(Timestamp::from))
}

/// The decoded names and values of a query string.
pub(crate) fn query_pairs(query: &str) -> impl Iterator<Item = (String, String)> {
    let decode = |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();
    let pairs = query.split('&').filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.map(move |(name, value)| (decode(name), decode(value)))
}

/// `If-Match` and its relatives.
#[derive(Debug, Default)]
pub(crate) struct Conditions {
    pub matching: Option<String>,
    pub none_matching: Option<String>,
    pub modified_since: Option<Timestamp>,
    pub unmodified_since: Option<Timestamp>,
}

impl Conditions {
    /// `prefix` is the part of the headers' names before `if-`.
    pub fn read(headers: &HeaderMap, prefix: &str) -> Conditions {
        let value = |wanted: &str| {
            let is_wanted = |name: &HeaderName| name.as_str().strip_prefix(prefix) == Some(wanted);
            let (_, value) = headers.iter().find(|(name, _)| is_wanted(name))?;
            str::from_utf8(value.as_bytes()).ok()
        };
        let date = |name| parse_http_date(value(name)?);
        Conditions {
            matching: value("if-match").map(str::to_owned),
            none_matching: value("if-none-match").map(str::to_owned),
            modified_since: date("if-modified-since"),
            unmodified_since: date("if-unmodified-since"),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.matching.is_none()
            && self.none_matching.is_none()
            && self.modified_since.is_none()
            && self.unmodified_since.is_none()
    }

    /// Evaluates them in the order of RFC 9110. False means "not modified".
    pub fn check(&self, etag: &str, modified: &Timestamp) -> ApiResult<bool> {
        let holds = match &self.matching {
            Some(list) => lists_etag(list, etag, false),
            None => self.unmodified_since.as_ref().is_none_or(|since| modified <= since),
        };
        if !holds {
            return Err(precondition_failed());
        }
        Ok(match &self.none_matching {
            Some(list) => !lists_etag(list, etag, true),
            None => self.modified_since.as_ref().is_none_or(|since| modified > since),
        })
    }

    /// Like `check`, for operations that have no answer "not modified".
    pub fn require(&self, etag: &str, modified: &Timestamp) -> ApiResult<()> {
        if self.check(etag, modified)? { Ok(()) } else { Err(precondition_failed()) }
    }
}

pub(crate) fn precondition_failed() -> ApiError {
    refusal!(PreconditionFailed, "the object is not as the condition requires")
}

fn lists_etag(list: &str, etag: &str, accepts_weak: bool) -> bool {
    list.split(',').map(str::trim).any(|item| {
        let item = item.strip_prefix("W/").filter(|_| accepts_weak).unwrap_or(item);
        item == "*" || item.trim_matches('"') == etag
    })
}

/// The headers, tags and ACL that a request gives to a new object.
pub(crate) fn new_record(headers: &HeaderMap) -> ApiResult<ObjectRecord> {
    let mut kept = BTreeMap::new();
    for name in headers.keys().map(HeaderName::as_str) {
        if name.starts_with(METADATA_PREFIX) || CONTENT_HEADERS.contains(&name) {
            let value =
                text(headers, name).ok_or_else(|| refusal!(InvalidArgument, "the header {name} is not UTF-8"))?;
            kept.insert(name.to_owned(), value.to_owned());
        }
    }
    // `aws-chunked` describes the request, and not the object.
    if let Some(encodings) = kept.remove("content-encoding") {
        let own: Vec<&str> = encodings.split(',').filter(|encoding| encoding.trim() != "aws-chunked").collect();
        kept.extend((!own.is_empty()).then(|| ("content-encoding".to_owned(), own.join(",").trim().to_owned())));
    }
    let bytes: usize = kept.iter().map(|(name, value)| name.len() + value.len()).sum();
    require!(bytes <= METADATA_BYTES_MAX, MetadataTooLarge, "metadata has at most {METADATA_BYTES_MAX} bytes");
    let tags = checked_tags(query_pairs(text(headers, "x-amz-tagging").unwrap_or_default()), OBJECT_TAGS_MAX)?;
    Ok(ObjectRecord { headers: kept, tags, public: public_access(headers)?, ..ObjectRecord::default() })
}

pub(crate) fn checked_tags(
    pairs: impl Iterator<Item = (String, String)>,
    count_max: usize,
) -> ApiResult<BTreeMap<String, String>> {
    let (mut tags, (key_max, value_max)) = (BTreeMap::new(), TAG_CHARACTERS_MAX);
    for (key, value) in pairs {
        let fits = (1..=key_max).contains(&key.chars().count()) && value.chars().count() <= value_max;
        require!(fits, InvalidTag, "a tag has a key of 1 to {key_max} characters, and a value of at most {value_max}");
        require!(tags.insert(key, value).is_none(), InvalidTag, "two tags have the same key");
        require!(tags.len() <= count_max, InvalidTag, "give at most {count_max} tags");
    }
    Ok(tags)
}

/// The meaning of a canned ACL.
pub(crate) fn public_access(headers: &HeaderMap) -> ApiResult<PublicAccess> {
    match text(headers, "x-amz-acl") {
        None | Some("" | "private" | "bucket-owner-read" | "bucket-owner-full-control") => Ok(PublicAccess::None),
        Some("public-read") => Ok(PublicAccess::Read),
        Some("public-read-write") => Ok(PublicAccess::Write),
        Some(_) => Err(refusal!(NotImplemented, "this ACL is not supported; set file permissions on a mount")),
    }
}

/// The checksums that a request states for its body.
pub(crate) struct StatedChecksums {
    md5: Option<String>,
    pub algorithm: Option<Algorithm>,
    value: Option<String>,
    /// Set if the value follows the body.
    trailers: Option<Option<TrailingHeaders>>,
}

impl StatedChecksums {
    pub fn read(headers: &HeaderMap, trailers: Option<TrailingHeaders>) -> ApiResult<StatedChecksums> {
        let md5 = text(headers, "content-md5").map(|md5| STANDARD.decode(md5).unwrap_or_default());
        require!(
            md5.as_ref().is_none_or(|md5| md5.len() == 16),
            InvalidDigest,
            "Content-MD5 is not 16 bytes in base 64"
        );
        let trailer = text(headers, "x-amz-trailer").map(str::trim);
        let is_trailing =
            |algorithm: Algorithm| trailer.is_some_and(|name| name.eq_ignore_ascii_case(algorithm.header()));
        let mut stated =
            Algorithm::ALL.into_iter().filter(|one| headers.contains_key(one.header()) || is_trailing(*one));
        let algorithm = stated.next();
        require!(stated.next().is_none(), InvalidRequest, "send one checksum, and not several");
        require!(trailer.is_none() || algorithm.is_some(), NotImplemented, "this trailer is not supported");
        Ok(StatedChecksums {
            md5: md5.map(|md5| hex(&md5)),
            algorithm: algorithm.or(named_algorithm(headers, "x-amz-sdk-checksum-algorithm")?),
            value: algorithm.and_then(|algorithm| text(headers, algorithm.header())).map(str::to_owned),
            trailers: trailer.map(|_| trailers),
        })
    }

    /// Call it after the end of the body.
    pub fn check(&self, md5: &str, checksum: Option<&ObjectChecksum>) -> ApiResult<()> {
        require!(self.md5.as_ref().is_none_or(|stated| stated == md5), BadDigest, "the body has another Content-MD5");
        let Some(ObjectChecksum { algorithm, value }) = checksum else { return Ok(()) };
        let holds = match (&self.value, &self.trailers) {
            (Some(stated), _) => stated == value,
            (None, Some(trailers)) => {
                let has_value = |headers: &HeaderMap| text(headers, algorithm.header()) == Some(value);
                trailers.as_ref().and_then(|trailers| trailers.read(has_value)) == Some(true)
            }
            (None, None) => true,
        };
        require!(holds, BadDigest, "the body has another {} checksum", algorithm.name());
        Ok(())
    }
}

pub(crate) fn named_algorithm(headers: &HeaderMap, header: &str) -> ApiResult<Option<Algorithm>> {
    let unknown = || refusal!(NotImplemented, "use the checksum CRC32, CRC32C, CRC64NVME, SHA1 or SHA256");
    text(headers, header).map(|name| Algorithm::parse(name).ok_or_else(unknown)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        pairs.iter().for_each(|(name, value)| set(&mut headers, name, value));
        headers
    }

    /// `None` for a failed precondition.
    fn is_modified(pairs: &[(&str, &str)]) -> Option<bool> {
        let modified = parse_http_date("Sun, 06 Nov 1994 08:49:37 GMT").unwrap();
        Conditions::read(&headers(pairs), "").check("e", &modified).ok()
    }

    #[test]
    fn date_counts_in_each_format_and_other_text_is_ignored() {
        for date in ["Sun, 06 Nov 1994 08:49:37 GMT", "Sunday, 06-Nov-94 08:49:37 GMT", "Sun Nov  6 08:49:37 1994"] {
            assert_eq!(is_modified(&[("if-modified-since", date)]), Some(false), "{date}");
        }
        assert_eq!(is_modified(&[("if-unmodified-since", "Sun Nov  6 08:49:36 1994")]), None);
        assert_eq!(is_modified(&[("if-modified-since", "0"), ("if-unmodified-since", "0")]), Some(true));
    }

    #[test]
    fn etag_wins_over_a_date_and_is_weak_only_in_if_none_match() {
        let earlier = "Sat, 05 Nov 1994 08:49:37 GMT";
        assert_eq!(is_modified(&[("if-match", "\"x\", \"e\""), ("if-unmodified-since", earlier)]), Some(true));
        assert_eq!(is_modified(&[("if-none-match", "W/\"e\""), ("if-modified-since", earlier)]), Some(false));
        assert_eq!(is_modified(&[("if-match", "W/\"e\"")]), None);
    }

    #[test]
    fn record_keeps_only_what_describes_the_object() {
        let given = headers(&[("content-encoding", "aws-chunked, gzip"), ("x-amz-meta-a", "1"), ("host", "h")]);
        let kept: Vec<_> = new_record(&given).ok().unwrap().headers.into_iter().collect();
        assert_eq!(kept, [("content-encoding".into(), "gzip".into()), ("x-amz-meta-a".into(), "1".into())]);
        assert!(new_record(&headers(&[("x-amz-tagging", "a=1&a=2")])).is_err());
    }
}
