//! The operations of multipart uploads.
//!
//! Invariant: the object remembers the id of its upload, so that a repeated completion finds it.

use pando_client::permission::READ;
use s3s::S3Request;
use s3s::dto::*;

use super::{Answer, answer, etag, owner, page_size, word, xml_answer};
use crate::checksum::{Algorithm, ObjectChecksum, checksum_field, etag_of_parts, kind_name, with_checksum};
use crate::error::{ApiResult, refusal, require, unless};
use crate::headers::{self, Conditions, StatedChecksums, named_algorithm, text};
use crate::limits::{PAGE_MAX, PART_BYTES_MIN, PART_CHECKSUMS_MAX, PART_RUNS_MAX, PARTS_MAX};
use crate::record::{ObjectInode, ObjectRecord, UploadPlan};
use crate::store::joining::UploadedParts;
use crate::store::receive::RequestBody;
use crate::store::uploads::{Upload, no_such_upload, part_name, parts_directory};
use crate::store::write::WriteTarget;
use crate::store::{DirectoryCursor, Requester};

/// Whether a part states a checksum that the gateway cannot check.
fn has_other_checksum(part: &CompletedPart) -> bool {
    part.checksum_md5.is_some()
        || part.checksum_sha512.is_some()
        || part.checksum_xxhash3.is_some()
        || part.checksum_xxhash64.is_some()
        || part.checksum_xxhash128.is_some()
}

/// The parts that a completion names. Of a part that is named twice, the later entry counts.
fn named_parts(input: &CompleteMultipartUploadInput) -> ApiResult<Vec<&CompletedPart>> {
    let parts = input.multipart_upload.as_ref().and_then(|upload| upload.parts.as_deref()).unwrap_or_default();
    require!(!parts.is_empty(), MalformedXML, "name at least one part");
    let is_supported = !parts.iter().any(has_other_checksum);
    require!(is_supported, MalformedXML, "use the checksum CRC32, CRC32C, CRC64NVME, SHA1 or SHA256");
    require!(parts.is_sorted_by_key(|part| part.part_number), InvalidPartOrder, "name the parts in ascending order");
    Ok(parts.chunk_by(|one, next| one.part_number == next.part_number).filter_map(<[_]>::last).collect())
}

fn check_part(named: &CompletedPart, found: &ObjectInode, is_last: bool) -> ApiResult<()> {
    let number = named.part_number.unwrap_or_default();
    let has_etag = found.record.etag.is_some() && named.e_tag.as_ref().map(ETag::value) == found.record.etag.as_deref();
    let has_checksum = found.record.checksum.as_ref().is_none_or(|checksum| {
        checksum_field!(named, checksum.algorithm).as_ref().is_none_or(|value| *value == checksum.value)
    });
    require!(has_etag && has_checksum, InvalidPart, "part {number} has another ETag or checksum");
    require!(
        is_last || found.size() >= PART_BYTES_MIN,
        EntityTooSmall,
        "part {number} is below 5 MiB, and not the last"
    );
    Ok(())
}

/// The record of the object that these parts make.
fn joined_record(upload: &Upload, parts: &[ObjectInode]) -> ObjectRecord {
    let etags: Vec<&str> = parts.iter().filter_map(|part| part.record.etag.as_deref()).collect();
    let sums: Vec<(&str, u64)> =
        parts.iter().filter_map(|part| Some((&*part.record.checksum.as_ref()?.value, part.size()))).collect();
    let runs: Vec<_> =
        parts.chunk_by(|one, next| one.size() == next.size()).map(|run| (run[0].size(), run.len())).collect();
    let UploadPlan { algorithm, is_composite, .. } = upload.plan;
    let keeps_sums = algorithm.is_some() && parts.len() <= PART_CHECKSUMS_MAX;
    ObjectRecord {
        etag: Some(etag_of_parts(&etags)),
        checksum: algorithm.map(|algorithm| ObjectChecksum::of_parts(algorithm, is_composite, &sums)),
        parts: if runs.len() <= PART_RUNS_MAX { runs } else { Vec::new() },
        part_checksums: sums.iter().filter(|_| keeps_sums).map(|(value, _)| (*value).to_owned()).collect(),
        upload: Some(upload.id.clone()),
        ..upload.entry.record.clone().without_content()
    }
}

/// Checks the size and the checksum that a completion states for the whole object.
fn check_whole(
    input: &CompleteMultipartUploadInput,
    parts: &[ObjectInode],
    record: &mut ObjectRecord,
) -> ApiResult<()> {
    let size: u64 = parts.iter().map(ObjectInode::size).sum();
    require!(
        input.mpu_object_size.is_none_or(|stated| stated as u64 == size),
        InvalidRequest,
        "the parts have {size} bytes"
    );
    for algorithm in Algorithm::ALL {
        let Some(stated) = checksum_field!(input, algorithm) else { continue };
        if record.checksum.is_none() {
            // The upload named no algorithm, but its parts may all have this one.
            let sums = parts.iter().map(|part| {
                let sum = part.record.checksum.as_ref().filter(|sum| sum.algorithm == algorithm)?;
                Some((&*sum.value, part.size()))
            });
            let sums = sums.collect::<Option<Vec<_>>>();
            record.checksum = sums.map(|sums| ObjectChecksum::of_parts(algorithm, stated.contains('-'), &sums));
        }
        let is_stated = |sum: &ObjectChecksum| sum.value == *stated || sum.value.split('-').next() == Some(stated);
        require!(
            record.checksum.as_ref().is_some_and(is_stated),
            BadDigest,
            "the parts have another {} checksum",
            algorithm.name()
        );
    }
    Ok(())
}

impl Requester {
    pub(super) async fn create_multipart_upload(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> Answer<CreateMultipartUploadOutput> {
        let S3Request { input: CreateMultipartUploadInput { bucket, key, .. }, headers, .. } = request;
        let target = WriteTarget::new(&bucket, &key, Conditions::default())?;
        require!(
            !target.key.is_directory,
            InvalidArgument,
            "a key that ends in a slash is a directory, and has no parts"
        );
        let algorithm = named_algorithm(&headers, "x-amz-checksum-algorithm")?;
        let is_composite = text(&headers, "x-amz-checksum-type")
            .map_or(algorithm != Some(Algorithm::Crc64nvme), |kind| kind == "COMPOSITE");
        let can_be_joined = is_composite || algorithm.is_some_and(|algorithm| algorithm.polynomial().is_some());
        require!(can_be_joined, InvalidRequest, "a checksum of the full object needs a CRC algorithm");
        let plan = UploadPlan { key: key.clone(), uid: self.user().uid, algorithm, is_composite, parts: None };
        let upload_id = Some(self.begin_upload(&target, &plan, &headers::new_record(&headers)?).await?);
        let mut response = xml_answer(CreateMultipartUploadOutput {
            bucket: Some(bucket),
            key: Some(key),
            upload_id,
            ..Default::default()
        })?;
        response.output.checksum_algorithm = algorithm.and_then(|algorithm| word(algorithm.name()));
        response.output.checksum_type = algorithm.and_then(|_| word(kind_name(is_composite)));
        Ok(response)
    }

    pub(super) async fn upload_part(&self, request: S3Request<UploadPartInput>) -> Answer<UploadPartOutput> {
        let S3Request { input, headers, trailing_headers, .. } = request;
        let (name, mut checksums) = (part_name(input.part_number)?, StatedChecksums::read(&headers, trailing_headers)?);
        let (upload, parts) = self.upload_with_parts(&input.bucket, &input.key, &input.upload_id).await?;
        if let Some(planned) = upload.plan.algorithm {
            let fits = *checksums.algorithm.get_or_insert(planned) == planned;
            require!(fits, InvalidRequest, "the upload was created for {} checksums", planned.name());
        }
        let (body, mut record) =
            (RequestBody { stream: input.body, length: input.content_length, checksums }, ObjectRecord::default());
        let size = body.size();
        let begin = async {
            self.check_room(&parts, size).await?;
            let begun = self.begin_draft(&parts_directory(&parts), None, None).await;
            unless(&[pando_types::Errno::ENOENT], begun)?.ok_or_else(no_such_upload)
        };
        let draft = self.receive(body, &mut record, begin).await?;
        self.put_part(&parts, &name, draft, &mut record).await?;
        answer(with_checksum!(
            UploadPartOutput { e_tag: record.etag.and_then(etag), ..Default::default() },
            record.checksum
        ))
    }

    pub(super) async fn complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> Answer<CompleteMultipartUploadOutput> {
        let S3Request { input, headers, uri, .. } = request;
        let target = WriteTarget::new(&input.bucket, &input.key, Conditions::read(&headers, ""))?;
        let bucket = self.bucket(&input.bucket).await?;
        let upload = self.upload(&bucket, &input.key, &input.upload_id).await;
        let named = named_parts(&input)?;
        let record = match (self.completed(&input, &named).await, &upload) {
            (Some(record), _) => record,
            (None, Ok(upload)) => match Box::pin(self.complete(&input, &named, (&bucket, upload), &target)).await {
                Ok(record) => record,
                // A repetition of this request may have been faster.
                Err(error) => self.completed(&input, &named).await.ok_or(error)?,
            },
            (None, Err(_)) => return Err(upload.err().unwrap_or_else(no_such_upload)),
        };
        if let Ok(upload) = upload {
            // The object exists. An upload that cannot be ended now expires.
            self.end_upload(&bucket, &upload).await.ok();
        }
        let output = CompleteMultipartUploadOutput {
            location: Some(uri.path().into()),
            bucket: Some(input.bucket.clone()),
            key: Some(input.key.clone()),
            e_tag: record.etag.and_then(etag),
            checksum_type: record.checksum.as_ref().and_then(|checksum| word(checksum.kind())),
            ..Default::default()
        };
        xml_answer(with_checksum!(output, record.checksum))
    }

    /// The record of the object, if this upload has made it of these parts.
    async fn completed(&self, input: &CompleteMultipartUploadInput, named: &[&CompletedPart]) -> Option<ObjectRecord> {
        let record = self.object(&input.bucket, &input.key, false).await.ok()?.record;
        let etags: Vec<&str> = named.iter().filter_map(|part| part.e_tag.as_ref()).map(ETag::value).collect();
        let is_same = record.upload.as_ref() == Some(&input.upload_id) && record.etag == Some(etag_of_parts(&etags));
        is_same.then_some(record)
    }

    async fn complete(
        &self,
        input: &CompleteMultipartUploadInput,
        named: &[&CompletedPart],
        (bucket, upload): (&ObjectInode, &Upload),
        target: &WriteTarget<'_>,
    ) -> ApiResult<ObjectRecord> {
        let names: Vec<_> =
            named.iter().map(|part| part_name(part.part_number.unwrap_or_default())).collect::<ApiResult<_>>()?;
        let directory = self.parts_of(bucket, upload).await?;
        let found = self.caller.lookup_all::<ObjectInode>(directory.attr.inode, names.clone()).await?;
        let mut parts = Vec::with_capacity(named.len());
        for (part, found) in named.iter().zip(found) {
            let missing = || refusal!(InvalidPart, "part {} was not uploaded", part.part_number.unwrap_or_default());
            let found = found.ok_or_else(missing)?;
            check_part(part, &found, parts.len() + 1 == named.len())?;
            // The user can move any file among the parts, also one that they may not read.
            self.check(&found, READ).await?;
            parts.push(found);
        }
        let mut record = joined_record(upload, &parts);
        check_whole(input, &parts, &mut record)?;
        let parts = UploadedParts { directory: &directory, names: &names, files: &parts };
        self.put(target, self.join_parts(target, &parts).await, &mut record).await?;
        Ok(record)
    }

    pub(super) async fn abort_multipart_upload(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> Answer<AbortMultipartUploadOutput> {
        let bucket = self.bucket(&request.input.bucket).await?;
        let upload = self.upload(&bucket, &request.input.key, &request.input.upload_id).await?;
        self.abandon_upload(&bucket, &upload).await?;
        answer(AbortMultipartUploadOutput::default())
    }

    pub(super) async fn list_parts(&self, request: S3Request<ListPartsInput>) -> Answer<ListPartsOutput> {
        let ListPartsInput { bucket, key, upload_id, max_parts, part_number_marker, .. } = request.input;
        let (upload, directory) = self.upload_with_parts(&bucket, &key, &upload_id).await?;
        let limit = page_size(max_parts, PAGE_MAX)?;
        let after = part_number_marker.and_then(|number| part_name(number.min(PARTS_MAX)).ok());
        let mut cursor = DirectoryCursor::new(&directory, after);
        let mut parts = Vec::new();
        while parts.len() <= limit {
            let Some(page) = self.next_page(&mut cursor).await? else { break };
            parts.extend(page.into_iter().filter_map(|(name, inode)| {
                let part_number = Some(str::from_utf8(name.as_bytes()).ok()?.parse().ok()?);
                let (e_tag, last_modified, size) =
                    (etag(self.etag(&inode)), Some(inode.modified()), Some(inode.size() as i64));
                Some(with_checksum!(
                    Part { part_number, e_tag, last_modified, size, ..Default::default() },
                    inode.record.checksum
                ))
            }));
        }
        let (is_truncated, algorithm) = (Some(parts.len() > limit), upload.plan.algorithm);
        parts.truncate(limit);
        xml_answer(ListPartsOutput {
            bucket: Some(bucket),
            key: Some(key),
            upload_id: Some(upload_id),
            checksum_algorithm: algorithm.and_then(|algorithm| word(algorithm.name())),
            checksum_type: algorithm.and_then(|_| word(kind_name(upload.plan.is_composite))),
            is_truncated,
            max_parts: Some(limit as i32),
            part_number_marker,
            next_part_number_marker: parts.last().and_then(|part| part.part_number),
            parts: Some(parts),
            owner: owner(upload.plan.uid),
            storage_class: word("STANDARD"),
            ..Default::default()
        })
    }
}
