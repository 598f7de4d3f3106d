//! Translates the errors of object_store.
//!
//! Its HTTP errors are private, so this module parses the status and the error code from their
//! text. `lib/segments/tests/s3.rs` checks that against a real server. The codes are those of S3,
//! of the XML API of Google Cloud Storage, and of Azure Blob Storage; none has two meanings.
//!
//! Invariant: only the status and the error code of a response are kept, never a header, key or
//! body.

use std::error::Error as StdError;
use std::io;

use object_store::Error as StoreError;
use object_store::client::{HttpError, HttpErrorKind};

use super::objects::RequestFailure;
use crate::error::{REFUSED_BY_PROXY, SegmentError};

/// Translates the error of a request. `store` is the store's address, for the message.
pub(super) fn classify(error: &StoreError, store: &str, local: bool) -> RequestFailure {
    match (local, error) {
        (true, StoreError::NotFound { .. }) => RequestFailure::Missing,
        (true, _) => classify_local(error, store),
        (false, _) => classify_remote(error, store),
    }
}

fn classify_local(error: &StoreError, store: &str) -> RequestFailure {
    let Some(io) = causes(error).find_map(|cause| cause.downcast_ref::<io::Error>()) else {
        // A generic error without an I/O cause means that the range is outside the file.
        return match error {
            StoreError::Generic { .. } => RequestFailure::Short,
            _ => failed(store, "its task ended early", false),
        };
    };
    RequestFailure::Other(classify_io(io, store))
}

/// Translates an error of the local file system.
pub(super) fn classify_io(error: &io::Error, store: &str) -> SegmentError {
    use io::ErrorKind::*;
    let store = store.to_owned();
    let why = error.to_string();
    match error.kind() {
        StorageFull | QuotaExceeded => SegmentError::Full { store },
        PermissionDenied | ReadOnlyFilesystem => SegmentError::Forbidden { store, why },
        NotFound | NotADirectory => SegmentError::NoDirectory { path: store },
        // ESTALE: the next try opens the name again, and finds out whether the file was deleted.
        Interrupted | WouldBlock | ResourceBusy | StaleNetworkFileHandle => {
            SegmentError::Failed { store, why, transient: true }
        }
        _ => SegmentError::Failed { store, why, transient: false },
    }
}

fn classify_remote(error: &StoreError, store: &str) -> RequestFailure {
    let text = error.to_string();
    if let Some((status, code)) = status_of(&text) {
        return classify_status(status, code, store);
    }
    let owned = store.to_owned();
    if causes(error).any(|cause| cause.is::<HttpError>()) {
        return classify_transport(error, store);
    }
    if text.contains("non-partial response") {
        let advice = "use a store, and proxies, that answer range requests with status 206";
        return unsuitable(store, "ignores byte ranges".into(), advice);
    }
    if let Some(header) = ["ETag", "Last-Modified"].iter().find(|name| text.contains(&format!("{name} Header missing")))
    {
        return unsuitable(store, format!("answers without the header {header}"), "use a store that sends it");
    }
    match text.contains("redirect") {
        true => RequestFailure::Other(SegmentError::Region { store: owned, why: "it redirects".into() }),
        false => failed(store, "its answer was not understood", true),
    }
}

/// Translates the error of a request that got no complete answer.
pub(super) fn classify_transport(error: &(dyn StdError + 'static), store: &str) -> RequestFailure {
    if let Some(bad_setting) = causes(error).find_map(|cause| cause.downcast_ref::<SegmentError>()) {
        return RequestFailure::Other(bad_setting.clone());
    }
    let why = root_cause(error);
    if why.contains("proxy authorization required") {
        return refused_by_proxy(store);
    }
    if why.contains("invalid peer certificate") {
        let advice = "name its CA in AWS_CA_BUNDLE or SSL_CERT_FILE, and check its host name and this machine's clock";
        return unsuitable(store, format!("has a certificate that is not trusted ({why})"), advice);
    }
    RequestFailure::Other(SegmentError::Unreachable { store: store.to_owned(), why })
}

/// Translates the status and the body of a refusal.
pub(super) fn classify_answer(status: u16, body: &str, store: &str) -> RequestFailure {
    classify_status(status, code_of(body), store)
}

fn classify_status(status: u16, code: Option<&str>, store: &str) -> RequestFailure {
    let owned = store.to_owned();
    let why = describe(status, code);
    let other = match (status, code.unwrap_or_default()) {
        (_, "NoSuchBucket" | "ContainerNotFound" | "ContainerBeingDeleted") => SegmentError::NoBucket { store: owned },
        (_, "InvalidBucketName" | "InvalidResourceName") => {
            SegmentError::Address { url: owned, why: "the name of its bucket is not allowed".to_owned() }
        }
        (404, _) => return RequestFailure::Missing,
        (416, _) => return RequestFailure::Short,
        (
            _,
            "InvalidAccessKeyId"
            | "SignatureDoesNotMatch"
            | "ExpiredToken"
            | "InvalidToken"
            | "TokenRefreshRequired"
            | "NotSignedUp"
            | "AuthenticationFailed"
            | "InvalidAuthenticationInfo",
        )
        | (401, _) => SegmentError::Credentials { store: owned, why },
        (
            _,
            "AuthorizationHeaderMalformed"
            | "PermanentRedirect"
            | "TemporaryRedirect"
            | "IllegalLocationConstraintException",
        )
        | (300..=399, _) => SegmentError::Region { store: owned, why },
        // A request that was delayed in the network succeeds when it is signed again.
        (_, "RequestTimeTooSkewed") => return failed(store, "its clock differs too much from this machine's", true),
        (507, _) | (_, "XMinioStorageFull" | "XMinioAdminBucketQuotaExceeded" | "QuotaExceeded") => {
            SegmentError::Full { store: owned }
        }
        (_, "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated") => {
            let advice = "restore it, and keep lifecycle rules that archive objects off this prefix";
            return unsuitable(store, format!("has archived a segment ({why})"), advice);
        }
        (_, "SecondLevelDomainForbidden" | "VirtualHostDomainRequired" | "PathStyleDomainForbidden") => {
            let advice = "set AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true";
            return unsuitable(store, format!("wants the bucket in the host name ({why})"), advice);
        }
        (_, "UserProjectMissing") => {
            let advice = "switch Requester Pays off for this bucket";
            return unsuitable(store, format!("wants a project to bill ({why})"), advice);
        }
        (407, _) => return refused_by_proxy(store),
        (429 | 503, _) | (_, "SlowDown") => SegmentError::Busy { store: owned, why },
        (403, _) | (_, "BlobImmutableDueToPolicy" | "BlobImmutableDueToLegalHold" | "ContainerDisabled") => {
            SegmentError::Forbidden { store: owned, why }
        }
        // The upload was damaged on its way.
        (_, "BadDigest" | "XAmzContentSHA256Mismatch") => return failed(store, &why, true),
        (408 | 500.., _) | (_, "RequestTimeout" | "OperationAborted") => {
            return failed(store, &why, true);
        }
        _ => return failed(store, &why, false),
    };
    RequestFailure::Other(other)
}

/// Whether a put was refused for lack of a checksum header, as buckets with Object Lock do.
pub(super) fn demands_checksum(error: &StoreError) -> bool {
    let text = error.to_string();
    matches!(status_of(&text), Some((400, _))) && text.to_ascii_lowercase().contains("content-md5")
}

/// Whether a request may have been refused for one of its headers.
pub(super) fn may_dislike_headers(error: &StoreError) -> bool {
    matches!(status_of(&error.to_string()), Some((400 | 403 | 501, _)))
}

/// Why a credential service failed, without quoting its response.
pub(super) fn summary(error: &StoreError) -> String {
    let text = error.to_string();
    let http = causes(error).find_map(|cause| cause.downcast_ref::<HttpError>());
    match status_of(&text) {
        Some((status, code)) => describe(status, code),
        None if http.is_some_and(|http| http.kind() == HttpErrorKind::Request) => root_cause(error),
        None if text.contains("token file") => "its token file cannot be read".into(),
        None => "its answer was not understood".into(),
    }
}

/// The text of the innermost error.
pub(super) fn root_cause(error: &(dyn StdError + 'static)) -> String {
    causes(error).last().map(|cause| cause.to_string()).unwrap_or_default()
}

fn describe(status: u16, code: Option<&str>) -> String {
    code.map_or_else(|| format!("status {status}"), |code| format!("{code}, status {status}"))
}

/// Like other refused credentials, this fails a start, but a running mount waits.
fn refused_by_proxy(store: &str) -> RequestFailure {
    let why = REFUSED_BY_PROXY.to_owned();
    RequestFailure::Other(SegmentError::Credentials { store: store.to_owned(), why })
}

fn unsuitable(store: &str, why: String, advice: &'static str) -> RequestFailure {
    RequestFailure::Other(SegmentError::Unsuitable { store: store.to_owned(), why, advice })
}

/// The status and the error code in an error's text.
fn status_of(text: &str) -> Option<(u16, Option<&str>)> {
    let (_, rest) = text.split_once("status code: ").or_else(|| text.split_once("error response: "))?;
    let status = rest.get(..3).and_then(|digits| digits.parse().ok()).unwrap_or(500);
    Some((status, code_of(rest)))
}

fn code_of(body: &str) -> Option<&str> {
    let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>")).map(|(code, _)| code);
    code.filter(|code| code.len() <= 64 && code.bytes().all(|b| b.is_ascii_alphanumeric()))
}

pub(super) fn failed(store: &str, why: &str, transient: bool) -> RequestFailure {
    RequestFailure::Other(SegmentError::Failed { store: store.to_owned(), why: why.to_owned(), transient })
}

fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    let mut next = Some(error);
    std::iter::from_fn(move || {
        let cause = next?;
        next = cause.source();
        Some(cause)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_nfs_handle_is_tried_again() {
        assert!(classify_io(&nix::errno::Errno::ESTALE.into(), "/store").is_transient());
    }

    #[test]
    fn a_status_and_a_code_are_found() {
        let text = "Generic S3 error: Error performing PUT http://x in 1ms - Server returned non-2xx status code: 503 \
                    Service Unavailable: <?xml?><Error><Code>SlowDown</Code></Error>";
        assert_eq!(status_of(text), Some((503, Some("SlowDown"))));
        assert_eq!(status_of("status code: 403 Forbidden: "), Some((403, None)));
        assert_eq!(status_of("status code: 403: <Code>a<b</Code>"), Some((403, None)), "a malformed code is dropped");
        assert_eq!(status_of("connection refused"), None);
    }

    #[test]
    fn statuses_map_to_their_errors() {
        let of = |status, code| match classify_status(status, code, "s3://b") {
            RequestFailure::Missing => "missing".to_owned(),
            RequestFailure::Short => "short".to_owned(),
            RequestFailure::Other(e) => {
                format!("{e:?}").split([' ', '{']).next().unwrap().to_owned() + if e.is_transient() { "+" } else { "" }
            }
        };
        for (status, code, meaning) in [
            (404, Some("NoSuchKey"), "missing"),
            (404, None, "missing"),
            (404, Some("NoSuchBucket"), "NoBucket"),
            (416, Some("InvalidRange"), "short"),
            (403, Some("SignatureDoesNotMatch"), "Credentials"),
            (400, Some("ExpiredToken"), "Credentials"),
            (403, Some("AccessDenied"), "Forbidden"),
            (301, None, "Region"),
            (407, None, "Credentials"),
            (503, Some("SlowDown"), "Busy+"),
            (500, None, "Failed+"),
            (429, None, "Busy+"),
            (403, Some("QuotaExceeded"), "Full"),
            (400, Some("XMinioAdminBucketQuotaExceeded"), "Full"),
            (403, Some("InvalidObjectState"), "Unsuitable"),
            (403, Some("SecondLevelDomainForbidden"), "Unsuitable"),
            (403, Some("RequestTimeTooSkewed"), "Failed+"),
            (507, Some("XMinioStorageFull"), "Full"),
            (400, Some("InvalidRequest"), "Failed"),
            (400, Some("BadDigest"), "Failed+"),
            (401, Some("AuthenticationRequired"), "Credentials"),
            (400, Some("UserProjectMissing"), "Unsuitable"),
            (404, Some("BlobNotFound"), "missing"),
            (404, Some("ContainerNotFound"), "NoBucket"),
            (403, Some("AuthenticationFailed"), "Credentials"),
            (403, Some("AuthorizationPermissionMismatch"), "Forbidden"),
            (409, Some("BlobImmutableDueToPolicy"), "Forbidden"),
            (409, Some("BlobArchived"), "Unsuitable"),
            (503, Some("ServerBusy"), "Busy+"),
            (500, Some("OperationTimedOut"), "Failed+"),
        ] {
            assert_eq!(of(status, code), meaning, "{status} {code:?}");
        }
    }
}
