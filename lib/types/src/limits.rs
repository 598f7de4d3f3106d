//! The limits of Pando, each with its reason.

/// Longest file name, in bytes (POSIX NAME_MAX on Linux).
pub const NAME_BYTES_MAX: usize = 255;
/// Longest symbolic link target, in bytes (PATH_MAX less its NUL).
pub const SYMLINK_BYTES_MAX: usize = 4095;
/// The longest path of the path API: `PATH_MAX` of Linux without the final NUL.
pub const PATH_BYTES_MAX: usize = 4095;
/// The most symlinks that resolving one path follows: `MAXSYMLINKS` of Linux.
pub const SYMLINKS_PER_PATH_MAX: usize = 40;
/// Longest name of an extended attribute, in bytes (XATTR_NAME_MAX).
pub const XATTR_NAME_BYTES_MAX: usize = 255;
/// Largest value of an extended attribute, in bytes (XATTR_SIZE_MAX).
pub const XATTR_VALUE_BYTES_MAX: usize = 65536;
/// Most extended attributes of an inode: their names always fit in XATTR_LIST_MAX.
pub const XATTRS_PER_INODE_MAX: usize = 256;
/// Most hard links to one inode (as on ext4).
pub const LINKS_MAX: u32 = 65_000;
/// Most subdirectories of a directory: their number is part of its link count.
pub const SUBDIRECTORIES_MAX: u32 = 1 << 31;
/// Most ancestors that a rename visits in its cycle check; beyond that it fails with ELOOP. Far
/// deeper than PATH_MAX allows.
pub const ANCESTORS_PER_RENAME_MAX: usize = 65_536;
/// Largest file, in bytes: 2^63-1 is what the system calls can express (loff_t).
pub const FILE_BYTES_MAX: u64 = i64::MAX as u64;

/// Largest file whose bytes can be committed in its inode. That is durable after one log write,
/// while an object needs several writes.
pub const INLINE_BYTES_MAX: usize = 16 << 10;
/// Largest file whose bytes stay in its inode. Larger files move to a shared segment soon after
/// their commit.
pub const INLINE_BYTES_KEPT_MAX: usize = 4096;
/// Most file bytes in a segment that travels through the log. More would take a tenth of the time
/// of an upload there, and hold up the other commands of their entry.
pub const LOGGED_DATA_BYTES_MAX: usize = 512 << 10;
/// Largest such segment, with its footer.
pub const LOGGED_BYTES_MAX: usize = LOGGED_DATA_BYTES_MAX + (32 << 10);
/// Bytes under one CRC32C in a segment.
pub const CHECKSUM_BLOCK_BYTES: usize = 64 << 10;
/// Largest segment, in bytes of data.
pub const SEGMENT_BYTES_MAX: usize = 16 << 20;
/// Most runs of file bytes in one segment: its extents fit in one commit.
pub const OWNERS_PER_SEGMENT_MAX: usize = EXTENTS_PER_COMMIT_MAX;
/// Bytes of segment checksums that a store caches: enough for about 7,000 of the largest segments.
pub const FOOTER_CACHE_BYTES: usize = 8 << 20;
/// Most concurrent requests to a bucket on a machine with up to 32 cores; further ones wait. Their
/// sockets stay within the usual limit of 1,024 descriptors.
pub const STORE_REQUESTS_MAX: usize = 512;
/// Most concurrent requests to a directory. Each takes a thread.
pub const DIRECTORY_REQUESTS_MAX: usize = 128;
/// The lowest concurrency while the store reports overload: one long upload must not block reads.
pub const STORE_REQUESTS_MIN: usize = 4;
/// Largest file of CA certificates for the object store; many times a system's whole bundle.
pub const CA_BUNDLE_BYTES_MAX: usize = 8 << 20;
/// Most disk space that a server holds back for a start on a full disk: enough to recover its log
/// and to flush its state once.
pub const RESERVE_FILE_BYTES_MAX: u64 = 128 << 20;
/// Days before a certificate expires from which Pando warns: longer than a vacation.
pub const CERTIFICATE_WARNING_DAYS: u64 = 30;
/// Segment size for the first [`SMALL_BLOCKS_UNTIL`] bytes of a file and for random writers.
pub const BLOCK_BYTES_SMALL: usize = 4 << 20;
/// Segment size of a stream beyond [`SMALL_BLOCKS_UNTIL`].
pub const BLOCK_BYTES_LARGE: usize = 16 << 20;
/// File offset from which large blocks are used.
pub const SMALL_BLOCKS_UNTIL: u64 = 64 << 20;
/// Files up to this size share segments with others that are closed at the same time.
pub const PACKED_FILE_BYTES_MAX: usize = 1 << 20;

/// Most commands in one log entry: enough to amortize an fsync, small enough to apply in a
/// millisecond or two.
pub const COMMANDS_PER_ENTRY_MAX: usize = 256;
/// Most bytes of commands in one log entry; one command always fits.
pub const ENTRY_BYTES_MAX: usize = 4 << 20;
/// Most commands that wait for a log entry; further ones are answered `Throttled`.
pub const PROPOSALS_QUEUED_MAX: usize = 8192;
/// Log lines about slow operations a minute: at most 12 MB a day, however long an outage lasts.
pub const SLOW_LINES_PER_MINUTE_MAX: u32 = 60;
/// Most bytes of commands that wait for a log entry.
pub const PROPOSAL_BYTES_QUEUED_MAX: usize = 64 << 20;
/// Most effects that wait for the leader's collectors; further ones are dropped, and found again by
/// the next scan.
pub const EFFECTS_QUEUED_MAX: usize = 16 << 10;
/// Most inodes in one release of orphans.
pub const INODES_PER_RELEASE_MAX: usize = 4096;
/// Most segments in one request or command.
pub const SEGMENTS_PER_REQUEST_MAX: usize = 1000;
/// Most files in one commit command.
pub const FILES_PER_COMMIT_MAX: usize = 1024;
/// Most extents in one commit command; a client splits larger commits.
pub const EXTENTS_PER_COMMIT_MAX: usize = 16 << 10;
/// Most extents in one answer.
pub const EXTENTS_PER_PAGE_MAX: usize = 8 << 10;
/// Most entries in one readdir answer.
pub const DIR_ENTRIES_PER_PAGE_MAX: usize = 1024;
/// A directory with more entries is fragmented if there are several shards. A shard can create ten
/// times as many within minutes, and this many move to fragments in a second or two.
pub const DIR_ENTRIES_WHOLE_MAX: u64 = 64 << 10;
/// A directory is fragmented when several clients create this many names a second in it. This is
/// far below a shard's capacity, and far above clients that create a few files each.
pub const DIR_CREATES_PER_SECOND_WHOLE_MAX: u32 = 2000;
/// Fragments of a directory: enough to spread its load, few enough for a listing to read all.
pub const FRAGMENTS_PER_DIRECTORY: usize = 16;
/// Names that move to fragments in one batch; changes to them wait meanwhile. Such an entry is
/// applied in a millisecond or two.
pub const NAMES_PER_MOVE: usize = 512;
/// A quiet directory with at most this many names loses its fragments, in one change.
pub const NAMES_PER_UNFRAGMENT_MAX: usize = 256;
/// Most inodes whose records one reclaim command removes.
pub const INODES_PER_RECLAIM_MAX: usize = 256;
/// Most extents that one reclaim command removes. An inode with more stays an orphan.
pub const EXTENTS_PER_RECLAIM_MAX: usize = 4096;
/// Most unacknowledged operations of a session, and so the most replies stored for it.
pub const SESSION_WINDOW_OPS: u64 = 1024;
/// How long a shard keeps the replies of an expired session: twice an outage of a day.
pub const REPLIES_KEPT_SECONDS: u64 = 48 * 3600;
/// The default for the most open sessions of a shard: clients are mounts, and each may keep a dedup
/// record of [`SESSION_WINDOW_OPS`] replies.
pub const SESSIONS_MAX: usize = 50_000;
/// The part of them that one tenant can have, so that it cannot keep the others from mounting.
pub const SESSIONS_PER_TENANT_MAX: usize = SESSIONS_MAX / 4;
/// Most revoked certificates. They are part of the table of projects, at 26 bytes each.
pub const REVOKED_CERTIFICATES_MAX: usize = 4096;
/// Evicted sessions that are remembered. The client of an older one only sees its session expire.
pub const EVICTED_SESSIONS_MAX: usize = 256;
/// Longest host name that a client states, in bytes (HOST_NAME_MAX of Linux).
pub const HOST_NAME_BYTES_MAX: usize = 64;
/// Unfinished comparisons of snapshots whose position a node remembers, for each tenant.
pub const CHANGE_CURSORS_PER_TENANT_MAX: usize = 64;
/// Most sessions that have staged segments at the same time.
pub const STAGED_SESSIONS_MAX: usize = 4096;
/// Most sessions that are remembered for lost staged segments, at feature level 3.
pub const LOST_SESSIONS_MAX: usize = 1024;
/// Longest description of a staging folder, in bytes.
pub const STAGED_PLACE_BYTES_MAX: usize = 255;
/// Most changes in one delivery from a delegated directory: enough to fill a log entry.
pub const CHANGES_PER_DELIVERY_MAX: usize = 1024;
/// Most inode ids in one reservation. Unused ids are lost, but a slot has 2^44.
pub const INODES_PER_RESERVE_MAX: u32 = 4096;
/// Most ranges of reserved ids in a delegation: the current one, and those of undelivered files.
pub const RESERVES_PER_DIRECTORY_MAX: usize = 16;
/// Most file locks that a shard stores for one file. Each change rewrites all of them.
pub const LOCKS_PER_FILE_MAX: usize = 4096;
/// A delegation expires after this time without contact. The client then stops using it, and the
/// leader stops waiting for the client.
pub const DELEGATION_TTL_MS: u64 = 3_000;
/// Most snapshots in a cluster. Every shard rewrites the list, 20 bytes each, when it changes.
pub const SNAPSHOTS_MAX: usize = 8192;
/// Most snapshots made by one ordinary user: it takes 16 users to exhaust the users' share.
pub const SNAPSHOTS_PER_USER_MAX: usize = 256;
/// Most snapshots made by all ordinary users together; the rest is for root and schedules.
pub const USER_SNAPSHOTS_MAX: usize = SNAPSHOTS_MAX / 2;
/// The last free snapshots, which ordinary users cannot take: clone and restore need one each.
pub const SNAPSHOTS_RESERVED: usize = 256;
/// Deepest path inside a snapshot whose permissions a client caches; deeper ones are read again.
pub const CACHED_SNAPSHOT_ANCESTORS_MAX: usize = 32;
/// Most names in `.snap` directories that a mount caches, each for a second.
pub const CACHED_SNAPSHOT_NAMES_MAX: usize = 1024;
/// Most snapshot schedules in a cluster. Each keeps at least one snapshot.
pub const SCHEDULES_MAX: usize = 1024;
/// Longest name of a schedule, in bytes. Its snapshots' names add up to 20 for the time.
pub const SCHEDULE_NAME_BYTES_MAX: usize = 200;
/// Most projects in a cluster. Every shard rewrites the table, 50 bytes each, when it changes.
pub const PROJECTS_MAX: usize = 4096;
/// The last free projects, which only moves of trees between projects can take.
pub const PROJECTS_RESERVED: usize = 256;
/// Deepest nesting of projects. Each level adds a check to every create and commit.
pub const PROJECT_DEPTH_MAX: usize = 32;
/// Longest name of a tenant, in bytes: one label of a DNS name.
pub const TENANT_NAME_BYTES_MAX: usize = 63;
/// Highest weight of a QoS policy.
pub const QOS_WEIGHT_MAX: u32 = 1000;
/// Most requests that wait in one queue of a shard's scheduler; further ones are held back. It is
/// below [`REQUESTS_PER_CONNECTION_MAX`], so that a limited client's polls are still read.
pub const REQUESTS_PER_QUEUE_MAX: usize = 512;
/// Most batches of operations that a node asks for at once. The others are asked for next.
pub const OPERATIONS_WANTS_MAX: usize = 16 << 10;
/// The length of one sample of `pando top --cluster`: half of a node's wait for another node.
pub const ACTIVITY_SAMPLE_MS: u64 = 1000;
/// Most samples that a node takes at the same time. Each costs every request a microsecond.
pub const ACTIVITY_SAMPLES_MAX: usize = 8;
/// Most clients, and most directories, in a sample.
pub const BUSIEST_MAX: usize = 100;
/// Most tenants and directories with series of their own in a server's metrics.
pub const PROJECTS_IN_METRICS_MAX: usize = 256;
/// A client gets its share of a byte limit for this long at a time: four requests a second.
pub const BANDWIDTH_GRANT_MS: u64 = 250;
/// Most files in one clone command: one page of a directory.
pub const FILES_PER_CLONE_MAX: usize = DIR_ENTRIES_PER_PAGE_MAX;
/// Most entries that one command removes from a detached directory: a millisecond or two of work.
pub const ENTRIES_PER_PURGE_MAX: usize = 256;
/// Most extents that move into one new segment.
pub const EXTENTS_PER_REPACK_MAX: usize = 2048;
/// Most files in one publish command.
pub const FILES_PER_PUBLISH_MAX: usize = 256;
/// Most names in one batched read: one page of a directory.
pub const NAMES_PER_READ_MAX: usize = DIR_ENTRIES_PER_PAGE_MAX;
/// Most bytes of content and attributes in the answer to a batched read.
pub const NAMES_ANSWER_BYTES_MAX: usize = 2 << 20;
/// Largest imported object, in bytes: above the 5 TiB of S3.
pub const FOREIGN_BYTES_MAX: u64 = 1 << 43;
/// Most bytes in the key, ETag, bucket, endpoint and profile of an imported object.
pub const FOREIGN_TEXT_BYTES_MAX: usize = 4096;
/// Most bytes in the files of one shard, far enough from where their sum would overflow.
pub const SHARD_BYTES_MAX: u64 = 1 << 62;
/// Most S3 keys of a cluster. One answer lists them all.
pub const ACCESS_KEYS_MAX: usize = 4096;
/// Most supplementary groups of an S3 key.
pub const GROUPS_PER_KEY_MAX: usize = 64;
/// Longest root directory of an S3 key, in bytes.
pub const KEY_ROOT_BYTES_MAX: usize = 1024;
/// Longest description of a file's contents, in bytes.
pub const NOTE_BYTES_MAX: usize = 4096;
/// Most notes in one command.
pub const NOTES_PER_COMMAND_MAX: usize = 256;
/// The name of a job. Those of launchers are much shorter.
pub const JOB_NAME_BYTES_MAX: usize = 128;
/// The jobs that a directory remembers, at about 100 bytes each.
pub const JOBS_PER_DIRECTORY_MAX: u32 = 1024;
/// The directories that a job remembers: enough for several datasets with a folder for each class.
pub const JOB_INPUTS_MAX: u32 = 4096;
/// The same with those that it has written, so that its reads leave room for its checkpoints.
pub const JOB_DIRECTORIES_MAX: u32 = 16_384;
/// A use is kept this long, which covers a yearly audit.
pub const USE_DAYS: i64 = 400;
/// The days for which a directory keeps its bytes read: five weeks.
pub const HEAT_DAYS: i64 = 35;
/// Most records of uses in one answer. Each has less than 1 KiB.
pub const USES_PER_PAGE_MAX: usize = 1024;
/// Most records that one page of a scan passes: some tens of milliseconds of work.
pub const SCAN_RECORDS_PER_PAGE_MAX: usize = 32 << 10;
/// Most bytes of rows in one page of a scan.
pub const SCAN_PAGE_BYTES_MAX: usize = 2 << 20;
/// Most history records that are read for one page of changed directories.
pub const CHANGES_PER_PAGE_MAX: usize = 16 << 10;
/// The longest time that a client caches data under a client lease. It bounds the lease tables, and
/// the time for which a frozen mount can show stale data.
pub const LEASE_MS: u64 = 60_000;
/// Most client leases of a shard, at about 70 bytes each: 800 directories for each of 10,000
/// mounts. Further answers carry no lease.
pub const LEASES_PER_SHARD_MAX: usize = 1 << 23;
/// Inodes in one request for copies.
pub const COPIES_PER_READ_MAX: usize = 1024;
/// Directory entries in one answer with copies, which takes a server a few milliseconds. A larger
/// directory is never copied.
pub const COPIED_ENTRIES_MAX: usize = 4096;
/// Reads that a follower has its leader confirm with one request.
pub const READS_PER_CONFIRMATION_MAX: usize = 256;
/// Sessions in one question to shard 0.
pub const SESSIONS_PER_REQUEST_MAX: usize = 16 << 10;
/// Most recalled leases and orphans in one answer to a client.
pub const RECALLS_PER_ANSWER_MAX: usize = 4096;
/// A session that has been silent for this long is ended through the log, in milliseconds.
pub const SESSION_TTL_MS: u64 = 30_000;

/// Most nodes of a cluster: each knows and pings all others.
pub const NODES_MAX: usize = 256;
/// Most shards of a cluster.
pub const SHARDS_MAX: usize = 4096;
/// A tree with more slots counts as needing every shard. Following its links would take too long.
pub const REACH_SLOTS_MAX: usize = 8192;
/// The folders of the object store over which the segments are spread.
pub const STORE_FOLDERS: u16 = 256;
/// Longest `host:port`, in bytes: a DNS name has at most 253.
pub const ADDRESS_BYTES_MAX: usize = 300;

/// Largest file of settings, credentials or certificates, in bytes: a bundle of all public CAs
/// takes a quarter of it.
pub const SETTINGS_FILE_BYTES_MAX: usize = 1 << 20;
/// Largest token file, in bytes: a token has 32, the rest is room for white space.
pub const TOKEN_FILE_BYTES_MAX: usize = 1024;

/// Clocks that differ by no more than this agree: far above the error of NTP and of reading a
/// clock over a busy network.
pub const CLOCK_SKEW_MAX_MS: u64 = 10_000;
/// Time stands still for a step back up to this, and follows a larger one. Several times the
/// skew, so that a change between leaders whose clocks agree never sets time back.
pub const CLOCK_STANDSTILL_MAX_MS: u64 = 6 * CLOCK_SKEW_MAX_MS;
/// Bytes of state that a replica hashes for one request: some milliseconds of work.
pub const DIGEST_STEP_BYTES: usize = 2 << 20;
/// Most requests of a node that run on after their connection has ended; further ones wait.
pub const DETACHED_REQUESTS_MAX: usize = 1024;

/// Largest rpc frame, in bytes: an answer with [`DIR_ENTRIES_PER_PAGE_MAX`] entries or a command of
/// [`ENTRY_BYTES_MAX`] fits.
pub const FRAME_BYTES_MAX: usize = 8 << 20;
/// Most requests of one connection that may be in progress; further ones wait unread.
pub const REQUESTS_PER_CONNECTION_MAX: usize = 1024;
/// Most connections that a server keeps open besides those of its mounts, and that a client keeps.
/// Each holds at most a frame that is arriving.
pub const CONNECTIONS_MAX: usize = 4096;
/// Most connections of a server that are not authenticated yet; further ones wait. This bounds the
/// work that an unknown peer can cause.
pub const HANDSHAKES_MAX: usize = 256;
/// How long a node waits for the others when it reports on the cluster: half of the second within
/// which `pando status` answers.
pub const REPORT_WAIT_MS: u64 = 500;
/// Most connections of other local users to a server without certificates. Well below
/// [`HANDSHAKES_MAX`], so that they cannot keep mounts and nodes out.
pub const GUEST_CONNECTIONS_MAX: usize = 64;

const _: () = assert!(FRAME_BYTES_MAX >= 2 * ENTRY_BYTES_MAX);
const _: () = assert!(PROPOSAL_BYTES_QUEUED_MAX >= 2 * ENTRY_BYTES_MAX);
const _: () = assert!(DIR_ENTRIES_PER_PAGE_MAX * (NAME_BYTES_MAX + 256) < FRAME_BYTES_MAX);
const _: () = assert!(COPIED_ENTRIES_MAX * (NAME_BYTES_MAX + 256) + 2 * NAMES_ANSWER_BYTES_MAX < FRAME_BYTES_MAX);
const _: () = assert!(READS_PER_CONFIRMATION_MAX * COPIES_PER_READ_MAX * 10 < FRAME_BYTES_MAX);
const _: () = assert!(EXTENTS_PER_PAGE_MAX * 64 < FRAME_BYTES_MAX);
const _: () = assert!(NAMES_PER_MOVE * (NAME_BYTES_MAX + 32) < ENTRY_BYTES_MAX);
const _: () = assert!(EXTENTS_PER_COMMIT_MAX * 64 <= ENTRY_BYTES_MAX);
const _: () = assert!(XATTR_VALUE_BYTES_MAX < ENTRY_BYTES_MAX);
const _: () = assert!(SEGMENT_BYTES_MAX.is_multiple_of(CHECKSUM_BLOCK_BYTES));
const _: () = assert!(BLOCK_BYTES_LARGE <= SEGMENT_BYTES_MAX && BLOCK_BYTES_SMALL <= BLOCK_BYTES_LARGE);
const _: () = assert!(SMALL_BLOCKS_UNTIL.is_multiple_of(BLOCK_BYTES_LARGE as u64));
const _: () = assert!(COMMANDS_PER_ENTRY_MAX as u64 <= SESSION_WINDOW_OPS);
/// Most intent locks that one cross-shard change may take in one shard.
pub const LOCKS_PER_INTENT_MAX: usize = 4096;
/// Most ancestors that a shard reports for one `Want::Path`.
pub const PATH_PER_WANT_MAX: usize = 128;
/// Most directories of snapshots and tenants in other shards whose paths one `Detach` locks.
pub const PATHS_PER_DETACH_MAX: usize = 1024;

/// Most files that one page of a search examines or returns: some tens of milliseconds of reads.
pub const FILES_PER_SEARCH_MAX: usize = 4096;
/// Most directories that a search names for one file with hard links.
pub const DIRECTORIES_PER_FILE_MAX: usize = 32;
/// Most segments whose files one search finds. Each search reads all extents of a slot.
pub const SEGMENTS_PER_SEARCH_MAX: usize = 64 << 10;
const _: () = assert!(FILES_PER_SEARCH_MAX * (DIRECTORIES_PER_FILE_MAX + 4) * 10 < FRAME_BYTES_MAX);
const _: () = assert!(SEGMENTS_PER_SEARCH_MAX * 20 < FRAME_BYTES_MAX);

/// The longest URL or endpoint of a moved object store. Both travel with every shard map.
pub const STORE_URL_BYTES_MAX: usize = 1024;
/// Most shards in one request to a node. It leads far fewer.
pub const SHARDS_PER_REQUEST_MAX: usize = 4096;
/// Most ranges of open files that a poll names for one shard. A client with more is asked about
/// every file that is removed there.
pub const OPEN_RANGES_MAX: usize = 1024;
