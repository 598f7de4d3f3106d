//! Adds and removes S3 keys.

use pando_types::access_key::{AccessKey, AccessKeyId};
use pando_types::limits::ACCESS_KEYS_MAX;
use pando_types::{Errno, Reply, ShardId};

use super::OpError;
use crate::keys::{access_key, after};
use crate::kv::View;
use crate::txn::Txn;

/// EINVAL outside shard 0; EEXIST, ENOENT, ENOSPC.
pub(super) fn set<V: View>(txn: &mut Txn<'_, V>, id: AccessKeyId, key: Option<&AccessKey>) -> Result<Reply, OpError> {
    if txn.shard() != ShardId(0) {
        return Err(Errno::EINVAL.into());
    }
    let prefix = access_key::prefix();
    match (key, txn.get(&access_key::key(id))?) {
        (None, None) => return Err(Errno::ENOENT.into()),
        (None, Some(_)) => txn.delete(access_key::key(id)),
        (Some(_), Some(_)) => return Err(Errno::EEXIST.into()),
        _ if txn.scan(&prefix, &after(&prefix), ACCESS_KEYS_MAX, |_, _| Ok(()))?.len() == ACCESS_KEYS_MAX => {
            return Err(Errno::ENOSPC.into());
        }
        (Some(key), None) => txn.put(access_key::key(id), access_key::encode(key)),
    }
    Ok(Reply::Done)
}
