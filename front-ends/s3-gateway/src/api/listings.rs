//! The listings of objects, of their only versions, and of uploads.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use s3s::S3Request;
use s3s::dto::*;

use super::{Answer, etag, owner, page_size, word, xml_answer};
use crate::error::{ApiResult, refusal, require};
use crate::key::time_of_id;
use crate::limits::{LISTED_UPLOADS_MAX, PAGE_MAX};
use crate::record::s3_time;
use crate::store::Requester;
use crate::store::listing::ListQuery;
use crate::store::uploads::Upload;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'*');

/// Whether the keys of an answer are encoded as in URLs.
#[derive(Clone, Copy)]
struct KeyEncoding(bool);

impl KeyEncoding {
    fn of(wanted: Option<&EncodingType>) -> ApiResult<KeyEncoding> {
        require!(wanted.is_none_or(|name| name.as_str() == "url"), InvalidArgument, "the only encoding type is url");
        Ok(KeyEncoding(wanted.is_some()))
    }

    fn apply(self, key: &str) -> Option<String> {
        Some(if self.0 { utf8_percent_encode(key, ESCAPED).to_string() } else { key.into() })
    }

    fn unless_empty(self, key: &str) -> Option<String> {
        self.apply(key).filter(|key| !key.is_empty())
    }
}

fn query<'a>(texts: [&'a Option<String>; 3], limit: Option<i32>) -> ApiResult<ListQuery<'a>> {
    let [prefix, delimiter, after] = texts.map(|text| text.as_deref().unwrap_or_default());
    Ok(ListQuery { prefix, delimiter, after, limit: page_size(limit, PAGE_MAX)? })
}

struct ObjectPage {
    objects: Vec<Object>,
    prefixes: Vec<CommonPrefix>,
    /// The last entry, if more follow.
    next: Option<String>,
}

impl Requester {
    async fn page(
        &self,
        bucket: &str,
        query: &ListQuery<'_>,
        encoding: KeyEncoding,
        has_owner: bool,
    ) -> ApiResult<ObjectPage> {
        let found = self.list(bucket, query).await?;
        let next = found.entries.last().filter(|_| found.is_truncated).map(|(key, _)| key.clone());
        let mut page = ObjectPage { objects: Vec::new(), prefixes: Vec::new(), next };
        for (key, inode) in found.entries {
            match inode {
                None => page.prefixes.push(CommonPrefix { prefix: encoding.apply(&key) }),
                Some(inode) => page.objects.push(Object {
                    key: encoding.apply(&key),
                    e_tag: etag(self.etag(&inode)),
                    size: Some(inode.size() as i64),
                    last_modified: Some(inode.modified()),
                    owner: has_owner.then(|| owner(inode.attr.uid)).flatten(),
                    storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
                    ..Default::default()
                }),
            }
        }
        Ok(page)
    }

    pub(super) async fn list_objects(&self, request: S3Request<ListObjectsInput>) -> Answer<ListObjectsOutput> {
        let input = request.input;
        let query = query([&input.prefix, &input.delimiter, &input.marker], input.max_keys)?;
        let encoding = KeyEncoding::of(input.encoding_type.as_ref())?;
        let page = self.page(&input.bucket, &query, encoding, true).await?;
        xml_answer(ListObjectsOutput {
            name: Some(input.bucket.clone()),
            // SDKs do not decode this field of this operation.
            prefix: Some(query.prefix.into()),
            delimiter: encoding.unless_empty(query.delimiter),
            marker: encoding.apply(query.after),
            max_keys: Some(query.limit as i32),
            is_truncated: Some(page.next.is_some()),
            next_marker: page.next.and_then(|key| encoding.apply(&key)),
            contents: Some(page.objects),
            common_prefixes: Some(page.prefixes),
            encoding_type: input.encoding_type.clone(),
            ..Default::default()
        })
    }

    pub(super) async fn list_objects_v2(&self, request: S3Request<ListObjectsV2Input>) -> Answer<ListObjectsV2Output> {
        let input = request.input;
        let decode = |token: &String| {
            let key = URL_SAFE_NO_PAD.decode(token).ok().and_then(|key| String::from_utf8(key).ok());
            key.ok_or_else(|| refusal!(InvalidArgument, "the continuation token is not from a listing"))
        };
        let token = input.continuation_token.as_ref().filter(|token| !token.is_empty());
        let after = token.map(decode).transpose()?.or_else(|| input.start_after.clone());
        let query = query([&input.prefix, &input.delimiter, &after], input.max_keys)?;
        let encoding = KeyEncoding::of(input.encoding_type.as_ref())?;
        let page = self.page(&input.bucket, &query, encoding, input.fetch_owner == Some(true)).await?;
        xml_answer(ListObjectsV2Output {
            name: Some(input.bucket.clone()),
            prefix: encoding.apply(query.prefix),
            delimiter: encoding.unless_empty(query.delimiter),
            start_after: input.start_after.as_ref().and_then(|key| encoding.apply(key)),
            continuation_token: input.continuation_token.clone(),
            max_keys: Some(query.limit as i32),
            key_count: Some((page.objects.len() + page.prefixes.len()) as i32),
            is_truncated: Some(page.next.is_some()),
            next_continuation_token: page.next.map(|key| URL_SAFE_NO_PAD.encode(key)),
            contents: Some(page.objects),
            common_prefixes: Some(page.prefixes),
            encoding_type: input.encoding_type.clone(),
            ..Default::default()
        })
    }

    /// Each object is its own only version, `null`, as in a bucket of S3 without versioning.
    pub(super) async fn list_object_versions(
        &self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> Answer<ListObjectVersionsOutput> {
        let input = request.input;
        let query = query([&input.prefix, &input.delimiter, &input.key_marker], input.max_keys)?;
        let encoding = KeyEncoding::of(input.encoding_type.as_ref())?;
        let page = self.page(&input.bucket, &query, encoding, true).await?;
        let version = |Object { key, e_tag, size, last_modified, owner, .. }| {
            let (version_id, is_latest, storage_class) = (word("null"), Some(true), word("STANDARD"));
            ObjectVersion {
                key,
                e_tag,
                size,
                last_modified,
                owner,
                version_id,
                is_latest,
                storage_class,
                ..Default::default()
            }
        };
        xml_answer(ListObjectVersionsOutput {
            name: Some(input.bucket.clone()),
            prefix: encoding.apply(query.prefix),
            delimiter: encoding.unless_empty(query.delimiter),
            key_marker: encoding.apply(query.after),
            max_keys: Some(query.limit as i32),
            is_truncated: Some(page.next.is_some()),
            next_version_id_marker: page.next.as_ref().and_then(|_| word("null")),
            next_key_marker: page.next.and_then(|key| encoding.apply(&key)),
            versions: Some(page.objects.into_iter().map(version).collect()),
            common_prefixes: Some(page.prefixes),
            encoding_type: input.encoding_type.clone(),
            ..Default::default()
        })
    }

    pub(super) async fn list_multipart_uploads(
        &self,
        request: S3Request<ListMultipartUploadsInput>,
    ) -> Answer<ListMultipartUploadsOutput> {
        let input = request.input;
        let query = query([&input.prefix, &input.delimiter, &input.key_marker], input.max_uploads)?;
        let encoding = KeyEncoding::of(input.encoding_type.as_ref())?;
        let after_id = input.upload_id_marker.as_deref().filter(|id| !id.is_empty());
        let is_wanted = |Upload { id, plan, .. }: &Upload| match query.roll_up(&plan.key) {
            _ if !plan.key.starts_with(query.prefix) => false,
            Some(common) => common > query.after,
            None => {
                &*plan.key > query.after || (plan.key == query.after && after_id.is_some_and(|after| &**id > after))
            }
        };
        let uploads = self.uploads(&self.bucket(&input.bucket).await?, is_wanted, LISTED_UPLOADS_MAX).await?;
        // A common prefix has no id and no owner.
        let mut entries: Vec<(&str, Option<(&str, u32)>)> = Vec::new();
        for Upload { id, plan, .. } in &uploads {
            entries
                .push(query.roll_up(&plan.key).map_or((&*plan.key, Some((&**id, plan.uid))), |common| (common, None)));
        }
        entries.sort_unstable();
        entries.dedup();
        let is_truncated = entries.len() > query.limit;
        entries.truncate(query.limit);
        let next = entries.last().filter(|_| is_truncated);
        let listed = entries.iter().filter_map(|(key, upload)| {
            let (id, uid) = (*upload)?;
            let (key, upload_id, initiated) = (encoding.apply(key), word(id), time_of_id(id.as_bytes()).map(s3_time));
            let (owner, storage_class) = (owner(uid), word("STANDARD"));
            let initiator = owner.clone().map(|Owner { id, display_name }| Initiator { id, display_name });
            Some(MultipartUpload { key, upload_id, initiated, owner, initiator, storage_class, ..Default::default() })
        });
        let prefixes = entries.iter().filter(|(_, upload)| upload.is_none());
        xml_answer(ListMultipartUploadsOutput {
            bucket: Some(input.bucket.clone()),
            prefix: encoding.unless_empty(query.prefix),
            delimiter: encoding.unless_empty(query.delimiter),
            key_marker: encoding.apply(query.after),
            upload_id_marker: word(after_id.unwrap_or_default()),
            max_uploads: Some(query.limit as i32),
            is_truncated: Some(is_truncated),
            next_key_marker: next.and_then(|(key, _)| encoding.apply(key)),
            next_upload_id_marker: next.and_then(|(_, upload)| word(upload.as_ref()?.0)),
            uploads: Some(listed.collect()),
            common_prefixes: Some(prefixes.map(|(key, _)| CommonPrefix { prefix: encoding.apply(key) }).collect()),
            encoding_type: input.encoding_type.clone(),
            ..Default::default()
        })
    }
}
