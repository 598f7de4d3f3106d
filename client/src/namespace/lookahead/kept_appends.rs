//! Carries a kept content map across this client's own append, so that the next `>>` finds it.
//!
//! Invariant: the map is kept only if nothing else has changed the file or its name meanwhile.

use pando_types::Attr;
use pando_types::command::{Commit, CommitContent};
use pando_types::limits::EXTENTS_PER_PAGE_MAX;
use pando_types::request::Content;

use super::Validity;
use crate::namespace::Namespace;
use crate::namespace::own_changes::ChangeMark;

/// A content map that has the bytes of a running commit, and still the attributes from before.
pub(in crate::namespace) struct AppendedContent {
    content: Content,
    size: u64,
    validity: Validity,
    /// The file was unchanged at this mark.
    pub(in crate::namespace) mark: ChangeMark,
}

impl Namespace {
    /// Call it before the commit counts as a change. `None` unless it only appends to a kept map.
    pub(in crate::namespace) fn begin_append(&self, commit: &Commit) -> Option<AppendedContent> {
        let [file] = &commit.files[..] else { return None };
        if !file.content.appends() || file.cut.is_some() || !file.punch.is_empty() || file.moved {
            return None;
        }
        let mark = self.changes().mark();
        let (mut content, validity) = self.take_kept_content(file.inode)?;
        let size = append(&mut content, &file.content)?;
        Some(AppendedContent { content, size, validity, mark })
    }

    /// `attr` is the commit's reply. No other change of the file has ended before `mark`.
    pub(in crate::namespace) fn end_append(&self, appended: AppendedContent, attr: &Attr, mark: ChangeMark) {
        let AppendedContent { content, size, validity, .. } = appended;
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
