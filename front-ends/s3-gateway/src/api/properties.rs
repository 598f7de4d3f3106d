//! The tags and the canned ACLs of buckets and objects.
//!
//! Tags need the permissions of a `user.` attribute. Only the owner and root change an ACL.

use http::{HeaderMap, StatusCode};
use pando_client::permission::{self, READ};
use s3s::S3Request;
use s3s::dto::*;

use super::{Answer, answer, owner, word, xml_answer};
use crate::error::{ApiError, ApiResult, require};
use crate::headers::{checked_tags, public_access};
use crate::limits::{BUCKET_TAGS_MAX, OBJECT_TAGS_MAX};
use crate::record::{ObjectInode, ObjectRecord, PublicAccess};
use crate::store::Requester;

const EVERYBODY: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
const MODE_OTHERS_WRITE: u32 = 0o002;

fn tag_set(inode: ObjectInode) -> Vec<Tag> {
    inode.record.tags.into_iter().map(|(key, value)| Tag { key: Some(key), value: Some(value) }).collect()
}

fn grants(inode: &ObjectInode) -> Option<Vec<Grant>> {
    let grant = |kind: &str, id: Option<String>, uri, permission| {
        let grantee = Grantee { type_: kind.to_owned().into(), display_name: id.clone(), id, uri, email_address: None };
        Grant { grantee: Some(grantee), permission: word(permission) }
    };
    let public = [(PublicAccess::Read, "READ"), (PublicAccess::Write, "WRITE")].into_iter();
    let public = public
        .filter(|(level, _)| inode.record.public >= *level)
        .map(|(_, name)| grant("Group", None, word(EVERYBODY), name));
    Some(public.chain([grant("CanonicalUser", Some(inode.attr.uid.to_string()), None, "FULL_CONTROL")]).collect())
}

fn canned_acl(headers: &HeaderMap) -> ApiResult<PublicAccess> {
    require!(
        headers.contains_key("x-amz-acl"),
        NotImplemented,
        "give a canned ACL, or set file permissions on a mount"
    );
    public_access(headers)
}

impl Requester {
    async fn set_tags(&self, inode: ObjectInode, tags: Vec<Tag>, count_max: usize) -> ApiResult<()> {
        let pairs = tags.into_iter().map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default()));
        let tags = checked_tags(pairs, count_max)?;
        self.check(&inode, permission::write_xattr_access(self.user(), &inode.attr, b"user.tags")?).await?;
        Ok(self.set_record(inode.attr.inode, &ObjectRecord { tags, ..inode.record }).await?)
    }

    /// A bucket that everybody may write to also gets that file permission, and loses it again.
    pub(super) async fn set_public(&self, inode: ObjectInode, public: PublicAccess) -> ApiResult<()> {
        require!(
            self.user().is_root() || self.user().uid == inode.attr.uid,
            AccessDenied,
            "only the owner changes an ACL"
        );
        let was_writable = inode.record.public == PublicAccess::Write;
        self.set_record(inode.attr.inode, &ObjectRecord { public, ..inode.record.clone() }).await?;
        if inode.is_directory() && !inode.is_directory_object() && was_writable != (public == PublicAccess::Write) {
            let mode =
                if was_writable { inode.attr.mode & !MODE_OTHERS_WRITE } else { inode.attr.mode | MODE_OTHERS_WRITE };
            self.caller.chmod(&inode.attr, mode).await?;
        }
        Ok(())
    }

    async fn readable_bucket(&self, name: &str) -> ApiResult<ObjectInode> {
        let bucket = self.bucket(name).await?;
        self.check(&bucket, READ).await?;
        Ok(bucket)
    }

    pub(super) async fn get_object_tagging(
        &self,
        request: S3Request<GetObjectTaggingInput>,
    ) -> Answer<GetObjectTaggingOutput> {
        let object = self.readable_object(&request.input.bucket, &request.input.key).await?;
        xml_answer(GetObjectTaggingOutput { tag_set: tag_set(object), version_id: None })
    }

    pub(super) async fn put_object_tagging(
        &self,
        request: S3Request<PutObjectTaggingInput>,
    ) -> Answer<PutObjectTaggingOutput> {
        let PutObjectTaggingInput { bucket, key, tagging, .. } = request.input;
        self.set_tags(self.object(&bucket, &key, false).await?, tagging.tag_set, OBJECT_TAGS_MAX).await?;
        answer(PutObjectTaggingOutput::default())
    }

    pub(super) async fn delete_object_tagging(
        &self,
        request: S3Request<DeleteObjectTaggingInput>,
    ) -> Answer<DeleteObjectTaggingOutput> {
        self.set_tags(self.object(&request.input.bucket, &request.input.key, false).await?, Vec::new(), 0).await?;
        answer(DeleteObjectTaggingOutput::default())
    }

    pub(super) async fn get_bucket_tagging(
        &self,
        request: S3Request<GetBucketTaggingInput>,
    ) -> Answer<GetBucketTaggingOutput> {
        let tag_set = tag_set(self.readable_bucket(&request.input.bucket).await?);
        if tag_set.is_empty() {
            return Err(ApiError::custom(StatusCode::NOT_FOUND, "NoSuchTagSet", "the bucket has no tags"));
        }
        xml_answer(GetBucketTaggingOutput { tag_set })
    }

    pub(super) async fn put_bucket_tagging(
        &self,
        request: S3Request<PutBucketTaggingInput>,
    ) -> Answer<PutBucketTaggingOutput> {
        self.set_tags(self.bucket(&request.input.bucket).await?, request.input.tagging.tag_set, BUCKET_TAGS_MAX)
            .await?;
        answer(PutBucketTaggingOutput::default())
    }

    pub(super) async fn delete_bucket_tagging(
        &self,
        request: S3Request<DeleteBucketTaggingInput>,
    ) -> Answer<DeleteBucketTaggingOutput> {
        self.set_tags(self.bucket(&request.input.bucket).await?, Vec::new(), 0).await?;
        answer(DeleteBucketTaggingOutput::default())
    }

    pub(super) async fn get_object_acl(&self, request: S3Request<GetObjectAclInput>) -> Answer<GetObjectAclOutput> {
        let object = self.object(&request.input.bucket, &request.input.key, false).await?;
        answer(GetObjectAclOutput { grants: grants(&object), owner: owner(object.attr.uid), ..Default::default() })
    }

    pub(super) async fn put_object_acl(&self, request: S3Request<PutObjectAclInput>) -> Answer<PutObjectAclOutput> {
        let object = self.object(&request.input.bucket, &request.input.key, false).await?;
        self.set_public(object, canned_acl(&request.headers)?).await?;
        answer(PutObjectAclOutput::default())
    }

    pub(super) async fn get_bucket_acl(&self, request: S3Request<GetBucketAclInput>) -> Answer<GetBucketAclOutput> {
        let bucket = self.bucket(&request.input.bucket).await?;
        answer(GetBucketAclOutput { grants: grants(&bucket), owner: owner(bucket.attr.uid) })
    }

    pub(super) async fn put_bucket_acl(&self, request: S3Request<PutBucketAclInput>) -> Answer<PutBucketAclOutput> {
        self.set_public(self.bucket(&request.input.bucket).await?, canned_acl(&request.headers)?).await?;
        answer(PutBucketAclOutput::default())
    }
}
