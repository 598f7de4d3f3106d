//! Extended attributes: set and removed, with Linux's rules for their namespaces.

use pando_types::command::{AttrChange, XattrMode};
use pando_types::limits::{XATTR_VALUE_BYTES_MAX, XATTRS_PER_INODE_MAX};
use pando_types::{Errno, FileKind, InodeId, Reply, XattrName};

use super::{OpError, acl, delegation, fragment, names};
use crate::error::EngineError;
use crate::keys::inode::{HAS_ACCESS_ACL, HAS_DEFAULT_ACL, Head};
use crate::keys::{after, xattr};
use crate::kv::View;
use crate::txn::Txn;
use pando_types::acl::{ACCESS_XATTR, DEFAULT_XATTR};

/// ENOENT, E2BIG, EEXIST, ENODATA, ENOSPC (too many), EPERM (`user.` on neither file nor
/// directory), EOPNOTSUPP, EINVAL.
pub(super) fn set<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    name: &XattrName,
    value: &[u8],
    mode: XattrMode,
) -> Result<Reply, OpError> {
    let head = txn.head(id)?.ok_or(Errno::ENOENT)?;
    check_name(name, &head)?;
    delegation::refuse_adopted(txn, id)?;
    if value.len() > XATTR_VALUE_BYTES_MAX {
        return Err(Errno::E2BIG.into());
    }
    if is_acl(name.as_bytes()) {
        let parts = fragments_with_copy(txn, id, &head, name)?;
        let reply = acl::set(txn, id, &head, name.as_bytes(), value)?;
        fragment::update_fragments(txn, &parts, &AttrChange::default(), Some(value))?;
        return Ok(reply);
    }
    let exists = txn.get(&xattr::key(id, name.as_bytes()))?.is_some();
    match (mode, exists) {
        (XattrMode::Create, true) => return Err(Errno::EEXIST.into()),
        (XattrMode::Replace, false) => return Err(Errno::ENODATA.into()),
        _ => {}
    }
    if !exists {
        check_count(&head)?;
    }
    let now = txn.now();
    put(txn, id, name.as_bytes(), value)?;
    txn.inode_mut(id)?.head.ctime = now;
    Ok(Reply::Done)
}

/// ENOENT, ENODATA, EPERM, EOPNOTSUPP. Removing an absent ACL succeeds.
pub(super) fn remove<V: View>(txn: &mut Txn<'_, V>, id: InodeId, name: &XattrName) -> Result<Reply, OpError> {
    let head = txn.head(id)?.ok_or(Errno::ENOENT)?;
    check_name(name, &head)?;
    delegation::refuse_adopted(txn, id)?;
    let parts = fragments_with_copy(txn, id, &head, name)?;
    let now = txn.now();
    if drop_one(txn, id, name.as_bytes())? {
        txn.inode_mut(id)?.head.ctime = now;
        fragment::update_fragments(txn, &parts, &AttrChange::default(), Some(&[]))?;
        Ok(Reply::Done)
    } else if is_acl(name.as_bytes()) {
        Ok(Reply::Done)
    } else {
        Err(Errno::ENODATA.into())
    }
}

/// The fragments that need a copy of this attribute. Only the default ACL is copied.
fn fragments_with_copy<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    head: &Head,
    name: &XattrName,
) -> Result<Vec<(InodeId, Head)>, OpError> {
    if name.as_bytes() == DEFAULT_XATTR { fragment::parts(txn, id, head) } else { Ok(Vec::new()) }
}

fn is_acl(name: &[u8]) -> bool {
    name == ACCESS_XATTR || name == DEFAULT_XATTR
}

/// ENOSPC if the inode cannot have another attribute.
pub(super) fn check_count(head: &Head) -> Result<(), Errno> {
    if usize::from(head.xattrs) >= XATTRS_PER_INODE_MAX { Err(Errno::ENOSPC) } else { Ok(()) }
}

/// Checks that the namespace exists, is followed by a name, and is allowed for this kind of inode.
fn check_name(name: &XattrName, head: &Head) -> Result<(), Errno> {
    let name = name.as_bytes();
    if is_acl(name) {
        return if head.kind == FileKind::Symlink { Err(Errno::EOPNOTSUPP) } else { Ok(()) };
    }
    let namespaces: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];
    let namespace = namespaces.into_iter().find(|namespace| name.starts_with(namespace)).ok_or(Errno::EOPNOTSUPP)?;
    if name == namespace {
        return Err(Errno::EINVAL);
    }
    let takes_user = matches!(head.kind, FileKind::File | FileKind::Directory);
    if namespace == b"user." && !takes_user { Err(Errno::EPERM) } else { Ok(()) }
}

fn acl_flag(name: &[u8]) -> u8 {
    match name {
        ACCESS_XATTR => HAS_ACCESS_ACL,
        DEFAULT_XATTR => HAS_DEFAULT_ACL,
        _ => 0,
    }
}

/// Writes an attribute. The caller has checked the limit on their number.
pub(super) fn put<V: View>(txn: &mut Txn<'_, V>, id: InodeId, name: &[u8], value: &[u8]) -> Result<(), EngineError> {
    let key = xattr::key(id, name);
    let new = txn.get(&key)?.is_none();
    let head = &mut txn.inode_mut(id)?.head;
    head.xattrs += u16::from(new);
    head.flags |= acl_flag(name);
    let value = xattr::encode(value, txn.generation());
    txn.put(key, value);
    Ok(())
}

/// An attribute's bytes.
pub(super) fn get<V: View>(txn: &Txn<'_, V>, id: InodeId, name: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
    Ok(txn.get(&xattr::key(id, name))?.map(xattr::decode).transpose()?)
}

/// Removes an attribute. Returns whether it existed.
pub(super) fn drop_one<V: View>(txn: &mut Txn<'_, V>, id: InodeId, name: &[u8]) -> Result<bool, EngineError> {
    let key = xattr::key(id, name);
    if names::existing_head(txn, id)?.xattrs == 0 || txn.get(&key)?.is_none() {
        return Ok(false);
    }
    txn.delete(key);
    let head = &mut txn.inode_mut(id)?.head;
    head.xattrs = head.xattrs.saturating_sub(1);
    head.flags &= !acl_flag(name);
    Ok(true)
}

/// Removes all attributes; there are at most [`XATTRS_PER_INODE_MAX`].
pub(super) fn drop_all<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<(), EngineError> {
    if names::existing_head(txn, id)?.xattrs == 0 {
        return Ok(());
    }
    let prefix = xattr::prefix(id);
    for key in txn.scan(&prefix, &after(&prefix), usize::MAX, |key, _| Ok(key.to_vec()))? {
        txn.delete(key);
    }
    let head = &mut txn.inode_mut(id)?.head;
    head.xattrs = 0;
    head.flags &= !(HAS_ACCESS_ACL | HAS_DEFAULT_ACL);
    Ok(())
}
