//! Refuses weak signatures, and features that objects lack here, before `s3s` sees a request.

use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method};

use super::operations;
use crate::checksum::Algorithm;
use crate::config::GatewayConfig;
use crate::error::{ApiResult, refusal, require};
use crate::headers::{public_access, query_pairs, set, text};
use crate::limits::PRESIGNED_SECONDS_MAX;
use crate::record::PublicAccess;

/// The headers that a change may have, without `x-amz-`. The gateway obeys each, or it asks for
/// nothing that objects lack here. A name that ends in `-` is a prefix.
const KNOWN_HEADERS: &[&str] = &[
    "acl",
    "api-version",
    "bypass-governance-retention",
    "client-token",
    "content-sha256",
    "copy-source",
    "copy-source-if-",
    "copy-source-range",
    "date",
    "decoded-content-length",
    "expected-bucket-owner",
    "if-match-last-modified-time",
    "if-match-size",
    "meta-",
    "metadata-directive",
    "mp-object-size",
    "object-ownership",
    "rename-source",
    "rename-source-if-",
    "request-payer",
    "sdk-checksum-algorithm",
    "security-token",
    "source-expected-bucket-owner",
    "tagging",
    "tagging-directive",
    "te",
    "trailer",
    "user-agent",
];
/// The parameters of a presigned URL that stand for no header. SDKs sign the checksum of an empty
/// body there, whatever is sent later.
const URL_PARAMETERS: &[&str] = &[
    "algorithm",
    "checksum-crc32",
    "checksum-crc32c",
    "checksum-crc64nvme",
    "checksum-sha1",
    "checksum-sha256",
    "content-sha256",
    "credential",
    "date",
    "decoded-content-length",
    "expires",
    "sdk-checksum-algorithm",
    "security-token",
    "signature",
    "signedheaders",
    "trailer",
];
const CHECKSUM_SETTINGS: [&str; 3] = ["x-amz-checksum-algorithm", "x-amz-checksum-mode", "x-amz-checksum-type"];

pub(super) struct CheckedRequest {
    pub operation: &'static str,
    /// The names of the headers that were taken from the URL.
    pub url_headers: Vec<String>,
}

/// Afterwards the headers include those that the URL holds.
pub(super) fn check(request: &mut Parts, config: &GatewayConfig) -> ApiResult<CheckedRequest> {
    let query: Vec<(String, String)> = query_pairs(request.uri.query().unwrap_or_default()).collect();
    let is_form = text(&request.headers, "content-type")
        .is_some_and(|kind| kind.trim().to_ascii_lowercase().starts_with("multipart/form-data"));
    require!(
        request.method != Method::POST || !is_form,
        NotImplemented,
        "uploads by form are not supported; presign a PUT"
    );
    require!(
        parameter(&query, "versionId").is_none_or(|id| id == "null"),
        InvalidArgument,
        "buckets have no versions; see .snap"
    );
    require!(!request.uri.path().starts_with("//"), InvalidURI, "the path begins with the name of a bucket");
    check_signature(request, &query, config)?;
    sort_signed_headers(&mut request.headers);
    let url_headers = add_headers_of_url(request, &query)?;
    check_features(request, config)?;
    let operation = operations::identify(request)?;
    Ok(CheckedRequest { operation, url_headers })
}

fn parameter<'a>(query: &'a [(String, String)], wanted: &str) -> Option<&'a str> {
    query.iter().find(|(name, _)| name == wanted).map(|(_, value)| &**value)
}

/// A signature covers the headers in sorted order, but `s3s` takes them as the client lists them.
fn sort_signed_headers(headers: &mut HeaderMap) {
    let Some(authorization) = text(headers, "authorization") else { return };
    let Some((before, rest)) = authorization.split_once("SignedHeaders=") else { return };
    let Some((names, after)) = rest.split_once(',') else { return };
    if names.split(';').is_sorted() {
        return;
    }
    let mut names: Vec<&str> = names.split(';').collect();
    names.sort_unstable();
    let sorted = format!("{before}SignedHeaders={},{after}", names.join(";"));
    set(headers, "authorization", &sorted);
}

/// Some SDKs move the `x-amz-` headers into the URL that they presign. The signature covers them.
/// Returns their names.
fn add_headers_of_url(request: &mut Parts, query: &[(String, String)]) -> ApiResult<Vec<String>> {
    let mut names = Vec::new();
    for (name, value) in query {
        let name = name.to_ascii_lowercase();
        if name.strip_prefix("x-amz-").is_none_or(|rest| URL_PARAMETERS.contains(&rest)) {
            continue;
        }
        let malformed = || refusal!(InvalidArgument, "the parameter {name:?} cannot be a header");
        let header = HeaderName::try_from(&name).map_err(|_| malformed())?;
        let value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| malformed())?;
        let is_consistent = request.headers.get(&header).is_none_or(|given| *given == value);
        require!(is_consistent, InvalidArgument, "{name} has two different values");
        request.headers.try_insert(header, value).map_err(|_| malformed())?;
        names.push(name);
    }
    Ok(names)
}

fn check_signature(request: &Parts, query: &[(String, String)], config: &GatewayConfig) -> ApiResult<()> {
    let parameter = |wanted: &str| parameter(query, wanted);
    let authorization = text(&request.headers, "authorization");
    let is_v2 =
        parameter("Signature").is_some() || authorization.is_some_and(|value| !value.starts_with("AWS4-HMAC-SHA256"));
    require!(!is_v2, InvalidRequest, "sign with AWS4-HMAC-SHA256; in boto3, set signature_version to s3v4");
    if parameter("X-Amz-Signature").is_some() {
        require!(authorization.is_none(), InvalidArgument, "sign the URL or the headers, and not both");
        let seconds = parameter("X-Amz-Expires").and_then(|seconds| seconds.parse::<u64>().ok());
        let is_limited = seconds.is_some_and(|seconds| (1..=PRESIGNED_SECONDS_MAX).contains(&seconds));
        require!(is_limited, AccessDenied, "a presigned URL is valid for 1 to {PRESIGNED_SECONDS_MAX} seconds");
        return check_signed(request, config, parameter("X-Amz-Credential"), parameter("X-Amz-SignedHeaders"));
    }
    let Some(authorization) = authorization else { return Ok(()) };
    let fields: Vec<&str> = authorization.split(' ').flat_map(|word| word.split(',')).collect();
    let field = |name: &str| fields.iter().find_map(|field| field.strip_prefix(name));
    let count =
        fields.iter().filter(|field| field.starts_with("SignedHeaders=") || field.starts_with("Credential=")).count();
    require!(count == 2, AuthorizationHeaderMalformed, "the authorization needs one Credential and one SignedHeaders");
    check_signed(request, config, field("Credential="), field("SignedHeaders="))
}

/// An unsigned header could turn a presigned upload into a copy of any object.
fn check_signed(
    request: &Parts,
    config: &GatewayConfig,
    credential: Option<&str>,
    signed: Option<&str>,
) -> ApiResult<()> {
    let mut scope = credential.unwrap_or_default().split('/').skip(2);
    let (region, service) = (scope.next(), scope.next());
    require!(service == Some("s3"), AuthorizationHeaderMalformed, "sign the request for the service s3");
    if let Some(own) = &config.region {
        require!(region == Some(own), AuthorizationHeaderMalformed, "sign the request for the region {own}");
    }
    for name in request.headers.keys().map(HeaderName::as_str) {
        let needs_signature = name == "host" || (name.starts_with("x-amz-") && name != "x-amz-content-sha256");
        let is_signed = || signed.unwrap_or_default().split(';').any(|signed| signed == name);
        require!(!needs_signature || is_signed(), AccessDenied, "the header {name} is not signed");
    }
    let is_base64 = text(&request.headers, "x-amz-content-sha256").is_some_and(|digest| digest.ends_with('='));
    require!(!is_base64, SignatureDoesNotMatch, "write x-amz-content-sha256 in hexadecimal digits");
    Ok(())
}

fn is_known(header: &str) -> bool {
    let name = header.strip_prefix("x-amz-").unwrap_or(header);
    KNOWN_HEADERS.iter().any(|known| name == *known || (known.ends_with('-') && name.starts_with(known)))
}

fn check_features(request: &Parts, config: &GatewayConfig) -> ApiResult<()> {
    for (name, value) in request.headers.iter().filter(|(name, _)| name.as_str().starts_with("x-amz-")) {
        let name = name.as_str();
        let is_supported = match name {
            "x-amz-storage-class" => value == "STANDARD",
            "x-amz-bucket-object-lock-enabled" => value.as_bytes().eq_ignore_ascii_case(b"false"),
            _ if name.starts_with("x-amz-checksum-") => {
                CHECKSUM_SETTINGS.contains(&name) || Algorithm::ALL.iter().any(|algorithm| algorithm.header() == name)
            }
            _ if name.starts_with("x-amz-server-side-encryption") => false,
            // Proxies add headers of their own to reads, which can do no harm.
            _ => operations::is_reading(request) || is_known(name),
        };
        require!(is_supported, NotImplemented, "the header {name} is not supported; leave it out");
    }
    let is_allowed = config.allow_public || public_access(&request.headers)? == PublicAccess::None;
    require!(is_allowed, AccessDenied, "public ACLs are blocked; start the gateway with --allow-public");
    Ok(())
}
