//! The bytes of XML bodies, for the checks that `s3s` leaves out and the answers that it refuses.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::HeaderMap;
use parking_lot::Mutex;

use crate::checksum::{hex, md5_hex};
use crate::error::{ApiResult, require};
use crate::headers::text;
use crate::limits::XML_BYTES_MAX;

/// The body of an answer, which replaces the one of `s3s`. It travels as an extension.
#[derive(Clone)]
pub(crate) struct XmlAnswer(pub Vec<u8>);

/// A copy of a body, which grows while `s3s` reads it. It travels as an extension of the request.
#[derive(Clone, Default)]
pub(crate) struct XmlBody(Arc<Mutex<Vec<u8>>>);

impl XmlBody {
    pub fn push(&self, piece: &[u8]) {
        let mut bytes = self.0.lock();
        // `s3s` refuses a longer body.
        if bytes.len() <= XML_BYTES_MAX {
            bytes.extend_from_slice(piece);
        }
    }

    pub fn contains(&self, wanted: &str) -> bool {
        self.0.lock().windows(wanted.len()).any(|window| window == wanted.as_bytes())
    }

    /// Call it after `s3s` has parsed the body.
    pub fn check(&self, headers: &HeaderMap) -> ApiResult<()> {
        // `s3s` drops such a section, so a key would become another one.
        require!(!self.contains("<![CDATA["), NotImplemented, "CDATA is not supported; write &amp; and &lt;");
        let is_framed = text(headers, "x-amz-content-sha256").is_some_and(|kind| kind.starts_with("STREAMING-"));
        if let Some(stated) = text(headers, "content-md5")
            && !is_framed
        {
            let stated = hex(&STANDARD.decode(stated).unwrap_or_default());
            require!(stated == md5_hex(&self.0.lock()), BadDigest, "the body has another Content-MD5");
        }
        Ok(())
    }
}
