//! Carries a kept content map across this client's own commit, so that the next `>` or `>>` finds
//! it.
//!
//! Invariant: the map is kept only if nothing else has changed the file or its name meanwhile.

use pando_types::Attr;
use pando_types::command::{Commit, CommitContent, FileCommit};
use pando_types::limits::EXTENTS_PER_PAGE_MAX;
use pando_types::request::Content;

use super::Validity;
use crate::namespace::Namespace;
use crate::namespace::own_changes::ChangeMark;

/// A content map that has the bytes of a running commit, and still the attributes from before.
pub(in crate::namespace) struct CommittedContent {
    content: Content,
    size: u64,
    validity: Validity,
    /// The file was unchanged at this mark.
    pub(in crate::namespace) mark: ChangeMark,
}

impl Namespace {
    /// Call it before the commit counts as a change. `None` unless it replaces a kept map, or only
    /// appends to it.
    pub(in crate::namespace) fn begin_commit(&self, commit: &Commit) -> Option<CommittedContent> {
        let [file] = &commit.files[..] else { return None };
        let is_append = file.content.appends() && file.cut.is_none();
        if !is_append && file.cut != Some(0) || !file.punch.is_empty() || file.moved {
            return None;
        }
        let mark = self.changes().mark();
        let (mut content, validity) = self.take_kept_content(file.inode)?;
        let size = if is_append { append(&mut content, &file.content)? } else { replace(&mut content, file)? };
        Some(CommittedContent { content, size, validity, mark })
    }

    /// `attr` is the commit's reply. No other change of the file has ended before `mark`.
    pub(in crate::namespace) fn end_commit(&self, committed: CommittedContent, attr: &Attr, mark: ChangeMark) {
        let CommittedContent { content, size, validity, .. } = committed;
        let is_only_change = attr.version == content.attr.version + 1 && attr.size == size && attr.nlink == 1;
        if is_only_change && self.changes().is_unchanged(validity.name, validity.mark) {
            self.keep_changed_content(Content { attr: attr.clone(), ..content }, Validity { mark, ..validity });
        }
    }
}

/// Returns the new size, or `None` if the bytes do not follow the last page of the map.
fn append(content: &mut Content, appended: &CommitContent) -> Option<u64> {
    let size = content.attr.size;
    match appended {
        _ if content.more => None,
        CommitContent::Appended { extents, from, length } => {
            let follows = *from == size && extents.iter().all(|extent| extent.offset >= size);
            content.extents.extend_from_slice(extents);
            (follows && content.extents.len() <= EXTENTS_PER_PAGE_MAX).then_some(size + length)
        }
        CommitContent::AppendedInline(bytes) if content.inline.len() as u64 == size => {
            content.inline.extend_from_slice(bytes);
            Some(content.inline.len() as u64)
        }
        CommitContent::AppendedInline(_) | CommitContent::Extents(_) | CommitContent::Inline(_) => None,
    }
}

/// Returns the new size, or `None` if the new content is not one page of the map.
fn replace(content: &mut Content, file: &FileCommit) -> Option<u64> {
    let extents = file.content.extents();
    if file.content.appends() || extents.len() > EXTENTS_PER_PAGE_MAX {
        return None;
    }
    content.inline = file.content.inline().to_vec();
    content.extents = extents.to_vec();
    content.more = false;
    let end = extents.last().map_or(content.inline.len() as u64, |last| last.end());
    Some(end.max(file.size))
}
