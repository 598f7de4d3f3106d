//! The operations of S3: connects `s3s` to the keys, and each operation to its method.
//!
//! Not here: what objects are as files (`store`), and what is refused before `s3s` sees it
//! (`wire`).

mod buckets;
mod copy;
mod listings;
mod multipart;
mod objects;
mod properties;

use std::sync::Arc;

use async_trait::async_trait;
use http::{Extensions, HeaderMap, Method, Uri};
use percent_encoding::percent_decode_str;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::dto::*;
use s3s::route::S3Route;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, S3, S3Error, S3ErrorCode, S3Request, S3Response, S3Result, xml};

use crate::access::AccessKeys;
use crate::error::{ApiResult, refusal, require};
use crate::headers::unparsable::{self, VerifiedRequest};
use crate::headers::{query_pairs, text};
use crate::limits::XML_BYTES_MAX;
use crate::store::Requester;
use crate::xml_body::{XmlAnswer, XmlBody};

/// The operations that a public ACL can open to requests without a signature.
const PUBLIC_OPERATIONS: [&str; 7] =
    ["GetObject", "HeadObject", "HeadBucket", "ListObjects", "ListObjectsV2", "PutObject", "DeleteObject"];

type Answer<T> = ApiResult<S3Response<T>>;

fn answer<T>(output: T) -> Answer<T> {
    Ok(S3Response::new(output))
}

/// Answers with a document that has keys or other text of users. `s3s` would fail on a control
/// character in it, so it gets an empty output. The fields that are headers are not sent.
fn xml_answer<T: xml::Serialize + Default>(output: T) -> Answer<T> {
    let mut bytes = Vec::new();
    let mut serializer = xml::Serializer::new(&mut bytes);
    let written = serializer.decl().and_then(|()| output.serialize(&mut serializer));
    written.map_err(|error| refusal!(InternalError, "{error}"))?;
    let mut response = S3Response::new(T::default());
    response.extensions.insert(XmlAnswer(bytes));
    Ok(response)
}

fn owner(uid: u32) -> Option<Owner> {
    Some(Owner { id: Some(uid.to_string()), display_name: Some(uid.to_string()) })
}

fn etag(value: impl Into<String>) -> Option<ETag> {
    Some(ETag::Strong(value.into()))
}

/// A value of one of the enumerations of `s3s`.
fn word<T: From<String>>(text: &str) -> Option<T> {
    Some(text.to_owned().into())
}

/// The size of a page, from the number that a request asks for.
fn page_size(wanted: Option<i32>, most: usize) -> ApiResult<usize> {
    let wanted = wanted.map_or(Ok(most), usize::try_from);
    Ok(wanted.map_err(|_| refusal!(InvalidArgument, "the size of a page cannot be negative"))?.min(most))
}

#[derive(Clone)]
struct Api(Arc<AccessKeys>);

/// `url_headers` names the headers that need no signature of their own, because the URL has them.
pub(crate) fn service(keys: Arc<AccessKeys>, url_headers: Vec<String>) -> S3Service {
    let api = Api(keys);
    let routes = Routes { api: api.clone(), plain: builder(api.clone(), Vec::new()).build() };
    let mut builder = builder(api, url_headers);
    builder.set_route(routes);
    builder.build()
}

fn builder(api: Api, url_headers: Vec<String>) -> S3ServiceBuilder {
    let mut config = S3Config::default();
    config.xml_max_body_size = XML_BYTES_MAX;
    config.unsigned_amz_header_allowlist = url_headers;
    // `x-id` could select another operation than the one that the guard has checked.
    config.operation_id_routing = false;
    // `store` checks the size of an upload, also of one that passes through `Routes`.
    config.put_object_max_size = None;
    config.custom_route_max_body_size = None;
    config.normalize_content_length = false;
    let mut builder = S3ServiceBuilder::new(api.clone());
    builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
    builder.set_auth(api.clone());
    builder.set_access(api);
    builder
}

impl Api {
    async fn requester<T>(&self, request: &S3Request<T>) -> ApiResult<Arc<Requester>>
    where
        T: Sync,
    {
        if let Some(body) = request.extensions.get::<XmlBody>() {
            body.check(&request.headers)?;
        }
        let requester = self.0.requester(request.credentials.as_ref().map(|signer| &*signer.access_key)).await?;
        if let Some(owner) = text(&request.headers, "x-amz-expected-bucket-owner") {
            Box::pin(requester.check_bucket_owner(request.uri.path(), owner)).await?;
        }
        if let Some(owner) = text(&request.headers, "x-amz-source-expected-bucket-owner") {
            let source = text(&request.headers, "x-amz-copy-source").unwrap_or_default();
            Box::pin(requester.check_bucket_owner(source, owner)).await?;
        }
        Ok(requester)
    }
}

impl Requester {
    /// The owner of a bucket is the uid of its directory. `path` is an encoded `BUCKET/KEY`.
    async fn check_bucket_owner(&self, path: &str, expected: &str) -> ApiResult<()> {
        let path = percent_decode_str(path).decode_utf8_lossy();
        let bucket = self.bucket(path.trim_start_matches('/').split('/').next().unwrap_or_default()).await?;
        let is_owner = expected.parse() == Ok(bucket.attr.uid);
        require!(is_owner, AccessDenied, "the bucket has another owner than the request expects");
        Ok(())
    }
}

#[async_trait]
impl S3Auth for Api {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        Ok(self.0.secret(access_key).await?)
    }
}

#[async_trait]
impl S3Access for Api {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let may_be_public = self.0.config.allow_public && PUBLIC_OPERATIONS.contains(&context.s3_op().name());
        let is_verified = context.extensions_mut().get().is_some_and(VerifiedRequest::is_signed);
        let is_signed = context.credentials().is_some() || is_verified;
        require!(is_signed || may_be_public, AccessDenied, "sign the request with an access key");
        Ok(())
    }
}

/// Takes the requests that `s3s` cannot parse, after it has checked their signatures.
struct Routes {
    api: Api,
    /// The same service without these routes.
    plain: S3Service,
}

fn is_rename(method: &Method, uri: &Uri) -> bool {
    method == Method::PUT && query_pairs(uri.query().unwrap_or_default()).any(|(name, _)| name == "renameObject")
}

/// `s3s` checks the bucket's name and the key's length only if no route takes the request.
fn has_valid_path(uri: &Uri) -> bool {
    s3s::path::parse_path_style(&percent_decode_str(uri.path()).decode_utf8_lossy()).is_ok()
}

#[async_trait]
impl S3Route for Routes {
    fn is_match(&self, method: &Method, uri: &Uri, headers: &HeaderMap, _: &mut Extensions) -> bool {
        (is_rename(method, uri) || unparsable::is_in(uri, headers)) && has_valid_path(uri)
    }

    /// The plain service checks the other requests.
    async fn check_access(&self, request: &mut S3Request<Body>) -> S3Result<()> {
        let is_allowed = request.credentials.is_some() || !is_rename(&request.method, &request.uri);
        require!(is_allowed, AccessDenied, "sign the request with an access key");
        Ok(())
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        if is_rename(&request.method, &request.uri) {
            let request = request.map_input(drop);
            self.api.requester(&request).await?.rename_object(&request).await?;
            return Ok(S3Response::new(Body::empty()));
        }
        let response = self.plain.call(unparsable::set_aside(request)?).await;
        let (head, output) = response.map_err(|_| S3Error::new(S3ErrorCode::InternalError))?.into_parts();
        Ok(S3Response { output, status: Some(head.status), headers: head.headers, extensions: head.extensions })
    }
}

/// Hands each operation to the method of [`Requester`] with the same name.
macro_rules! operations {
    ($($name:ident($input:ident) -> $output:ident;)*) => {
        #[async_trait]
        impl S3 for Api {
            $(async fn $name(&self, request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                let request = unparsable::restore(request);
                Ok(self.requester(&request).await?.$name(request).await?)
            })*
        }
    };
}

operations! {
    abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput;
    complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput;
    copy_object(CopyObjectInput) -> CopyObjectOutput;
    create_bucket(CreateBucketInput) -> CreateBucketOutput;
    create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput;
    delete_bucket(DeleteBucketInput) -> DeleteBucketOutput;
    delete_bucket_tagging(DeleteBucketTaggingInput) -> DeleteBucketTaggingOutput;
    delete_object(DeleteObjectInput) -> DeleteObjectOutput;
    delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput;
    delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput;
    get_bucket_acl(GetBucketAclInput) -> GetBucketAclOutput;
    get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput;
    get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput;
    get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput;
    get_object(GetObjectInput) -> GetObjectOutput;
    get_object_acl(GetObjectAclInput) -> GetObjectAclOutput;
    get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput;
    get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput;
    head_bucket(HeadBucketInput) -> HeadBucketOutput;
    head_object(HeadObjectInput) -> HeadObjectOutput;
    list_buckets(ListBucketsInput) -> ListBucketsOutput;
    list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput;
    list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput;
    list_objects(ListObjectsInput) -> ListObjectsOutput;
    list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output;
    list_parts(ListPartsInput) -> ListPartsOutput;
    put_bucket_acl(PutBucketAclInput) -> PutBucketAclOutput;
    put_bucket_tagging(PutBucketTaggingInput) -> PutBucketTaggingOutput;
    put_object(PutObjectInput) -> PutObjectOutput;
    put_object_acl(PutObjectAclInput) -> PutObjectAclOutput;
    put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput;
    upload_part(UploadPartInput) -> UploadPartOutput;
    upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput;
}
