//! CopyObject and UploadPartCopy. A copy shares the stored bytes of its source.

use std::ops::Range;

use http::HeaderMap;
use pando_types::Timestamp;
use s3s::S3Request;
use s3s::dto::{CopyObjectInput, CopyObjectOutput, CopyObjectResult, CopyPartResult, CopySource};
use s3s::dto::{UploadPartCopyInput, UploadPartCopyOutput};

use super::{Answer, answer, etag, word};
use crate::checksum::with_checksum;
use crate::error::{ApiResult, refusal, require};
use crate::headers::{self, Conditions, named_algorithm, text};
use crate::limits::REQUEST_BYTES_MAX;
use crate::record::{ObjectInode, ObjectRecord, s3_time};
use crate::store::Requester;
use crate::store::read::ObjectBytes;
use crate::store::uploads::{part_name, parts_directory};
use crate::store::write::WriteTarget;

fn bucket_and_key(source: &CopySource) -> ApiResult<(&str, &str)> {
    match source {
        CopySource::Bucket { bucket, key, version_id } if version_id.as_deref().is_none_or(|id| id == "null") => {
            Ok((bucket, key))
        }
        _ => Err(refusal!(InvalidArgument, "give the source as BUCKET/KEY, without a version")),
    }
}

/// `bytes=FIRST-LAST`, within the source.
fn source_range(header: Option<&str>, size: u64) -> ApiResult<Range<u64>> {
    let Some(header) = header else { return Ok(0..size) };
    let numbers = header.strip_prefix("bytes=").and_then(|rest| rest.split_once('-'));
    let numbers = numbers.and_then(|(first, last)| Some((first.parse::<u64>().ok()?, last.parse::<u64>().ok()?)));
    let malformed = || refusal!(InvalidArgument, "write the source's range as bytes=FIRST-LAST");
    let (first, last) = numbers.filter(|(first, last)| first <= last).ok_or_else(malformed)?;
    require!(last < size, InvalidRange, "the range is outside of the source's {size} bytes");
    Ok(first..last + 1)
}

fn check_size(bytes: u64) -> ApiResult<()> {
    require!(bytes <= REQUEST_BYTES_MAX, InvalidRequest, "one request copies at most 5 GiB; copy the object in parts");
    Ok(())
}

fn replaces(headers: &HeaderMap, directive: &str) -> ApiResult<bool> {
    match text(headers, directive) {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(_) => Err(refusal!(InvalidArgument, "{directive} is COPY or REPLACE")),
    }
}

impl Requester {
    async fn open_source(&self, source: &CopySource, headers: &HeaderMap) -> ApiResult<(ObjectInode, ObjectBytes)> {
        let (bucket, key) = bucket_and_key(source)?;
        let (object, bytes) = self.open_object(bucket, key).await?;
        Conditions::read(headers, "x-amz-copy-source-").require(&self.etag(&object), &object.modified())?;
        Ok((object, bytes))
    }

    pub(super) async fn copy_object(&self, request: S3Request<CopyObjectInput>) -> Answer<CopyObjectOutput> {
        let S3Request { input, headers, .. } = request;
        let mut target = WriteTarget::new(&input.bucket, &input.key, Conditions::read(&headers, ""))?;
        let (source, bytes) = self.open_source(&input.copy_source, &headers).await?;
        check_size(source.size())?;
        let is_itself = bucket_and_key(&input.copy_source)? == (&input.bucket, &input.key);
        if is_itself && target.conditions.is_empty() {
            // A change of metadata must not bring back bytes that were replaced meanwhile.
            target.conditions.matching = Some(self.etag(&source));
        }
        let (given, algorithm) =
            (headers::new_record(&headers)?, named_algorithm(&headers, "x-amz-checksum-algorithm")?);
        let (new_headers, new_tags) =
            (replaces(&headers, "x-amz-metadata-directive")?, replaces(&headers, "x-amz-tagging-directive")?);
        let changes = new_headers || new_tags || algorithm.is_some() || !is_itself;
        require!(changes, InvalidRequest, "a copy of an object to itself must replace its metadata");
        let old = source.record.clone();
        let mut record = ObjectRecord {
            headers: if new_headers { given.headers } else { old.headers },
            tags: if new_tags { given.tags } else { old.tags },
            public: given.public,
            etag: Some(self.etag(&source)),
            origin: None,
            upload: old.upload.map(|_| String::new()),
            directory: None,
            made_with: None,
            is_from_mount: false,
            bytes: Vec::new(),
            ..old
        };
        if algorithm.is_some() && algorithm != record.checksum.as_ref().map(|checksum| checksum.algorithm) {
            let (md5, checksum) = bytes.hash(0..source.size(), algorithm).await?;
            record = ObjectRecord { etag: Some(md5), checksum, ..record.without_content() };
        }
        if !is_itself || !self.change_record(&target, &source, &mut record).await? {
            let begin = self.begin_beside(&target, Some(source.slot_of_bytes()), 0);
            let draft = self.draft_copy((&source, &bytes), 0..source.size(), begin).await;
            self.put(&target, draft, &mut record).await?;
        }
        let result = CopyObjectResult {
            e_tag: record.etag.and_then(etag),
            last_modified: Some(s3_time(Timestamp(record.mtime))),
            checksum_type: record.checksum.as_ref().and_then(|checksum| word(checksum.kind())),
            ..Default::default()
        };
        answer(CopyObjectOutput {
            copy_object_result: Some(with_checksum!(result, record.checksum)),
            ..Default::default()
        })
    }

    pub(super) async fn upload_part_copy(
        &self,
        request: S3Request<UploadPartCopyInput>,
    ) -> Answer<UploadPartCopyOutput> {
        let S3Request { input, headers, .. } = request;
        let name = part_name(input.part_number)?;
        let (upload, parts) = self.upload_with_parts(&input.bucket, &input.key, &input.upload_id).await?;
        let (source, bytes) = self.open_source(&input.copy_source, &headers).await?;
        let range = source_range(input.copy_source_range.as_deref(), source.size())?;
        check_size(range.end - range.start)?;
        // An imported ETag can look like an MD5 without being one.
        let known = source.record.etag.clone().filter(|etag| !etag.contains('-') && source.record.origin.is_none());
        let (md5, checksum) = match known.filter(|_| range == (0..source.size()) && upload.plan.algorithm.is_none()) {
            Some(md5) => (md5, None),
            None => bytes.hash(range.clone(), upload.plan.algorithm).await?,
        };
        let mut record = ObjectRecord { etag: Some(md5), checksum, ..ObjectRecord::default() };
        let begin = async { Ok(self.begin_draft(&parts_directory(&parts), Some(source.slot_of_bytes()), None).await?) };
        let draft = self.draft_copy((&source, &bytes), range, begin).await?;
        self.put_part(&parts, &name, draft, &mut record).await?;
        let last_modified = Some(s3_time(Timestamp(record.mtime)));
        let result = CopyPartResult { e_tag: record.etag.and_then(etag), last_modified, ..Default::default() };
        answer(UploadPartCopyOutput {
            copy_part_result: Some(with_checksum!(result, record.checksum)),
            ..Default::default()
        })
    }
}
