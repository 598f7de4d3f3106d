//! PutObject, GetObject, HeadObject, GetObjectAttributes, RenameObject and the deletions.

use std::ops::Range;

use futures::stream::{self, StreamExt};
use http::{HeaderMap, StatusCode};
use percent_encoding::percent_decode_str;
use s3s::dto::{self, *};
use s3s::{S3Error, S3ErrorCode, S3Request, S3Response};

use super::{Answer, answer, etag, page_size, word, xml_answer};
use crate::checksum::{ObjectChecksum, md5_hex, with_checksum};
use crate::error::{ApiError, ApiResult, refusal, require};
use crate::headers::{self, Conditions, StatedChecksums, http_date, precondition_failed, set, text};
use crate::key::segment;
use crate::limits::{DELETIONS_MAX, PAGE_MAX};
use crate::record::{METADATA_PREFIX, ObjectInode, ObjectRecord, PublicAccess};
use crate::store::Requester;
use crate::store::receive::RequestBody;
use crate::store::write::WriteTarget;

/// The bytes that a GET or HEAD asks for, and the headers that describe them.
struct Selection {
    range: Range<u64>,
    headers: HeaderMap,
    content_range: Option<String>,
}

/// The checksum of one part, if the object remembers it.
fn part_checksum(object: &ObjectInode, index: usize) -> Option<ObjectChecksum> {
    let (algorithm, value) = (object.record.checksum.as_ref()?.algorithm, object.record.part_checksums.get(index)?);
    Some(ObjectChecksum { algorithm, value: value.clone() })
}

fn part_range(object: &ObjectInode, number: i32) -> ApiResult<Range<u64>> {
    let is_forgotten = object.record.upload.is_some() && object.record.parts.is_empty();
    require!(
        !is_forgotten,
        NotImplemented,
        "the parts of this object have too many different sizes; read it by ranges"
    );
    let whole = object.record.parts.is_empty().then_some(object.size());
    let mut ranges = object.record.part_sizes().chain(whole).scan(0, |end, size| {
        *end += size;
        Some(*end - size..*end)
    });
    let range = usize::try_from(number).ok().and_then(|number| ranges.nth(number.checked_sub(1)?));
    range.ok_or_else(|| refusal!(InvalidPart, "the object has no part {number}"))
}

fn invalid_range(size: u64) -> ApiError {
    let mut error = refusal!(InvalidRange, "the range is outside of the object's {size} bytes");
    let mut headers = HeaderMap::new();
    set(&mut headers, "content-type", "application/xml");
    set(&mut headers, "content-range", &format!("bytes */{size}"));
    error.0.set_headers(headers);
    error
}

/// Whether a record has nothing that a client would want to read again.
fn is_bare(record: &ObjectRecord) -> bool {
    let has_metadata = record.headers.keys().any(|name| name.starts_with(METADATA_PREFIX));
    !has_metadata && record.tags.is_empty() && record.public == PublicAccess::None
}

/// The `response-*` parameters replace the stored headers.
fn describe(object: &ObjectInode, query: &str, headers: &mut HeaderMap) {
    set(headers, "accept-ranges", "bytes");
    set(headers, "content-type", "application/octet-stream");
    for (name, value) in &object.record.headers {
        if name.starts_with(METADATA_PREFIX) {
            set(headers, name, &headers::encode_metadata(value));
        } else {
            set(headers, name, value);
        }
    }
    if !object.record.tags.is_empty() {
        set(headers, "x-amz-tagging-count", &object.record.tags.len().to_string());
    }
    for (name, value) in headers::query_pairs(query) {
        if let Some(name) = name.strip_prefix("response-").filter(|name| headers::CONTENT_HEADERS.contains(name)) {
            set(headers, name, &value);
        }
    }
}

impl Requester {
    fn select<T>(
        &self,
        object: &ObjectInode,
        request: &S3Request<T>,
        range: Option<dto::Range>,
        part: Option<i32>,
    ) -> ApiResult<Selection> {
        let (etag, modified, size, mut headers) =
            (self.etag(object), object.modified(), object.size(), HeaderMap::new());
        let (quoted, date) = (format!("\"{etag}\""), http_date(&modified));
        set(&mut headers, "etag", &quoted);
        set(&mut headers, "last-modified", &date);
        if !Conditions::read(&request.headers, "").check(&etag, &modified)? {
            let mut error = S3Error::new(S3ErrorCode::NotModified);
            error.set_headers(headers);
            return Err(ApiError(error));
        }
        describe(object, request.uri.query().filter(|_| !self.is_anonymous).unwrap_or_default(), &mut headers);
        let range =
            range.filter(|_| text(&request.headers, "if-range").is_none_or(|seen| seen == quoted || seen == date));
        let (range, checksum) = match (range, part) {
            (Some(_), Some(_)) => return Err(refusal!(InvalidRequest, "give a range or a part number, and not both")),
            (Some(range), None) => {
                let outside = || invalid_range(size);
                (Some(range.check(size).ok().filter(|range| !range.is_empty()).ok_or_else(outside)?), None)
            }
            (None, Some(number)) => {
                let (range, count) = (part_range(object, number)?, object.record.part_sizes().count());
                if count > 0 {
                    set(&mut headers, "x-amz-mp-parts-count", &count.to_string());
                }
                let checksum =
                    if count > 0 { part_checksum(object, number as usize - 1) } else { object.record.checksum.clone() };
                (Some(range), checksum)
            }
            (None, None) => (None, object.record.checksum.clone()),
        };
        if let (Some(checksum), Some(whole), Some("ENABLED")) =
            (checksum, &object.record.checksum, text(&request.headers, "x-amz-checksum-mode"))
        {
            set(&mut headers, checksum.algorithm.header(), &checksum.value);
            set(&mut headers, "x-amz-checksum-type", whole.kind());
        }
        let content_range = range.as_ref().filter(|range| !range.is_empty());
        let content_range = content_range.map(|range| format!("bytes {}-{}/{size}", range.start, range.end - 1));
        Ok(Selection { range: range.unwrap_or(0..size), headers, content_range })
    }

    pub(super) async fn get_object(&self, request: S3Request<GetObjectInput>) -> Answer<GetObjectOutput> {
        let input = &request.input;
        let (object, bytes) = self.open_object(&input.bucket, &input.key).await?;
        let Selection { range, headers, content_range } =
            self.select(&object, &request, input.range, input.part_number)?;
        let content_length = Some((range.end - range.start) as i64);
        let body = Some(bytes.into_body(range).await?);
        Ok(S3Response::with_headers(
            GetObjectOutput { body, content_length, content_range, ..Default::default() },
            headers,
        ))
    }

    pub(super) async fn head_object(&self, request: S3Request<HeadObjectInput>) -> Answer<HeadObjectOutput> {
        let input = &request.input;
        let object = self.readable_object(&input.bucket, &input.key).await?;
        let Selection { range, headers, content_range } =
            self.select(&object, &request, input.range, input.part_number)?;
        let content_length = Some((range.end - range.start) as i64);
        Ok(S3Response::with_headers(HeadObjectOutput { content_length, content_range, ..Default::default() }, headers))
    }

    pub(super) async fn get_object_attributes(
        &self,
        request: S3Request<GetObjectAttributesInput>,
    ) -> Answer<GetObjectAttributesOutput> {
        let input = &request.input;
        let object = self.readable_object(&input.bucket, &input.key).await?;
        let wants = |name: &str| {
            input.object_attributes.iter().flat_map(|list| list.as_str().split(',')).any(|one| one.trim() == name)
        };
        let (limit, after) =
            (page_size(input.max_parts, PAGE_MAX)?, input.part_number_marker.unwrap_or(0).max(0) as usize);
        let parts = object.record.part_sizes().enumerate().skip(after).take(limit).map(|(index, size)| {
            let part =
                ObjectPart { part_number: Some(index as i32 + 1), size: Some(size as i64), ..Default::default() };
            with_checksum!(part, part_checksum(&object, index))
        });
        let (parts, count): (Vec<_>, _) = (parts.collect(), object.record.part_sizes().count());
        let parts = GetObjectAttributesParts {
            is_truncated: Some(after + parts.len() < count),
            max_parts: Some(limit as i32),
            part_number_marker: Some(after as i32),
            next_part_number_marker: Some((after + parts.len()) as i32),
            total_parts_count: Some(count as i32),
            parts: Some(parts),
        };
        let checksum = object.record.checksum.as_ref().filter(|_| wants("Checksum"));
        answer(GetObjectAttributesOutput {
            checksum: checksum.map(|sum| {
                with_checksum!(Checksum { checksum_type: word(sum.kind()), ..Default::default() }, Some(sum))
            }),
            e_tag: etag(self.etag(&object)).filter(|_| wants("ETag")),
            last_modified: Some(object.modified()),
            object_parts: (count > 0 && wants("ObjectParts")).then_some(parts),
            object_size: wants("ObjectSize").then_some(object.size() as i64),
            storage_class: word("STANDARD").filter(|_| wants("StorageClass")),
            ..Default::default()
        })
    }

    pub(super) async fn put_object(&self, request: S3Request<PutObjectInput>) -> Answer<PutObjectOutput> {
        let S3Request { input, headers, trailing_headers, .. } = request;
        let target = WriteTarget::new(&input.bucket, &input.key, Conditions::read(&headers, ""))?;
        let (mut record, checksums) =
            (headers::new_record(&headers)?, StatedChecksums::read(&headers, trailing_headers)?);
        let body = RequestBody { stream: input.body, length: input.content_length, checksums };
        if body.length == Some(0) && is_bare(&record) && self.is_others_directory(&target).await? {
            return answer(PutObjectOutput { e_tag: etag(md5_hex(&[])), ..Default::default() });
        }
        // A client that waits for "100 Continue" hears of a refusal before it sends the body.
        if headers.contains_key("expect") && !body.is_large() {
            self.writable_path(&target).await?;
        }
        let size = body.size();
        let begin = async { Box::pin(self.begin_beside(&target, None, size)).await };
        let draft = self.receive(body, &mut record, begin).await;
        self.put(&target, draft, &mut record).await?;
        let checksum_type = record.checksum.as_ref().and_then(|checksum| word(checksum.kind()));
        let output = PutObjectOutput { e_tag: record.etag.and_then(etag), checksum_type, ..Default::default() };
        answer(with_checksum!(output, record.checksum))
    }

    pub(super) async fn rename_object(&self, request: &S3Request<()>) -> ApiResult<()> {
        let decode =
            |text| percent_decode_str(text).decode_utf8().map_err(|_| refusal!(InvalidURI, "a key is not UTF-8"));
        let path = decode(request.uri.path())?;
        let (bucket, key) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
        let source = text(&request.headers, "x-amz-rename-source");
        let source =
            decode(source.ok_or_else(|| refusal!(InvalidArgument, "name the object in x-amz-rename-source"))?)?;
        let source = self.key_of_source(bucket, &source).await?;
        let has_no_condition = Conditions::read(&request.headers, "x-amz-rename-source-").is_empty();
        require!(has_no_condition, NotImplemented, "a rename takes conditions on its destination only");
        let target = WriteTarget::new(bucket, key, Conditions::read(&request.headers, ""))?;
        let token = text(&request.headers, "x-amz-client-token");
        let mark = token.map(|token| md5_hex(format!("{:?}", (token, source, key)).as_bytes()));
        self.rename(&WriteTarget::new(bucket, source, Conditions::default())?, &target, mark.as_deref()).await
    }

    /// AWS documents both `/BUCKET/KEY` and `KEY`. `BUCKET/KEY` is a key if it can be one.
    async fn key_of_source<'s>(&self, bucket: &str, source: &'s str) -> ApiResult<&'s str> {
        let relative = source.strip_prefix('/').unwrap_or(source);
        let Some(key) = relative.strip_prefix(bucket).and_then(|rest| rest.strip_prefix('/')) else {
            return Ok(relative);
        };
        let may_be_key =
            !source.starts_with('/') && self.walk(bucket, &[segment(bucket)?]).await?.directories.len() == 2;
        Ok(if may_be_key { source } else { key })
    }

    async fn delete_matching(&self, bucket: &str, wanted: &ObjectIdentifier, conditions: &Conditions) -> ApiResult<()> {
        require!(
            wanted.version_id.as_deref().is_none_or(|id| id == "null"),
            InvalidArgument,
            "buckets have no versions"
        );
        let condition = |old: &ObjectInode| {
            let is_wanted = wanted.size.is_none_or(|size| size as u64 == old.size())
                && wanted.last_modified_time.as_ref().is_none_or(|time| *time == old.modified())
                && wanted.e_tag.as_ref().is_none_or(|etag| etag.value() == "*" || etag.value() == self.etag(old));
            if is_wanted { conditions.require(&self.etag(old), &old.modified()) } else { Err(precondition_failed()) }
        };
        self.delete(bucket, &wanted.key, condition).await
    }

    pub(super) async fn delete_object(&self, request: S3Request<DeleteObjectInput>) -> Answer<DeleteObjectOutput> {
        let DeleteObjectInput {
            bucket, key, if_match_size: size, if_match_last_modified_time: last_modified_time, ..
        } = request.input;
        let wanted = ObjectIdentifier { key, size, last_modified_time, ..Default::default() };
        self.delete_matching(&bucket, &wanted, &Conditions::read(&request.headers, "")).await?;
        answer(DeleteObjectOutput::default())
    }

    pub(super) async fn delete_objects(&self, request: S3Request<DeleteObjectsInput>) -> Answer<DeleteObjectsOutput> {
        let DeleteObjectsInput { bucket, delete, .. } = request.input;
        if delete.objects.len() > PAGE_MAX {
            return Err(ApiError::custom(StatusCode::BAD_REQUEST, "MalformedXML", "delete at most 1000 keys at once"));
        }
        self.bucket(&bucket).await?;
        let bucket = &bucket;
        let deletions = stream::iter(delete.objects)
            .map(|wanted| async move { (self.delete_matching(bucket, &wanted, &Conditions::default()).await, wanted) });
        let (mut deleted, mut errors) = (Vec::new(), Vec::new());
        for (result, ObjectIdentifier { key, version_id, .. }) in
            deletions.buffered(DELETIONS_MAX).boxed().collect::<Vec<_>>().await
        {
            match result {
                Ok(()) if delete.quiet == Some(true) => {}
                Ok(()) => deleted.push(DeletedObject { key: Some(key), version_id, ..Default::default() }),
                Err(ApiError(error)) => {
                    let (code, message) = (word(error.code().as_str()), error.message().map(str::to_owned));
                    errors.push(dto::Error { code, message, key: Some(key), version_id });
                }
            }
        }
        xml_answer(DeleteObjectsOutput { deleted: Some(deleted), errors: Some(errors), ..Default::default() })
    }
}
