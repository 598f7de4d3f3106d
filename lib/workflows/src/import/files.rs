//! Creates and replaces the files of one directory of an import.
//!
//! Invariant: the servers apply each change only if the name is still as it was seen.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use pando_client::ListedObject;
use pando_types::command::{Expected, Publish, PublishedContent, PublishedFile};
use pando_types::foreign::ForeignObject;
use pando_types::request::NamedInode;
use pando_types::{Errno, FileKind, FileName, FsError, InodeId, SegmentId, Timestamp};
use ring::rand::{SecureRandom, SystemRandom};

use super::directories::NAME_OF_A_DIRECTORY;
use super::record::ImportRecord;
use super::{Import, NamedObjects, UMASK};
use crate::error::{PathContext, Result};
use crate::limits::IMPORT_ATTEMPTS_MAX;

/// The mode, the umask, the owner and the group of a file.
type Permissions = (u32, u32, u32, u32);

impl Import<'_> {
    /// Brings the files of these objects up to date, in a directory below the target.
    pub(super) async fn publish(&self, path: &str, mut objects: NamedObjects) -> Result<()> {
        let work = async {
            let Some(directory) = self.directory(path).await? else {
                let why = "one of its directories has the name of something that is not a directory";
                objects.values().for_each(|object| self.skip(&object.key, why));
                return Ok(());
            };
            for attempt in 0..IMPORT_ATTEMPTS_MAX {
                let found = match directory.is_new && attempt == 0 {
                    true => vec![None; objects.len()],
                    false => self.read_names(directory.inode, objects.keys().cloned().collect()).await?,
                };
                objects = self.publish_once(directory.inode, objects, found).await?;
                if objects.is_empty() {
                    return Ok(());
                }
            }
            // Somebody keeps changing these names.
            self.count(|counts| counts.kept += objects.len() as u64);
            Ok::<_, FsError>(())
        };
        work.await.context("import into", &self.path_of(path))
    }

    /// Returns the objects whose names have changed since they were `found`.
    async fn publish_once(
        &self,
        parent: InodeId,
        objects: NamedObjects,
        found: Vec<Option<NamedInode>>,
    ) -> std::result::Result<NamedObjects, FsError> {
        let mut random = vec![[0; 16]; objects.len()];
        SystemRandom::new().fill(random.as_flattened_mut()).map_err(|_| FsError::bug("no random numbers"))?;
        let mut batches = BTreeMap::<Permissions, (Vec<PublishedFile>, Vec<_>)>::new();
        for (((name, object), found), random) in objects.into_iter().zip(found).zip(random) {
            let Some((expected, permissions)) = self.plan(&object, found.as_ref()) else { continue };
            let segment = SegmentId::foreign(parent.slot(), u128::from_le_bytes(random));
            match self.file_of(&object, name.clone(), expected, segment) {
                Some(file) => {
                    let (files, sources) = batches.entry(permissions).or_default();
                    files.push(file);
                    sources.push((name, object, expected));
                }
                None => self.skip(&object.key, "it is too large, or its address is too long"),
            }
        }
        let mut again = NamedObjects::new();
        for ((mode, umask, uid, gid), (files, sources)) in batches {
            let results = self.meta.publish(Publish { parent, mode, umask, uid, gid, files }).await?;
            for ((name, object, expected), result) in sources.into_iter().zip(results) {
                match result {
                    Ok(_) if expected == Expected::Nothing => self.count(|counts| counts.added += 1),
                    Ok(_) => self.count(|counts| counts.replaced += 1),
                    Err(Errno::EEXIST | Errno::EAGAIN | Errno::ENOENT | Errno::EISDIR) => {
                        again.insert(name, object);
                    }
                    Err(errno) => return Err(FsError::user(errno)),
                }
            }
        }
        Ok(again)
    }

    /// How to publish an object. `None` means that its name stays as it is, and is counted so.
    fn plan(&self, object: &ListedObject, found: Option<&NamedInode>) -> Option<(Expected, Permissions)> {
        let Some(found) = found else { return Some((Expected::Nothing, (0o666, UMASK, self.top.uid, self.top.gid))) };
        let attr = &found.attr;
        match ImportRecord::of_untouched(found, &self.origin_of(object)) {
            None if attr.kind == FileKind::Directory => self.skip(&object.key, NAME_OF_A_DIRECTORY),
            None => self.count(|counts| counts.kept += 1),
            Some(record) if Some(&record.etag) == object.etag.as_ref() && record.size == object.bytes => {
                self.count(|counts| counts.unchanged += 1);
            }
            // Like a write, new content clears the setuid and setgid bits.
            Some(_) if self.listed_keys.is_some() => {
                return Some((Expected::content_of(attr), (attr.mode & 0o777, 0, attr.uid, attr.gid)));
            }
            Some(_) => self.count(|counts| counts.outdated += 1),
        }
        None
    }

    fn origin_of(&self, object: &ListedObject) -> String {
        self.origin(&object.key[self.prefix.len()..])
    }

    /// `None` if the servers would refuse the object.
    fn file_of(
        &self,
        object: &ListedObject,
        name: FileName,
        expected: Expected,
        segment: SegmentId,
    ) -> Option<PublishedFile> {
        let (etag, bytes) = (object.etag.clone()?, object.bytes);
        let modified = object.modified.unwrap_or_else(SystemTime::now);
        let mtime = Timestamp(0).plus(modified.duration_since(UNIX_EPOCH).unwrap_or_default());
        let record = ImportRecord { version: 1, size: bytes, mtime: mtime.0, etag, origin: self.origin_of(object) };
        let xattr = Some(record.to_xattr());
        let foreign = ForeignObject { bucket: self.bucket.clone(), key: object.key.clone(), etag: record.etag, bytes };
        let content = match bytes {
            0 => PublishedContent::Inline(Vec::new()),
            _ if foreign.is_valid() => PublishedContent::Foreign(segment, Box::new(foreign)),
            _ => return None,
        };
        Some(PublishedFile { name, expected, mtime: Some(mtime), content, xattr })
    }
}
