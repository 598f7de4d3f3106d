//! SetDivergence: keeps in the state that replicas differ, so that every later leader knows.

use pando_types::Reply;
use pando_types::comparison::Comparison;

use crate::keys::divergence;
use crate::kv::View;
use crate::txn::Txn;

pub(super) fn set<V: View>(txn: &mut Txn<'_, V>, comparison: Option<&Comparison>) -> Reply {
    let key = divergence::key(txn.shard());
    match comparison {
        Some(comparison) => txn.put(key, divergence::encode(comparison)),
        None => txn.delete(key),
    }
    Reply::Done
}
