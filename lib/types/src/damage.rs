//! The rules on damaged files that servers and clients share. A file is damaged while it lacks
//! data that a write has accepted.

use crate::name::FileName;

/// A file with more lost ranges than this counts as lost from the first of them to the last.
pub const LOST_RANGES_MAX: usize = 64;

/// `.NAME.deleted` is a checkpoint that is being deleted.
pub const DELETED_SUFFIX: &str = "deleted";
/// `.NAME.replaced` is a checkpoint whose step is saved again.
pub const REPLACED_SUFFIX: &str = "replaced";

/// Begins the name of a copy that a clone or a restore has not published yet.
pub const UNPUBLISHED_PREFIX: &str = ".pando-copy";

/// Whether an entry may leave this name although it is damaged, within its directory or to the one
/// above. So the damage of a copy can be recorded before the copy appears.
pub fn is_unpublished_name(name: &FileName) -> bool {
    name.as_bytes().starts_with(UNPUBLISHED_PREFIX.as_bytes())
}

/// Whether a directory with damaged files may take this name within its parent. Such a rename
/// withdraws the files, and publishes nothing.
pub fn is_withdrawn_name(name: &FileName) -> bool {
    let Some(hidden) = name.as_bytes().strip_prefix(b".") else { return false };
    let has_suffix = |suffix: &str| hidden.strip_suffix(suffix.as_bytes()).is_some_and(|stem| stem.ends_with(b"."));
    has_suffix(DELETED_SUFFIX) || has_suffix(REPLACED_SUFFIX)
}
