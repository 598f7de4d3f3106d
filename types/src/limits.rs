//! Every cap of Pando, with its reason. A limit that is not here does not exist.

/// Longest file name, in bytes (POSIX NAME_MAX on Linux).
pub const NAME_BYTES_MAX: usize = 255;
/// Longest symbolic link target, in bytes (PATH_MAX less its NUL).
pub const SYMLINK_BYTES_MAX: usize = 4095;
/// Longest name of an extended attribute, in bytes (XATTR_NAME_MAX).
pub const XATTR_NAME_BYTES_MAX: usize = 255;
/// Largest value of an extended attribute, in bytes (XATTR_SIZE_MAX).
pub const XATTR_VALUE_BYTES_MAX: usize = 65536;
/// All extended attributes of an inode together, in bytes: what listxattr can return (XATTR_LIST_MAX) and four values.
pub const XATTRS_PER_INODE_MAX: usize = 256;
/// Most hard links to one inode (as on ext4).
pub const LINKS_MAX: u32 = 65_000;
/// Most subdirectories of a directory: their number is part of its link count.
pub const SUBDIRECTORIES_MAX: u32 = 1 << 31;
/// Most directories that a rename walks up to see that it makes no cycle; deeper ones refuse it (ELOOP). Far beyond PATH_MAX.
pub const ANCESTORS_PER_RENAME_MAX: usize = 65_536;
/// Largest file, in bytes: 2^63-1 is what the system calls can express (loff_t).
pub const FILE_BYTES_MAX: u64 = i64::MAX as u64;

/// Files of up to this many bytes can be committed in their inode: safe with one write of the log, where an object takes several.
pub const INLINE_BYTES_MAX: usize = 16 << 10;
/// Files of up to this many bytes stay there; larger ones go to a segment that they share, a moment later.
pub const INLINE_BYTES_KEPT_MAX: usize = 4096;
/// Bytes under one CRC32C in a segment.
pub const CHECKSUM_BLOCK_BYTES: usize = 64 << 10;
/// Largest segment, in bytes of data.
pub const SEGMENT_BYTES_MAX: usize = 16 << 20;
/// Most runs of file bytes in one segment: its extents fit in one commit.
pub const OWNERS_PER_SEGMENT_MAX: usize = EXTENTS_PER_COMMIT_MAX;
/// Bytes of segment checksums that a store keeps in memory: those of about 7,000 segments of the largest size.
pub const FOOTER_CACHE_BYTES: usize = 8 << 20;
/// Most requests to the object store in progress at once; further ones wait. Beyond it, requests only queue at the store.
pub const STORE_REQUESTS_MAX: usize = 128;
/// The same while the store says that it is busy: a long upload must not hold up every read.
pub const STORE_REQUESTS_MIN: usize = 4;
/// Largest file of CA certificates for the object store; many times a system's whole bundle.
pub const CA_BUNDLE_BYTES_MAX: usize = 8 << 20;
/// Most disk space that a server holds back for a start on a full disk: enough to recover its log
/// and to flush its state once.
pub const RESERVE_FILE_BYTES_MAX: u64 = 128 << 20;
/// Days before a certificate's end from which it is announced: longer than a vacation.
pub const CERTIFICATE_WARNING_DAYS: u64 = 30;
/// Segment size for the first [`SMALL_BLOCKS_UNTIL`] bytes of a file and for random writers.
pub const BLOCK_BYTES_SMALL: usize = 4 << 20;
/// Segment size of a stream beyond [`SMALL_BLOCKS_UNTIL`].
pub const BLOCK_BYTES_LARGE: usize = 16 << 20;
/// File offset from which large blocks are used.
pub const SMALL_BLOCKS_UNTIL: u64 = 64 << 20;
/// Files up to this size share segments with others that are closed at the same time.
pub const PACKED_FILE_BYTES_MAX: usize = 1 << 20;

/// Most commands in one log entry: enough to amortize an fsync, small enough to apply in a millisecond or two.
pub const COMMANDS_PER_ENTRY_MAX: usize = 256;
/// Most bytes of commands in one log entry; one command always fits.
pub const ENTRY_BYTES_MAX: usize = 4 << 20;
/// Most commands that wait for a place in a log entry; a further one is answered `Throttled`.
pub const PROPOSALS_QUEUED_MAX: usize = 8192;
/// Log lines about slow operations a minute: at most 12 MB a day, however long an outage lasts.
pub const SLOW_LINES_PER_MINUTE_MAX: u32 = 60;
/// Most bytes of commands that wait for a place in a log entry.
pub const PROPOSAL_BYTES_QUEUED_MAX: usize = 64 << 20;
/// Most effects that wait for the leader's collectors; further ones are dropped, and found again by the next scan.
pub const EFFECTS_QUEUED_MAX: usize = 16 << 10;
/// Most inodes in one release of orphans.
pub const INODES_PER_RELEASE_MAX: usize = 4096;
/// Most segments in one question or command about segments.
pub const SEGMENTS_PER_REQUEST_MAX: usize = 1000;
/// Most files in one commit command.
pub const FILES_PER_COMMIT_MAX: usize = 1024;
/// Most extents in one commit command; a client splits larger commits.
pub const EXTENTS_PER_COMMIT_MAX: usize = 16 << 10;
/// Most extents in one answer.
pub const EXTENTS_PER_PAGE_MAX: usize = 8 << 10;
/// Most entries in one readdir answer.
pub const DIR_ENTRIES_PER_PAGE_MAX: usize = 1024;
/// A directory with more entries is fragmented where there are several shards: a tenth of what a shard takes in minutes, and
/// still moved within a second or two.
pub const DIR_ENTRIES_WHOLE_MAX: u64 = 64 << 10;
/// So many creates a second by several clients in one directory fragment it: a small part of what a shard can take, so that it
/// happens before the shard is the bound, and far more than clients that make a few files each.
pub const DIR_CREATES_PER_SECOND_WHOLE_MAX: u32 = 2000;
/// Fragments of a directory: enough for as many shards to share its load, few enough for a listing to ask all.
pub const FRAGMENTS_PER_DIRECTORY: usize = 16;
/// Names that go to fragments at once; changes of them wait meanwhile. An entry of that size is applied in a millisecond or two.
pub const NAMES_PER_MOVE: usize = 512;
/// Most inodes whose records one reclaim command removes.
pub const INODES_PER_RECLAIM_MAX: usize = 256;
/// Most extents that one reclaim command removes; what is left stays an orphan for the next.
pub const EXTENTS_PER_RECLAIM_MAX: usize = 4096;
/// Most operations of a session that may be without acknowledgement: the size of its dedup record.
pub const SESSION_WINDOW_OPS: u64 = 1024;
/// Most open sessions of a shard: clients are mounts, and each may keep a dedup record of [`SESSION_WINDOW_OPS`] replies.
pub const SESSIONS_MAX: usize = 16 << 10;
/// Most sessions that have segments on disks of their clients at the same time.
pub const STAGED_SESSIONS_MAX: usize = 4096;
/// Most bytes of the text that tells where.
pub const STAGED_PLACE_BYTES_MAX: usize = 255;
/// Most changes that a client delivers at once of a delegated directory: as many as fill a log entry well.
pub const CHANGES_PER_DELIVERY_MAX: usize = 1024;
/// Most inode ids that a client reserves at once; unused ones are lost, of 2^44 in a slot.
pub const INODES_PER_RESERVE_MAX: u32 = 4096;
/// Runs of reserved ids that a directory keeps: the one in use, and those whose files are on their way.
pub const RESERVES_PER_DIRECTORY_MAX: usize = 16;
/// Most locks of programs on one file that its shard keeps, a process or open file having one or more: each change writes all.
pub const LOCKS_PER_FILE_MAX: usize = 4096;
/// A client that has not been heard for this long has no delegation any more, in milliseconds: it knows that by itself, and
/// nobody waits longer for it.
pub const DELEGATION_TTL_MS: u64 = 3_000;
/// Most snapshots of a cluster: every shard has the list, at 20 bytes each, and writes it with each change of it.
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
/// Most schedules of snapshots in a cluster: each keeps one or more of them.
pub const SCHEDULES_MAX: usize = 1024;
/// Most bytes of a schedule's name: the time that follows it takes 20 more.
pub const SCHEDULE_NAME_BYTES_MAX: usize = 200;
/// Most files of one clone command: as many as a page of a directory has.
pub const FILES_PER_CLONE_MAX: usize = DIR_ENTRIES_PER_PAGE_MAX;
/// Pieces of history that one answer about changes is made of.
pub const CHANGES_PER_PAGE_MAX: usize = 16 << 10;
/// A client keeps what it was told of a leased directory for this long at most, in milliseconds: what bounds the lists of leases, and
/// how long a mount whose process is frozen can show what was.
pub const LEASE_MS: u64 = 60_000;
/// Most leases that a shard's leader gives out, at about 50 bytes each; further answers are not kept.
pub const LEASES_PER_SHARD_MAX: usize = 1 << 20;
/// Most leases and nameless files that a client is told of in one answer.
pub const RECALLS_PER_ANSWER_MAX: usize = 4096;
/// A session that has been silent for this long is ended through the log, in milliseconds.
pub const SESSION_TTL_MS: u64 = 30_000;

/// Most nodes of a cluster: each knows and pings all others.
pub const NODES_MAX: usize = 256;
/// Most shards of a cluster.
pub const SHARDS_MAX: usize = 4096;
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

/// Largest rpc frame, in bytes: an answer with [`DIR_ENTRIES_PER_PAGE_MAX`] entries or a command of [`ENTRY_BYTES_MAX`] fits.
pub const FRAME_BYTES_MAX: usize = 8 << 20;
/// Most requests of one connection that may be in progress; further ones wait unread.
pub const REQUESTS_PER_CONNECTION_MAX: usize = 1024;
/// Most connections a server keeps open: clients, and the other nodes; each holds at most a frame that is arriving.
pub const CONNECTIONS_MAX: usize = 4096;
/// Most connections of a server that have not shown yet who they are; further ones wait. A handshake is the most that a
/// stranger can make a server do.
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
const _: () = assert!(EXTENTS_PER_PAGE_MAX * 64 < FRAME_BYTES_MAX);
const _: () = assert!(NAMES_PER_MOVE * (NAME_BYTES_MAX + 32) < ENTRY_BYTES_MAX);
const _: () = assert!(EXTENTS_PER_COMMIT_MAX * 64 <= ENTRY_BYTES_MAX);
const _: () = assert!(XATTR_VALUE_BYTES_MAX < ENTRY_BYTES_MAX);
const _: () = assert!(SEGMENT_BYTES_MAX.is_multiple_of(CHECKSUM_BLOCK_BYTES));
const _: () = assert!(BLOCK_BYTES_LARGE <= SEGMENT_BYTES_MAX && BLOCK_BYTES_SMALL <= BLOCK_BYTES_LARGE);
const _: () = assert!(SMALL_BLOCKS_UNTIL.is_multiple_of(BLOCK_BYTES_LARGE as u64));
const _: () = assert!(COMMANDS_PER_ENTRY_MAX as u64 <= SESSION_WINDOW_OPS);
/// Locks that a change of several shards may take in one of them.
pub const LOCKS_PER_INTENT_MAX: usize = 4096;
/// Directories that one question for a path tells of.
pub const PATH_PER_WANT_MAX: usize = 128;
