//! The operations that the gateway offers, each with the parameters that it takes.
//!
//! `s3s` runs a request with an unknown parameter as the plain PUT, DELETE or GET of its path.
//! Invariant: a request that changes anything passes only if all its parameters are listed here.

use http::Method;
use http::request::Parts;
use percent_encoding::percent_decode_str;

use crate::error::{ApiResult, refusal, require};
use crate::headers::query_pairs;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resource {
    Service,
    Bucket,
    Object,
}

/// A method, a resource, the parameters that select an operation, its name, and its other
/// parameters.
type Route = (&'static str, Resource, &'static [&'static str], &'static str, &'static [&'static str]);

const VERSION: &[&str] = &["versionId"];
const READING: &[&str] = &[
    "partNumber",
    "response-cache-control",
    "response-content-disposition",
    "response-content-encoding",
    "response-content-language",
    "response-content-type",
    "response-expires",
    "versionId",
];
const LISTING: &[&str] = &[
    "bucket-region",
    "continuation-token",
    "delimiter",
    "encoding-type",
    "fetch-owner",
    "key-marker",
    "marker",
    "max-buckets",
    "max-keys",
    "max-uploads",
    "prefix",
    "start-after",
    "upload-id-marker",
    "version-id-marker",
];

/// The first one that fits counts, in the order of `s3s`.
const ROUTES: &[Route] = &[
    ("GET", Resource::Service, &[], "ListBuckets", LISTING),
    ("HEAD", Resource::Bucket, &[], "HeadBucket", LISTING),
    ("GET", Resource::Bucket, &["acl"], "GetBucketAcl", &[]),
    ("GET", Resource::Bucket, &["location"], "GetBucketLocation", &[]),
    ("GET", Resource::Bucket, &["tagging"], "GetBucketTagging", &[]),
    ("GET", Resource::Bucket, &["versioning"], "GetBucketVersioning", &[]),
    ("GET", Resource::Bucket, &["uploads"], "ListMultipartUploads", LISTING),
    ("GET", Resource::Bucket, &["versions"], "ListObjectVersions", LISTING),
    ("GET", Resource::Bucket, &["list-type"], "ListObjectsV2", LISTING),
    ("GET", Resource::Bucket, &[], "ListObjects", LISTING),
    ("PUT", Resource::Bucket, &["acl"], "PutBucketAcl", &[]),
    ("PUT", Resource::Bucket, &["tagging"], "PutBucketTagging", &[]),
    ("PUT", Resource::Bucket, &[], "CreateBucket", &[]),
    ("POST", Resource::Bucket, &["delete"], "DeleteObjects", &[]),
    ("DELETE", Resource::Bucket, &["tagging"], "DeleteBucketTagging", &[]),
    ("DELETE", Resource::Bucket, &[], "DeleteBucket", &[]),
    ("HEAD", Resource::Object, &[], "HeadObject", READING),
    ("GET", Resource::Object, &["attributes"], "GetObjectAttributes", VERSION),
    ("GET", Resource::Object, &["acl"], "GetObjectAcl", VERSION),
    ("GET", Resource::Object, &["tagging"], "GetObjectTagging", VERSION),
    ("GET", Resource::Object, &["uploadId"], "ListParts", &["encoding-type", "max-parts", "part-number-marker"]),
    ("GET", Resource::Object, &[], "GetObject", READING),
    ("PUT", Resource::Object, &["renameObject"], "RenameObject", &[]),
    ("PUT", Resource::Object, &["acl"], "PutObjectAcl", VERSION),
    ("PUT", Resource::Object, &["tagging"], "PutObjectTagging", VERSION),
    ("PUT", Resource::Object, &["partNumber", "uploadId"], "UploadPart", &[]),
    ("PUT", Resource::Object, &[], "PutObject", VERSION),
    ("POST", Resource::Object, &["uploads"], "CreateMultipartUpload", &[]),
    ("POST", Resource::Object, &["uploadId"], "CompleteMultipartUpload", &[]),
    ("DELETE", Resource::Object, &["tagging"], "DeleteObjectTagging", VERSION),
    ("DELETE", Resource::Object, &["uploadId"], "AbortMultipartUpload", &[]),
    ("DELETE", Resource::Object, &[], "DeleteObject", VERSION),
];

pub(super) fn is_reading(request: &Parts) -> bool {
    request.method == Method::GET || request.method == Method::HEAD
}

/// The name of a request's operation, or a refusal.
pub(super) fn identify(request: &Parts) -> ApiResult<&'static str> {
    let query: Vec<(String, String)> = query_pairs(request.uri.query().unwrap_or_default()).collect();
    let resource = resource_of(request.uri.path());
    let found = ROUTES.iter().find(|(method, of, selectors, ..)| {
        let is_selected = selectors.iter().all(|selector| query.iter().any(|(name, _)| name == selector));
        request.method == *method && resource == *of && is_selected
    });
    let unknown = || refusal!(NotImplemented, "the gateway does not offer this operation");
    let (_, _, selectors, operation, parameters) = found.ok_or_else(unknown)?;
    for (name, value) in &query {
        // Names with `x-` never select an operation. The guard checks those with `x-amz-`.
        let is_extension = name.starts_with("x-") || name.starts_with("X-");
        // An operation is selected by a bare name. Browsers add names with values to defeat caches.
        let is_harmless = is_reading(request) && !value.is_empty();
        let is_listed = selectors.contains(&&**name) || parameters.contains(&&**name);
        require!(
            is_listed || is_extension || is_harmless,
            NotImplemented,
            "the gateway does not offer an operation with the parameter {name:?}"
        );
    }
    // MinIO's clients listen for notifications with this parameter, and would get a listing.
    let is_listening = *operation == "ListObjects" && query.iter().any(|(name, _)| name == "events");
    require!(!is_listening, NotImplemented, "the gateway does not offer notifications");
    let is_copy = request.headers.contains_key("x-amz-copy-source");
    Ok(match *operation {
        "PutObject" if is_copy => "CopyObject",
        "UploadPart" if is_copy => "UploadPartCopy",
        other => other,
    })
}

fn resource_of(path: &str) -> Resource {
    let path = percent_decode_str(path).decode_utf8_lossy();
    let path = path.strip_prefix('/').unwrap_or(&path);
    match path.split_once('/') {
        _ if path.is_empty() => Resource::Service,
        None | Some((_, "")) => Resource::Bucket,
        Some(_) => Resource::Object,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(method: &str, uri: &str) -> Option<&'static str> {
        let request = http::Request::builder().method(method).uri(uri).body(()).unwrap();
        identify(&request.into_parts().0).ok()
    }

    #[test]
    fn each_route_is_reached_by_its_own_parameters() {
        for (method, resource, selectors, name, parameters) in ROUTES {
            let path = match resource {
                Resource::Service => "/",
                Resource::Bucket => "/b/",
                Resource::Object => "/b%2Fk",
            };
            let query = [*selectors, *parameters, &["x-id=Any", "X-Amz-Expires=1"]].concat().join("&");
            assert_eq!(operation(method, &format!("{path}?{query}")), Some(*name));
            assert_eq!(operation(method, &format!("{path}?{query}&nextYear")), None, "{name}");
        }
    }

    #[test]
    fn unknown_parameter_with_a_value_passes_only_on_a_read() {
        assert_eq!(operation("GET", "/b/k?t=17"), Some("GetObject"));
        for (method, uri) in [("PUT", "/b/k?partNumber=2"), ("PUT", "/b/k?uploadId=2"), ("DELETE", "/b?t=17")] {
            assert_eq!(operation(method, uri), None, "{method} {uri}");
        }
        assert_eq!(operation("GET", "/b?events=s3:ObjectCreated:*"), None);
        assert_eq!(operation("PATCH", "/b/k"), None);
    }
}
