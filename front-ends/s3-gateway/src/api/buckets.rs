//! Creates, finds, lists and deletes buckets: the directories in a key's root.

use pando_client::permission::{EXECUTE, READ};
use pando_client::user_view::LookedUp;
use pando_types::{Errno, FileName};
use s3s::S3Request;
use s3s::dto::*;

use super::{Answer, answer, owner, page_size, word, xml_answer};
use crate::error::{refusal, require, unless};
use crate::headers::public_access;
use crate::key::segment;
use crate::limits::{BUCKETS_PER_PAGE_MAX, KEY_BYTES_MAX};
use crate::record::{ObjectRecord, PublicAccess, s3_time};
use crate::store::{DirectoryCursor, Requester};
use crate::xml_body::XmlBody;

/// The region of clients that name none.
const DEFAULT_REGION: &str = "us-east-1";

impl Requester {
    pub(super) async fn create_bucket(&self, request: S3Request<CreateBucketInput>) -> Answer<CreateBucketOutput> {
        let has_tags = request.extensions.get::<XmlBody>().is_some_and(|body| body.contains("<Tag>"));
        require!(!has_tags, NotImplemented, "create the bucket without tags, and add them afterwards");
        let CreateBucketInput { bucket, create_bucket_configuration: configuration, .. } = request.input;
        let location = configuration.and_then(|given| given.location_constraint).map(|name| name.as_str().to_owned());
        let location = location.filter(|name| !name.is_empty());
        let is_served =
            |name: &String| name.len() <= KEY_BYTES_MAX && self.config.region.as_ref().is_none_or(|own| own == name);
        require!(
            location.as_ref().is_none_or(is_served),
            InvalidLocationConstraint,
            "the gateway serves another region"
        );
        let (public, record) = (public_access(&request.headers)?, ObjectRecord { location, ..ObjectRecord::default() });
        let root = self.caller.writable(self.root.found()).await?;
        match unless(&[Errno::EEXIST], self.mkdir(&root, &segment(&bucket)?, record).await)? {
            Some(made) if public != PublicAccess::None => self.set_public(made, public).await?,
            Some(_) => {}
            // As in the default region of S3, the owner may create a bucket again.
            None => match self.bucket(&bucket).await {
                Ok(old) if old.attr.uid == self.user().uid || self.user().is_root() => {}
                _ => return Err(refusal!(BucketAlreadyExists, "the name is taken; choose another")),
            },
        }
        answer(CreateBucketOutput { location: Some(format!("/{bucket}")), bucket_arn: None })
    }

    pub(super) async fn delete_bucket(&self, request: S3Request<DeleteBucketInput>) -> Answer<DeleteBucketOutput> {
        self.remove_bucket(&request.input.bucket).await?;
        answer(DeleteBucketOutput {})
    }

    pub(super) async fn head_bucket(&self, request: S3Request<HeadBucketInput>) -> Answer<HeadBucketOutput> {
        let bucket = self.bucket(&request.input.bucket).await?;
        self.check_public(&bucket, PublicAccess::Read)?;
        self.check(&bucket, EXECUTE).await?;
        let region = self.config.region.as_deref().or(bucket.record.location.as_deref()).unwrap_or(DEFAULT_REGION);
        answer(HeadBucketOutput { bucket_region: word(region), ..Default::default() })
    }

    pub(super) async fn get_bucket_location(
        &self,
        request: S3Request<GetBucketLocationInput>,
    ) -> Answer<GetBucketLocationOutput> {
        let location = self.bucket(&request.input.bucket).await?.record.location;
        let region = self.config.region.clone().or(location).filter(|region| region != DEFAULT_REGION);
        xml_answer(GetBucketLocationOutput { location_constraint: region.map(Into::into) })
    }

    pub(super) async fn get_bucket_versioning(
        &self,
        request: S3Request<GetBucketVersioningInput>,
    ) -> Answer<GetBucketVersioningOutput> {
        self.bucket(&request.input.bucket).await?;
        answer(GetBucketVersioningOutput::default())
    }

    pub(super) async fn list_buckets(&self, request: S3Request<ListBucketsInput>) -> Answer<ListBucketsOutput> {
        let ListBucketsInput { prefix, continuation_token, max_buckets, .. } = request.input;
        self.check(&self.root, READ | EXECUTE).await?;
        let limit = page_size(max_buckets, BUCKETS_PER_PAGE_MAX)?;
        let after = continuation_token.and_then(|name| FileName::new(name.as_bytes()).ok());
        let (mut cursor, mut buckets) = (DirectoryCursor::new(&self.root, after), Vec::new());
        while buckets.len() <= limit {
            let Some(page) = self.next_page(&mut cursor).await? else { break };
            for (name, inode) in page {
                let name = String::from_utf8_lossy(name.as_bytes());
                if inode.is_directory()
                    && s3s::path::check_bucket_name(&name)
                    && name.starts_with(prefix.as_deref().unwrap_or_default())
                {
                    // Only creation and `utimensat` set the atime.
                    buckets.push(Bucket {
                        name: word(&name),
                        creation_date: Some(s3_time(inode.attr.atime)),
                        ..Default::default()
                    });
                }
            }
        }
        let is_truncated = buckets.len() > limit;
        buckets.truncate(limit);
        let continuation_token = buckets.last().filter(|_| is_truncated).and_then(|bucket| bucket.name.clone());
        xml_answer(ListBucketsOutput {
            buckets: Some(buckets),
            continuation_token,
            owner: owner(self.user().uid),
            prefix,
        })
    }
}
