//! The limits of the gateway, each with its reason.

use std::time::Duration;

/// Most open connections. For a further one, the oldest ends after its current request.
pub const CONNECTIONS_MAX: usize = 2048;
/// Most bodies that another thread hashes. Each holds about 2 MiB beside the file buffers. Further
/// ones keep the cores busy anyway, and are hashed where they are read.
pub const UPLOADS_MAX: usize = 16;
/// A signed chunk above this size needs one of [`LARGE_CHUNK_BODIES_MAX`] places. SDKs send less.
pub const SMALL_CHUNK_BYTES_MAX: u64 = 256 << 10;
/// Most bodies with larger signed chunks that are received at once.
pub const LARGE_CHUNK_BODIES_MAX: usize = 64;
/// Most lines that wait for the access log's disk. Further ones are dropped and counted.
pub const LOG_LINES_MAX: usize = 16 << 10;
/// A line of the access log has this much of a path: a bucket and the longest key.
pub const LOGGED_PATH_BYTES_MAX: usize = 1100;
/// Largest buffer of one connection, and so the most bytes in the headers of a request.
pub const CONNECTION_BUFFER_BYTES_MAX: usize = 256 << 10;
/// Most bytes of one read from a connection. hyper doubles a buffer that a read has filled, so this
/// keeps the buffers of an upload at 64 KiB each.
pub const SOCKET_READ_BYTES_MAX: u64 = 63 << 10;
/// A connection ends if it sends no headers, no part of a body, or takes no bytes for this long.
pub const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Requests may finish for this long after the gateway is told to stop.
pub const STOP_TIME_MAX: Duration = Duration::from_secs(10);
/// Most bytes of a refused request's body that are read, so that its client sees the answer.
pub const DRAINED_BYTES_MAX: usize = 32 << 20;
/// Largest XML body: a completion of 10,000 parts with checksums, or 1,000 long keys to delete.
pub const XML_BYTES_MAX: usize = 4 << 20;
/// Largest signed chunk of a body. It is held in memory until its signature is checked.
pub const SIGNED_CHUNK_BYTES_MAX: u64 = 16 << 20;
/// Longest validity of a presigned URL, as in S3: seven days.
pub const PRESIGNED_SECONDS_MAX: u64 = 7 * 24 * 3600;

/// A key is looked up again after this time, so that a revocation takes effect.
pub const KEY_AGE_MAX: Duration = Duration::from_secs(2);
/// Most cached keys, unknown ones included: twice the keys of a cluster.
pub const CACHED_KEYS_MAX: usize = 2 * pando_types::limits::ACCESS_KEYS_MAX;
/// The session of a tenant ends after this time without a request, so that the tenant can be
/// deleted. It is also the time between two searches for idle tenants.
pub const SESSION_IDLE_MAX: Duration = Duration::from_secs(5);
/// The client of a tenant, with its buffers, is dropped after this time without a request.
pub const TENANT_IDLE_MAX: Duration = Duration::from_secs(600);
/// Longest time between two searches for abandoned uploads.
pub const SWEEP_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// Objects up to this size are stored with their metadata, in one log entry.
pub const SMALL_OBJECT_BYTES_MAX: usize = 4 << 10;
/// The bytes that another thread hashes at once, while the next ones arrive.
pub const HASHED_BYTES: usize = 512 << 10;
/// Most deletions of one request in flight.
pub const DELETIONS_MAX: usize = 64;
/// Most attempts of an operation whose names other clients change at the same time.
pub const ATTEMPTS_MAX: usize = 32;
/// Most directories without files that a listing reads to find an object below a common prefix.
pub const SEARCHED_DIRECTORIES_MAX: usize = 64;
/// Most such searches of one listing in flight.
pub const SEARCHES_MAX: usize = 32;
/// From this size on, the quota is asked before a body is received.
pub const QUOTA_CHECK_BYTES_MIN: u64 = 1 << 20;

/// Most bytes of one PUT, part or copy, as in S3.
pub const REQUEST_BYTES_MAX: u64 = 5 << 30;
/// Longest key, as in S3.
pub const KEY_BYTES_MAX: usize = 1024;
/// Most entries in a page of a listing, and most keys in one deletion, as in S3.
pub const PAGE_MAX: usize = 1000;
/// Most buckets in a page, as in S3.
pub const BUCKETS_PER_PAGE_MAX: usize = 10_000;
/// Highest part number, as in S3.
pub const PARTS_MAX: i32 = 10_000;
/// Least size of each part but the last, as in S3.
pub const PART_BYTES_MIN: u64 = 5 << 20;
/// Most runs of equal part sizes that an object remembers. Its record must fit in an attribute.
pub const PART_RUNS_MAX: usize = 1000;
/// Most parts whose checksums an object remembers, for the same reason.
pub const PART_CHECKSUMS_MAX: usize = 256;
/// Most unfinished uploads of a bucket that a listing sorts.
pub const LISTED_UPLOADS_MAX: usize = 100_000;
/// Most bytes of user metadata and content headers, as for all headers in S3.
pub const METADATA_BYTES_MAX: usize = 8 << 10;
/// Most tags of an object, as in S3.
pub const OBJECT_TAGS_MAX: usize = 10;
/// Most tags of a bucket, as in S3.
pub const BUCKET_TAGS_MAX: usize = 50;
/// Most characters in the key and in the value of a tag, as in S3.
pub const TAG_CHARACTERS_MAX: (usize, usize) = (128, 256);
/// Deepest tree of empty directories that is removed with its bucket. Each level takes stack.
pub const EMPTY_DEPTH_MAX: usize = 64;
