//! POSIX ACLs by the rules of Linux: xattr form (version 2), validity, inheritance and chmod.
//!
//! Invariant: every [`Acl`] is valid by `posix_acl_valid`: one entry each for owner, group and
//! others, entries in order, and a mask if any user or group is named.

use crate::error::Errno;

/// The xattr that stores the access ACL.
pub const ACCESS_XATTR: &[u8] = b"system.posix_acl_access";
/// The xattr that stores a directory's default ACL.
pub const DEFAULT_XATTR: &[u8] = b"system.posix_acl_default";
/// Read, write and execute of owner, group and others.
pub const PERMISSION_BITS: u32 = 0o777;
/// The read bit of one permission class.
pub const READ: u32 = 4;
/// The write bit.
pub const WRITE: u32 = 2;
/// The execute bit; for a directory, the search bit.
pub const EXECUTE: u32 = 1;

const XATTR_VERSION: u32 = 2;
const ENTRY_BYTES: usize = 8;
const NO_ID: u32 = u32::MAX;

/// The subject of an ACL entry. The variants are in the order of the entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tag {
    Owner,
    User,
    OwningGroup,
    Group,
    Mask,
    Other,
}

use Tag::{Group, Mask, Other, Owner, OwningGroup, User};

impl Tag {
    const ALL: [(u16, Tag); 6] = [(1, Owner), (2, User), (4, OwningGroup), (8, Group), (16, Mask), (32, Other)];

    fn from_wire(wire: u16) -> Option<Tag> {
        Tag::ALL.into_iter().find(|(number, _)| *number == wire).map(|(_, tag)| tag)
    }

    fn wire(self) -> u16 {
        Tag::ALL.into_iter().find(|(_, tag)| *tag == self).map_or(0, |(number, _)| number)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AclEntry {
    tag: Tag,
    permissions: u16,
    id: u32,
}

/// A valid ACL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acl {
    entries: Vec<AclEntry>,
}

impl Acl {
    /// Reads Linux's xattr form; `None` for an ACL without entries. EINVAL, EOPNOTSUPP (another
    /// version).
    pub fn decode(bytes: &[u8]) -> Result<Option<Acl>, Errno> {
        let (version, entries) = bytes.split_first_chunk().ok_or(Errno::EINVAL)?;
        if u32::from_le_bytes(*version) != XATTR_VERSION {
            return Err(Errno::EOPNOTSUPP);
        }
        if !entries.len().is_multiple_of(ENTRY_BYTES) {
            return Err(Errno::EINVAL);
        }
        let entries =
            entries.as_chunks().0.iter().map(decode_entry).collect::<Option<Vec<_>>>().ok_or(Errno::EINVAL)?;
        match entries.as_slice() {
            [] => Ok(None),
            valid if is_valid(valid) => Ok(Some(Acl { entries })),
            _ => Err(Errno::EINVAL),
        }
    }

    /// The ACL that grants the same permissions as a mode.
    pub fn of_mode(mode: u32) -> Acl {
        let entries = [Owner, OwningGroup, Other].map(|tag| AclEntry { tag, permissions: 0, id: NO_ID });
        let mut acl = Acl { entries: entries.into() };
        acl.chmod(mode);
        acl
    }

    /// Takes away what a user could gain if the file got another owning group. Members of the old
    /// group then count as others, and anybody may be a member of the new one.
    pub fn narrow_for_another_group(&mut self) {
        let common = |tags: &[Tag]| {
            let entries = self.entries.iter().filter(|entry| tags.contains(&entry.tag));
            entries.fold(7, |common, entry| common & entry.permissions)
        };
        let of_group = common(&[OwningGroup, Group, Other]);
        let of_others = common(&[OwningGroup, Mask, Other]);
        for entry in &mut self.entries {
            match entry.tag {
                OwningGroup => entry.permissions = of_group,
                Other => entry.permissions = of_others,
                _ => {}
            }
        }
    }

    /// Linux's xattr form.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(4 + self.entries.len() * ENTRY_BYTES);
        bytes.extend_from_slice(&XATTR_VERSION.to_le_bytes());
        for entry in &self.entries {
            bytes.extend_from_slice(&entry.tag.wire().to_le_bytes());
            bytes.extend_from_slice(&entry.permissions.to_le_bytes());
            bytes.extend_from_slice(&entry.id.to_le_bytes());
        }
        bytes
    }

    /// The permission bits that `stat` shows. If there is a mask, it gives the group bits.
    pub fn mode(&self) -> u32 {
        let group = if self.find(Mask).is_some() { Mask } else { OwningGroup };
        [(Owner, 6), (group, 3), (Other, 0)].into_iter().map(|(tag, shift)| self.permissions(tag) << shift).sum()
    }

    /// The mode that grants the same permissions, if the ACL has no named entries and no mask.
    pub fn equivalent_mode(&self) -> Option<u32> {
        let plain = self.entries.iter().all(|entry| matches!(entry.tag, Owner | OwningGroup | Other));
        plain.then(|| self.mode())
    }

    /// The access ACL and permission bits of an inode that is created with `mode` under this
    /// default ACL (`posix_acl_create`).
    pub fn inherit(&self, mode: u32) -> (Acl, u32) {
        let mut access = self.clone();
        let group = if self.find(Mask).is_some() { Mask } else { OwningGroup };
        for entry in &mut access.entries {
            let asked = match entry.tag {
                Owner => mode >> 6,
                Other => mode,
                tag if tag == group => mode >> 3,
                _ => continue,
            };
            entry.permissions &= (asked & 7) as u16;
        }
        let permissions = access.mode();
        (access, permissions)
    }

    /// Whether the ACL grants all `wanted` bits ([`READ`], [`WRITE`], [`EXECUTE`]) to a user who
    /// has one group and is not the owner (`posix_acl_permission`).
    pub fn permits(&self, (uid, gid): (u32, u32), owning_group: u32, wanted: u32) -> bool {
        self.permits_groups(uid, &[gid], owning_group, wanted)
    }

    /// As [`Acl::permits`], for a user with several groups.
    pub fn permits_groups(&self, uid: u32, gids: &[u32], owning_group: u32, wanted: u32) -> bool {
        let mask = self.find(Mask).map_or(7, |entry| u32::from(entry.permissions));
        let grants = |entry: &AclEntry| u32::from(entry.permissions) & wanted == wanted;
        if let Some(entry) = self.entries.iter().find(|entry| entry.tag == User && entry.id == uid) {
            return grants(entry) && mask & wanted == wanted;
        }
        let of_group = |entry: &&AclEntry| match entry.tag {
            OwningGroup => gids.contains(&owning_group),
            Group => gids.contains(&entry.id),
            _ => false,
        };
        let mut groups = self.entries.iter().filter(of_group).peekable();
        match groups.peek() {
            Some(_) => groups.any(grants) && mask & wanted == wanted,
            None => self.permissions(Other) & wanted == wanted,
        }
    }

    /// Updates the entries of owner, others, and mask or group to a new mode (`posix_acl_chmod`).
    pub fn chmod(&mut self, mode: u32) {
        let group = if self.find(Mask).is_some() { Mask } else { OwningGroup };
        for entry in &mut self.entries {
            let bits = match entry.tag {
                Owner => mode >> 6,
                Other => mode,
                tag if tag == group => mode >> 3,
                _ => continue,
            };
            entry.permissions = (bits & 7) as u16;
        }
    }

    fn find(&self, tag: Tag) -> Option<&AclEntry> {
        self.entries.iter().find(|entry| entry.tag == tag)
    }

    fn permissions(&self, tag: Tag) -> u32 {
        self.find(tag).map_or(0, |entry| u32::from(entry.permissions))
    }
}

fn decode_entry(bytes: &[u8; ENTRY_BYTES]) -> Option<AclEntry> {
    let tag = Tag::from_wire(u16::from_le_bytes([bytes[0], bytes[1]]))?;
    let id = u32::from_le_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]);
    let named = matches!(tag, User | Group);
    let entry =
        AclEntry { tag, permissions: u16::from_le_bytes([bytes[2], bytes[3]]), id: if named { id } else { NO_ID } };
    (!named || id != NO_ID).then_some(entry)
}

/// `posix_acl_valid`: owner, users, owning group, groups, mask, others, in this order.
fn is_valid(entries: &[AclEntry]) -> bool {
    let count = |tag| entries.iter().filter(|entry| entry.tag == tag).count();
    let named = count(User) + count(Group) > 0;
    let once = [Owner, OwningGroup, Other].into_iter().all(|tag| count(tag) == 1);
    let mask = count(Mask) == 1 || (count(Mask) == 0 && !named);
    let ordered = entries.is_sorted_by_key(|entry| entry.tag as u8);
    once && mask && ordered && entries.iter().all(|entry| entry.permissions <= 7)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(entries: &[(u16, u16, u32)]) -> Vec<u8> {
        let mut bytes = vec![2, 0, 0, 0];
        for (tag, permissions, id) in entries {
            bytes.extend_from_slice(&tag.to_le_bytes());
            bytes.extend_from_slice(&permissions.to_le_bytes());
            bytes.extend_from_slice(&id.to_le_bytes());
        }
        bytes
    }

    const NONE: u32 = u32::MAX;

    #[test]
    fn setfacl_bytes_round_trip() {
        // setfacl -m u:1000:rw file (mode 0644), as getfattr -e hex shows it.
        let bytes = acl(&[(1, 6, NONE), (2, 6, 1000), (4, 4, NONE), (16, 6, NONE), (32, 4, NONE)]);
        let parsed = Acl::decode(&bytes).unwrap().unwrap();
        assert_eq!(parsed.encode(), bytes);
        assert_eq!((parsed.mode(), parsed.equivalent_mode()), (0o664, None));
        let plain = Acl::decode(&acl(&[(1, 7, 0), (4, 5, 0), (32, 1, 0)])).unwrap().unwrap();
        assert_eq!(plain.equivalent_mode(), Some(0o751));
    }

    #[test]
    fn invalid_acl_is_refused_as_on_linux() {
        let base = [(1, 6, NONE), (4, 4, NONE), (32, 4, NONE)];
        let bad: [&[(u16, u16, u32)]; 9] = [
            &[(1, 6, NONE), (4, 4, NONE)],
            &[(1, 6, NONE), (1, 6, NONE), (4, 4, NONE), (32, 4, NONE)],
            &[(4, 4, NONE), (1, 6, NONE), (32, 4, NONE)],
            &[(1, 8, NONE), (4, 4, NONE), (32, 4, NONE)],
            &[(1, 6, NONE), (2, 6, 5), (4, 4, NONE), (32, 4, NONE)],
            &[(1, 6, NONE), (2, 6, NONE), (4, 4, NONE), (16, 7, NONE), (32, 4, NONE)],
            &[(1, 6, NONE), (4, 4, NONE), (16, 7, NONE), (16, 7, NONE), (32, 4, NONE)],
            &[(1, 6, NONE), (4, 4, NONE), (32, 4, NONE), (64, 4, NONE)],
            &[(1, 6, NONE), (4, 4, NONE), (8, 4, 1), (16, 4, NONE), (2, 4, 1), (32, 4, NONE)],
        ];
        for entries in bad {
            assert_eq!(Acl::decode(&acl(entries)), Err(Errno::EINVAL), "{entries:?}");
        }
        let good = acl(&base);
        assert_eq!(Acl::decode(&good[..good.len() - 1]), Err(Errno::EINVAL));
        assert_eq!(Acl::decode(&good[..3]), Err(Errno::EINVAL));
        assert_eq!(Acl::decode(&[1, 0, 0, 0]), Err(Errno::EOPNOTSUPP));
        assert_eq!(Acl::decode(&[2, 0, 0, 0]), Ok(None));
    }

    #[test]
    fn default_acl_limits_the_requested_mode() {
        let default = acl(&[(1, 7, NONE), (2, 7, 9), (4, 5, NONE), (16, 7, NONE), (32, 5, NONE)]);
        let (access, mode) = Acl::decode(&default).unwrap().unwrap().inherit(0o640);
        assert_eq!(mode, 0o640);
        assert_eq!(access.encode(), acl(&[(1, 6, NONE), (2, 7, 9), (4, 5, NONE), (16, 4, NONE), (32, 0, NONE)]));
        let plain = acl(&[(1, 7, NONE), (4, 5, NONE), (32, 0, NONE)]);
        let (access, mode) = Acl::decode(&plain).unwrap().unwrap().inherit(0o666);
        assert_eq!((mode, access.equivalent_mode()), (0o640, Some(0o640)));
    }

    #[test]
    fn a_named_entry_comes_before_groups_and_groups_before_others() {
        let entries = [(1, 7, NONE), (2, 6, 9), (4, 4, NONE), (8, 3, 20), (16, 6, NONE), (32, 1, NONE)];
        let acl = Acl::decode(&acl(&entries)).unwrap().unwrap();
        let granted = |user| (0..8).filter(|wanted| acl.permits(user, 10, *wanted)).collect::<Vec<_>>();
        assert_eq!(granted((9, 20)), [0, 2, 4, 6], "as the user, not by the group");
        assert_eq!(granted((5, 10)), [0, 4]);
        assert_eq!(granted((5, 20)), [0, 2], "the mask removes the other bits");
        assert_eq!(granted((5, 5)), [0, 1], "no mask for others");
    }

    #[test]
    fn chmod_changes_the_mask_or_the_group() {
        let mut masked =
            Acl::decode(&acl(&[(1, 7, NONE), (2, 7, 9), (4, 5, NONE), (16, 7, NONE), (32, 5, NONE)])).unwrap().unwrap();
        masked.chmod(0o4710);
        assert_eq!(masked.encode(), acl(&[(1, 7, NONE), (2, 7, 9), (4, 5, NONE), (16, 1, NONE), (32, 0, NONE)]));
        let mut plain = Acl::decode(&acl(&[(1, 7, NONE), (4, 5, NONE), (32, 5, NONE)])).unwrap().unwrap();
        plain.chmod(0o123);
        assert_eq!(plain.mode(), 0o123);
    }
}
