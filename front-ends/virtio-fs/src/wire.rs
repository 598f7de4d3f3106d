//! The layout of FUSE messages (linux/fuse.h), as far as the device must read or change them.
//!
//! Not here: whether the guest may use the numbers in a request (`ledger.rs`).
//! Invariant: a [`FuseRequest`] has all fixed fields of its operation, and its lengths agree.

use libc::{EINVAL, ENOSYS, ENOTTY, EPERM, EPROTO, ESTALE};

use crate::limits::REQUEST_BYTES_MAX;

pub(crate) const LOOKUP: u32 = 1;
pub(crate) const FORGET: u32 = 2;
pub(crate) const GETATTR: u32 = 3;
pub(crate) const SETATTR: u32 = 4;
pub(crate) const READLINK: u32 = 5;
pub(crate) const SYMLINK: u32 = 6;
pub(crate) const MKNOD: u32 = 8;
pub(crate) const MKDIR: u32 = 9;
pub(crate) const UNLINK: u32 = 10;
pub(crate) const RMDIR: u32 = 11;
pub(crate) const RENAME: u32 = 12;
pub(crate) const LINK: u32 = 13;
pub(crate) const OPEN: u32 = 14;
pub(crate) const READ: u32 = 15;
pub(crate) const WRITE: u32 = 16;
pub(crate) const STATFS: u32 = 17;
pub(crate) const RELEASE: u32 = 18;
pub(crate) const FSYNC: u32 = 20;
pub(crate) const SETXATTR: u32 = 21;
pub(crate) const GETXATTR: u32 = 22;
pub(crate) const LISTXATTR: u32 = 23;
pub(crate) const REMOVEXATTR: u32 = 24;
pub(crate) const FLUSH: u32 = 25;
pub(crate) const INIT: u32 = 26;
pub(crate) const OPENDIR: u32 = 27;
pub(crate) const READDIR: u32 = 28;
pub(crate) const RELEASEDIR: u32 = 29;
pub(crate) const FSYNCDIR: u32 = 30;
pub(crate) const GETLK: u32 = 31;
pub(crate) const SETLK: u32 = 32;
pub(crate) const SETLKW: u32 = 33;
pub(crate) const ACCESS: u32 = 34;
pub(crate) const CREATE: u32 = 35;
pub(crate) const INTERRUPT: u32 = 36;
pub(crate) const DESTROY: u32 = 38;
pub(crate) const IOCTL: u32 = 39;
pub(crate) const BATCH_FORGET: u32 = 42;
pub(crate) const FALLOCATE: u32 = 43;
pub(crate) const READDIRPLUS: u32 = 44;
pub(crate) const RENAME2: u32 = 45;
pub(crate) const LSEEK: u32 = 46;
pub(crate) const COPY_FILE_RANGE: u32 = 47;
pub(crate) const SYNCFS: u32 = 50;

/// The sizes of `fuse_in_header`, `fuse_out_header` and `fuse_entry_out`.
pub(crate) const IN_HEADER: usize = 40;
pub(crate) const OUT_HEADER: usize = 16;
pub(crate) const ENTRY_OUT: usize = 128;
/// The offset of the link count in `fuse_attr_out`.
pub(crate) const ATTR_OUT_NLINK: usize = 80;
/// The bytes of a write before its content.
pub(crate) const WRITE_HEADER: usize = IN_HEADER + 40;
/// `FUSE_ROOT_ID`.
pub(crate) const ROOT: u64 = 1;
/// The bits of `fuse_getattr_in.getattr_flags` and `fuse_setattr_in.valid` for a handle.
pub(crate) const GETATTR_FH: u32 = 1;
pub(crate) const FATTR_FH: u32 = 1 << 6;

/// The first version of the protocol that has virtio-fs.
const MINOR_MIN: u32 = 31;
/// Linux 6.9. Before 6.8.3, `msync` fails on a mapping of a file with direct I/O.
const DIRECT_IO_MMAP_MINOR: u32 = 40;
/// `FUSE_EXPORT_SUPPORT` in `flags`, and `FUSE_DIRECT_IO_ALLOW_MMAP` in `flags2`.
const EXPORT_SUPPORT: u32 = 1 << 4;
const DIRECT_IO_ALLOW_MMAP: u32 = 1 << 4;
const INIT_IN: usize = 64;
const OFFSET_MAX: u64 = i64::MAX as u64;

/// The value of `errno` for a reply.
pub(crate) type ErrorNumber = i32;

/// Zero if the bytes end before the field does.
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |field| u32::from_le_bytes(*field))
}

/// Zero if the bytes end before the field does.
pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |field| u64::from_le_bytes(*field))
}

/// Overwrites a field, if the bytes have it.
pub(crate) fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    if let Some(field) = bytes.get_mut(at..at + value.len()) {
        field.copy_from_slice(value);
    }
}

/// The size of an operation's fixed fields, and the number of names after them. An operation that
/// is not listed never reaches the daemon.
fn layout(opcode: u32) -> Result<(usize, usize), ErrorNumber> {
    Ok(match opcode {
        READLINK | STATFS | DESTROY => (0, 0),
        LOOKUP | UNLINK | RMDIR | REMOVEXATTR => (0, 1),
        SYMLINK => (0, 2),
        FORGET | BATCH_FORGET | INTERRUPT | OPEN | OPENDIR | LISTXATTR | ACCESS | SYNCFS => (8, 0),
        MKDIR | LINK | GETXATTR | SETXATTR => (8, 1),
        RENAME => (8, 2),
        INIT | GETATTR | FSYNC | FSYNCDIR => (16, 0),
        MKNOD | CREATE => (16, 1),
        RENAME2 => (16, 2),
        FLUSH | RELEASE | RELEASEDIR | LSEEK => (24, 0),
        FALLOCATE => (32, 0),
        READ | WRITE | READDIR | READDIRPLUS => (40, 0),
        GETLK | SETLK | SETLKW => (48, 0),
        COPY_FILE_RANGE => (56, 0),
        SETATTR => (88, 0),
        IOCTL => return Err(ENOTTY),
        _ => return Err(ENOSYS),
    })
}

/// A copy of a request, which the guest cannot change. The content of a write is not in it.
#[derive(Clone)]
pub(crate) struct FuseRequest(Vec<u8>);

impl FuseRequest {
    /// How many of a request's `length` bytes are copied for [`Self::parse`].
    pub(crate) fn copied_bytes(opcode: u32, length: usize) -> usize {
        length.min(if opcode == WRITE { WRITE_HEADER } else { REQUEST_BYTES_MAX })
    }

    /// Checks a guest's request. `length` counts all its bytes, also the content of a write.
    pub(crate) fn parse(mut bytes: Vec<u8>, length: usize) -> Result<FuseRequest, ErrorNumber> {
        let opcode = u32_at(&bytes, 4);
        let (fixed, names) = layout(opcode)?;
        let is_whole = u32_at(&bytes, 0) as usize == length && (opcode == WRITE || bytes.len() == length);
        let mut rest = bytes.get(IN_HEADER + fixed..).filter(|_| is_whole).ok_or(EINVAL)?;
        for _ in 0..names {
            let end = rest.iter().position(|byte| *byte == 0).ok_or(EINVAL)?;
            // The parent of a directory that somebody has moved may be outside the guest's root.
            if opcode == LOOKUP && matches!(&rest[..end], b"." | b"..") {
                return Err(ESTALE);
            }
            rest = &rest[end + 1..];
        }
        let rest_bytes = rest.len();
        // `total_extlen`: no extension is negotiated.
        put(&mut bytes, 36, &[0; 4]);
        let request = FuseRequest(bytes);
        request.check_values(length, rest_bytes).map(|()| request)
    }

    fn check_values(&self, length: usize, rest_bytes: usize) -> Result<(), ErrorNumber> {
        let fits = |offset: u64, length: u64| offset.saturating_add(length) <= OFFSET_MAX;
        let is_valid = match self.opcode() {
            INIT if self.u32(0) != 7 || self.u32(4) < MINOR_MIN => return Err(EPROTO),
            // Mounts on hosts would open the device. Number 0 is the whiteout of overlayfs.
            MKNOD if matches!(self.u32(0) & libc::S_IFMT, libc::S_IFCHR | libc::S_IFBLK) && self.u32(4) != 0 => {
                return Err(EPERM);
            }
            INIT => true,
            WRITE => self.u32(16) as usize == length - WRITE_HEADER && fits(self.u64(8), self.u32(16).into()),
            SETXATTR => self.u32(0) as usize == rest_bytes,
            BATCH_FORGET => self.u32(0) as usize * 16 == rest_bytes,
            _ if rest_bytes != 0 => false,
            READ | READDIR | READDIRPLUS => fits(self.u64(8), self.u32(16).into()),
            FALLOCATE => fits(self.u64(8), self.u64(16)),
            COPY_FILE_RANGE => fits(self.u64(8).max(self.u64(32)), self.u64(40)),
            GETLK | SETLK | SETLKW => self.u64(16) <= self.u64(24) && self.u64(24) <= OFFSET_MAX && self.u32(32) <= 2,
            SETATTR => [56, 60, 64].iter().all(|at| self.u32(*at) < 1_000_000_000),
            _ => true,
        };
        if is_valid { Ok(()) } else { Err(EINVAL) }
    }

    /// A request of the device itself. `user` is (uid, gid).
    pub(crate) fn new(opcode: u32, inode: u64, user: (u32, u32), arguments: &[u8]) -> FuseRequest {
        let mut bytes = [&[0; IN_HEADER], arguments].concat();
        put(&mut bytes, 0, &((IN_HEADER + arguments.len()) as u32).to_le_bytes());
        put(&mut bytes, 4, &opcode.to_le_bytes());
        put(&mut bytes, 16, &inode.to_le_bytes());
        put(&mut bytes, 24, &user.0.to_le_bytes());
        put(&mut bytes, 28, &user.1.to_le_bytes());
        FuseRequest(bytes)
    }

    /// A request of the device whose fixed fields are zero, except for the first eight bytes.
    pub(crate) fn with_first(opcode: u32, inode: u64, user: (u32, u32), first: u64) -> FuseRequest {
        let mut arguments = vec![0; layout(opcode).map_or(0, |(fixed, _)| fixed)];
        put(&mut arguments, 0, &first.to_le_bytes());
        FuseRequest::new(opcode, inode, user, &arguments)
    }

    /// This `FUSE_INIT` without the features that a guest cannot have.
    pub(crate) fn restricted_init(&self) -> FuseRequest {
        let mut arguments = self.arguments().to_vec();
        arguments.resize(INIT_IN, 0);
        let mut init = FuseRequest::new(INIT, 0, (0, 0), &arguments);
        init.set(12, &(self.u32(12) & !EXPORT_SUPPORT).to_le_bytes());
        if self.u32(4) < DIRECT_IO_MMAP_MINOR {
            init.set(16, &(self.u32(16) & !DIRECT_IO_ALLOW_MMAP).to_le_bytes());
        }
        init
    }

    pub(crate) fn opcode(&self) -> u32 {
        u32_at(&self.0, 4)
    }

    pub(crate) fn inode(&self) -> u64 {
        u64_at(&self.0, 16)
    }

    /// The directory that a rename or link changes, or the file that a copy writes to.
    pub(crate) fn second_inode(&self) -> Option<u64> {
        match self.opcode() {
            RENAME | RENAME2 | LINK => Some(self.u64(0)),
            COPY_FILE_RANGE => Some(self.u64(16)),
            _ => None,
        }
    }

    pub(crate) fn user(&self) -> (u32, u32) {
        (u32_at(&self.0, 24), u32_at(&self.0, 28))
    }

    /// The offset of each handle among the arguments, and the inode that it must belong to.
    pub(crate) fn handles(&self) -> impl Iterator<Item = (usize, u64)> + use<> {
        let first = match self.opcode() {
            GETATTR => (self.u32(0) & GETATTR_FH != 0).then_some(8),
            SETATTR => (self.u32(0) & FATTR_FH != 0).then_some(8),
            READ | WRITE | RELEASE | FSYNC | FLUSH | GETLK | SETLK | SETLKW | FALLOCATE | LSEEK | COPY_FILE_RANGE
            | READDIR | READDIRPLUS | RELEASEDIR | FSYNCDIR => Some(0),
            _ => None,
        };
        let second = (self.opcode() == COPY_FILE_RANGE).then(|| (24, self.u64(16)));
        first.map(|at| (at, self.inode())).into_iter().chain(second)
    }

    /// Whether the operation opens or uses the handle of a directory.
    pub(crate) fn is_for_directory(&self) -> bool {
        matches!(self.opcode(), OPENDIR | READDIR | READDIRPLUS | RELEASEDIR | FSYNCDIR)
    }

    /// Whether it does no harm to run the request again after it may have run.
    pub(crate) fn is_repeatable(&self) -> bool {
        match self.opcode() {
            OPEN => self.u32(0) as i32 & libc::O_TRUNC == 0,
            SETATTR | SYMLINK | MKNOD | MKDIR | UNLINK | RMDIR | RENAME | RENAME2 | LINK | CREATE | WRITE
            | SETXATTR | REMOVEXATTR | FALLOCATE | COPY_FILE_RANGE => false,
            _ => true,
        }
    }

    /// The bytes of content that the request carries or asks for.
    pub(crate) fn content_bytes(&self) -> usize {
        match self.opcode() {
            READ | WRITE | READDIR | READDIRPLUS => self.u32(16) as usize,
            _ => 0,
        }
    }

    /// The part of a read that follows `done_bytes` and fits into one message. A listing is only
    /// shortened, because the guest asks for the rest. Other requests have no parts.
    pub(crate) fn part(&self, done_bytes: usize, bytes_max: usize) -> FuseRequest {
        let mut part = self.clone();
        if matches!(self.opcode(), READ | READDIR | READDIRPLUS) {
            let size = (self.content_bytes() - done_bytes).min(bytes_max);
            part.set(8, &(self.u64(8) + done_bytes as u64).to_le_bytes());
            part.set(16, &(size as u32).to_le_bytes());
        }
        part
    }

    /// The inodes that the request forgets, each with a count of lookups.
    pub(crate) fn forgotten(&self) -> Vec<(u64, u64)> {
        match self.opcode() {
            FORGET => vec![(self.inode(), self.u64(0))],
            BATCH_FORGET => self.arguments()[8..].chunks(16).map(|one| (u64_at(one, 0), u64_at(one, 8))).collect(),
            _ => Vec::new(),
        }
    }

    /// The owner, if the request takes or releases a lock.
    pub(crate) fn lock_owner(&self) -> Option<u64> {
        matches!(self.opcode(), SETLK | SETLKW).then(|| self.u64(8))
    }

    pub(crate) fn is_unlock(&self) -> bool {
        self.lock_owner().is_some() && self.u32(32) as i32 == libc::F_UNLCK
    }

    /// The request that ends all locks of this lock request's owner and kind on its file.
    pub(crate) fn unlock_all(&self) -> FuseRequest {
        let mut unlock = FuseRequest::new(SETLK, self.inode(), self.user(), self.arguments());
        unlock.set(16, &0u64.to_le_bytes());
        unlock.set(24, &OFFSET_MAX.to_le_bytes());
        unlock.set(32, &(libc::F_UNLCK as u32).to_le_bytes());
        unlock
    }

    /// The request that closes the handle in a reply to this one, if it opens anything.
    pub(crate) fn release_of(&self, reply_body: &[u8]) -> Option<FuseRequest> {
        let (opcode, inode, handle_at) = match self.opcode() {
            OPEN => (RELEASE, self.inode(), 0),
            OPENDIR => (RELEASEDIR, self.inode(), 0),
            CREATE => (RELEASE, u64_at(reply_body, 0), ENTRY_OUT),
            _ => return None,
        };
        Some(FuseRequest::with_first(opcode, inode, self.user(), u64_at(reply_body, handle_at)))
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn arguments(&self) -> &[u8] {
        &self.0[IN_HEADER..]
    }

    pub(crate) fn u32(&self, at: usize) -> u32 {
        u32_at(self.arguments(), at)
    }

    pub(crate) fn u64(&self, at: usize) -> u64 {
        u64_at(self.arguments(), at)
    }

    /// Overwrites one of the arguments.
    pub(crate) fn set(&mut self, at: usize, value: &[u8]) {
        put(&mut self.0, IN_HEADER + at, value);
    }
}

/// The header of a reply with `body_bytes` after it.
pub(crate) fn reply_header(unique: u64, error: ErrorNumber, body_bytes: usize) -> [u8; OUT_HEADER] {
    let mut header = [0; OUT_HEADER];
    put(&mut header, 0, &((OUT_HEADER + body_bytes) as u32).to_le_bytes());
    put(&mut header, 4, &(-error).to_le_bytes());
    put(&mut header, 8, &unique.to_le_bytes());
    header
}

/// The inodes whose lookups a successful reply counts.
pub(crate) fn looked_up(opcode: u32, mut body: &[u8]) -> Vec<u64> {
    let mut inodes = Vec::new();
    match opcode {
        LOOKUP | SYMLINK | MKNOD | MKDIR | LINK | CREATE => inodes.push(u64_at(body, 0)),
        READDIRPLUS => {
            // Each entry is a `fuse_entry_out`, a `fuse_dirent` of 24 bytes, and a padded name.
            while let Some(name) = body.get(ENTRY_OUT + 24..) {
                let length = u32_at(body, ENTRY_OUT + 16) as usize;
                if !matches!(name.get(..length), None | Some(b"." | b"..")) {
                    inodes.push(u64_at(body, 0));
                }
                body = name.get(length.next_multiple_of(8)..).unwrap_or_default();
            }
        }
        _ => {}
    }
    // Zero stands for an absent name.
    inodes.retain(|inode| *inode != 0);
    inodes
}

/// Lowers `max_write` and `max_pages` in the reply to `FUSE_INIT`. Only writes are sure to stay
/// below the limit: the guest's pages may be larger than 4 KiB, and it does not say so.
pub(crate) fn limit_content(init_reply: &mut [u8], content_bytes: usize) {
    put(init_reply, 20, &(content_bytes as u32).to_le_bytes());
    put(init_reply, 28, &((content_bytes / 4096) as u16).to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(opcode: u32, fields: &[(usize, u64)], rest: &[u8]) -> Vec<u8> {
        let mut arguments = FuseRequest::with_first(opcode, ROOT, (0, 0), 0).arguments().to_vec();
        for (at, value) in fields {
            put(&mut arguments, *at, &value.to_le_bytes());
        }
        FuseRequest::new(opcode, ROOT, (0, 0), &[&arguments, rest].concat()).0
    }

    fn parse(mut bytes: Vec<u8>) -> Result<FuseRequest, ErrorNumber> {
        let length = bytes.len();
        bytes.truncate(FuseRequest::copied_bytes(u32_at(&bytes, 4), length));
        FuseRequest::parse(bytes, length)
    }

    fn error(opcode: u32, fields: &[(usize, u64)], rest: &[u8]) -> ErrorNumber {
        parse(request(opcode, fields, rest)).err().unwrap_or(0)
    }

    #[test]
    fn request_that_is_cut_anywhere_is_refused() {
        for whole in [request(RENAME2, &[], b"a\0b\0"), request(SETATTR, &[], b""), request(WRITE, &[(16, 2)], b"xy")] {
            assert!(parse(whole.clone()).is_ok());
            for length in 8..whole.len() {
                let mut cut = whole[..length].to_vec();
                assert_eq!(parse(cut.clone()).err(), Some(EINVAL));
                put(&mut cut, 0, &(length as u32).to_le_bytes());
                assert_eq!(parse(cut).err(), Some(EINVAL));
            }
        }
    }

    #[test]
    fn values_are_refused_just_past_their_limits() {
        assert_eq!(error(READ, &[(8, OFFSET_MAX - 1), (16, 1)], b""), 0);
        assert_eq!(error(READ, &[(8, OFFSET_MAX), (16, 1)], b""), EINVAL);
        assert_eq!(error(FALLOCATE, &[(8, 1), (16, u64::MAX)], b""), EINVAL);
        assert_eq!(error(COPY_FILE_RANGE, &[(32, OFFSET_MAX), (40, 1)], b""), EINVAL);
        assert_eq!(error(SETLK, &[(16, 5), (24, 5), (32, 2)], b""), 0);
        assert_eq!(error(SETLK, &[(16, 6), (24, 5)], b""), EINVAL);
        assert_eq!(error(SETLK, &[(32, 3)], b""), EINVAL);
        assert_eq!(error(SETATTR, &[(64, 999_999_999)], b""), 0);
        assert_eq!(error(SETATTR, &[(64, 1_000_000_000)], b""), EINVAL);
        assert_eq!(error(SETXATTR, &[(0, 2)], b"name\0xy"), 0);
        assert_eq!(error(SETXATTR, &[(0, 3)], b"name\0xy"), EINVAL);
        assert_eq!(error(BATCH_FORGET, &[(0, 2)], &[0; 16]), EINVAL);
        assert_eq!(error(GETATTR, &[], b"more"), EINVAL);
    }

    #[test]
    fn operations_that_a_guest_may_not_use_have_their_own_errors() {
        assert_eq!(error(999, &[], b""), ENOSYS);
        assert_eq!(error(IOCTL, &[], b""), ENOTTY);
        assert_eq!(error(LOOKUP, &[], b"..\0"), ESTALE);
        assert_eq!(error(LOOKUP, &[], b"...\0"), 0);
        assert_eq!(error(INIT, &[(0, 7), (4, 30)], b""), EPROTO);
        assert_eq!(error(MKNOD, &[(0, libc::S_IFCHR.into()), (4, 0x103)], b"null\0"), EPERM);
        assert_eq!(error(MKNOD, &[(0, libc::S_IFCHR.into())], b"whiteout\0"), 0);
    }

    #[test]
    fn init_loses_export_and_on_old_kernels_direct_mappings() {
        for (minor, flags2) in [(39, !DIRECT_IO_ALLOW_MMAP), (40, u32::MAX)] {
            let init = parse(request(INIT, &[(0, 7), (4, minor), (8, u64::MAX)], &[0xff; 48])).unwrap();
            let restricted = init.restricted_init();
            assert_eq!(restricted.u32(12), !EXPORT_SUPPORT);
            assert_eq!(restricted.u32(16), flags2);
        }
    }

    #[test]
    fn parts_cover_a_read_and_leave_a_write_alone() {
        let read = parse(request(READ, &[(8, 1000), (16, 250)], b"")).unwrap();
        let parts = [0, 100, 200].map(|done| read.part(done, 100)).map(|part| (part.u64(8), part.content_bytes()));
        assert_eq!(parts, [(1000, 100), (1100, 100), (1200, 50)]);
        let write = parse(request(WRITE, &[(16, 3)], b"xyz")).unwrap();
        assert_eq!(write.part(0, 1).bytes(), write.bytes());
    }

    #[test]
    fn unlock_keeps_the_handle_the_owner_and_the_kind() {
        let lock = request(SETLKW, &[(0, 4), (8, 77), (16, 5), (24, 9), (32, 1), (40, 1)], b"");
        let unlock = request(SETLK, &[(0, 4), (8, 77), (24, OFFSET_MAX), (32, 2), (40, 1)], b"");
        assert_eq!(parse(lock).unwrap().unlock_all().bytes(), unlock);
    }

    #[test]
    fn forgets_name_their_inodes_and_an_interrupt_names_none() {
        let forgotten = |bytes| parse(bytes).unwrap().forgotten();
        let pairs = [5u64, 1, 6, 2].map(u64::to_le_bytes).concat();
        assert_eq!(forgotten(request(BATCH_FORGET, &[(0, 2)], &pairs)), [(5, 1), (6, 2)]);
        assert_eq!(forgotten(request(FORGET, &[(0, 3)], b"")), [(ROOT, 3)]);
        assert_eq!(forgotten(request(INTERRUPT, &[(0, 3)], b"")), []);
    }

    #[test]
    fn listing_counts_neither_dots_nor_absent_names_nor_a_cut_entry() {
        let mut body = Vec::new();
        for (inode, name) in [(2u64, "."), (3, ".."), (4, "12345678"), (0, "absent"), (5, "123456789"), (6, "cut")] {
            let mut entry = vec![0; ENTRY_OUT + 24 + name.len().next_multiple_of(8)];
            put(&mut entry, 0, &inode.to_le_bytes());
            put(&mut entry, ENTRY_OUT + 16, &(name.len() as u32).to_le_bytes());
            put(&mut entry, ENTRY_OUT + 24, name.as_bytes());
            body.extend(entry);
        }
        assert_eq!(looked_up(READDIRPLUS, &body), [4, 5, 6]);
        assert_eq!(looked_up(READDIRPLUS, &body[..body.len() - 6]), [4, 5]);
        assert!(looked_up(READDIR, &body).is_empty());
    }
}
