//! Refuses what `s3s` would accept or ignore: weak signatures, and features that objects lack here.

use http::request::Parts;
use http::{HeaderName, Method};

use crate::checksum::Algorithm;
use crate::config::GatewayConfig;
use crate::error::{ApiResult, require};
use crate::headers::{public_access, query_pairs, text};
use crate::limits::PRESIGNED_SECONDS_MAX;
use crate::record::PublicAccess;

/// Ignoring one of these would break a promise to the client.
const UNSUPPORTED_HEADERS: [&str; 6] = [
    "x-amz-copy-source-server-side-encryption",
    "x-amz-grant-",
    "x-amz-object-lock-",
    "x-amz-server-side-encryption",
    "x-amz-website-",
    "x-amz-write-offset-bytes",
];
const CHECKSUM_SETTINGS: [&str; 3] = ["x-amz-checksum-algorithm", "x-amz-checksum-mode", "x-amz-checksum-type"];

pub(super) fn check(request: &Parts, config: &GatewayConfig) -> ApiResult<()> {
    let query: Vec<(String, String)> = query_pairs(request.uri.query().unwrap_or_default()).collect();
    let parameter = |wanted: &str| query.iter().find(|(name, _)| name == wanted).map(|(_, value)| &**value);
    require!(request.method != Method::OPTIONS, InvalidRequest, "the gateway has no CORS");
    let is_form = text(&request.headers, "content-type")
        .is_some_and(|kind| kind.trim().to_ascii_lowercase().starts_with("multipart/form-data"));
    require!(
        request.method != Method::POST || !is_form,
        NotImplemented,
        "uploads by form are not supported; presign a PUT"
    );
    require!(
        parameter("versionId").is_none_or(|id| id == "null"),
        InvalidArgument,
        "buckets have no versions; see .snap"
    );
    require!(!request.uri.path().starts_with("//"), InvalidURI, "the path begins with the name of a bucket");
    check_features(request, config)?;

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
    let fields = || authorization.split([',', ' ']);
    let field = |name: &str| fields().find_map(|field| field.strip_prefix(name));
    let count =
        fields().filter(|field| field.starts_with("SignedHeaders=") || field.starts_with("Credential=")).count();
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
    Ok(())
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
            _ => !UNSUPPORTED_HEADERS.iter().any(|prefix| name.starts_with(prefix)),
        };
        require!(is_supported, NotImplemented, "the header {name} is not supported; leave it out");
    }
    let is_allowed = config.allow_public || public_access(&request.headers)? == PublicAccess::None;
    require!(is_allowed, AccessDenied, "public ACLs are blocked; start the gateway with --allow-public");
    Ok(())
}
