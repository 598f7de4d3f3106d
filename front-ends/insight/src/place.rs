//! Where, when and for whom questions are asked: what a model must be told beside the schema.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::error::{InsightError, Result, failed};
use crate::job::SqlQuery;
use crate::limits::LINE_BYTES_MAX;
use crate::runner::QueryRunner;
use crate::text;

/// The circumstances of a runner's questions.
#[derive(Debug, Clone)]
pub struct QueryPlace {
    /// The path of the top directory, as answers write it.
    pub top: String,
    /// The path of the same directory on this machine, if it is in a mount.
    pub local: Option<String>,
    /// The asker, as the column `owner` writes users.
    pub owner: String,
    /// In UTC, like `2020-01-31 14:30`.
    pub now: String,
}

impl QueryPlace {
    /// Asks for the path of the top directory, which reads nothing below it.
    pub async fn find(runner: &QueryRunner, local: Option<&Path>) -> Result<QueryPlace> {
        let sql = "SELECT top_directory(), strftime('%F %R', 'now')".into();
        let answer = runner.collect(&SqlQuery { sql, ..SqlQuery::default() }, 1, LINE_BYTES_MAX).await?;
        let Some([Value::String(top), Value::String(now)]) = answer.rows.first().map(Vec::as_slice) else {
            return Err(failed("the directory has no path"));
        };
        let local = local.map(|path| text::of_name(path.as_os_str().as_bytes()));
        Ok(QueryPlace { top: top.clone(), local, owner: text::user_name(runner.scope.user.uid), now: now.clone() })
    }

    /// Some sentences for a model.
    pub(crate) fn describe(&self) -> String {
        let quoted = |name: &str| text::visible_json(&json!(name));
        let top = quoted(&self.top);
        let owner = quoted(&self.owner);
        let mut sentences = format!("The tables have only the directory {top}. The asker is the owner {owner}.");
        if let Some(local) = self.local.as_deref().filter(|local| *local != self.top) {
            sentences += &format!(" On the asker's machine, {top} has the path {}.", quoted(local));
        }
        sentences
    }

    /// A text in which the paths of this machine are written as answers write them.
    pub(crate) fn without_mount_point(&self, words: &str) -> String {
        let Some(local) = self.local.as_deref().filter(|local| *local != "/") else { return words.into() };
        let is_in_name = |letter: char| letter.is_alphanumeric() || "_-".contains(letter);
        let mut changed = String::new();
        let mut done = 0;
        for (at, _) in words.match_indices(local) {
            let before = &words[..at];
            let after = &words[at + local.len()..];
            if before.ends_with(is_in_name) || after.trim_start_matches('.').starts_with(is_in_name) {
                continue;
            }
            changed += &words[done..at];
            changed += if after.starts_with('/') { self.top.trim_end_matches('/') } else { &self.top };
            done = at + local.len();
        }
        changed + &words[done..]
    }

    /// The way from the top to a path of an answer or of this machine. A relative one stays.
    pub(crate) fn below_top<'a>(&self, path: &'a str) -> Result<&'a Path> {
        let path = Path::new(path);
        let mut starts = [Some(self.top.as_str()), self.local.as_deref()].into_iter().flatten().collect::<Vec<_>>();
        starts.sort_by_key(|start| std::cmp::Reverse(start.len()));
        let below = starts.into_iter().find_map(|start| path.strip_prefix(start).ok()).unwrap_or(path);
        if below.is_absolute() {
            return Err(InsightError::Statement(format!("the directory must be {} or below it", self.top)));
        }
        Ok(below)
    }

    /// A runner for a directory at or below the top.
    pub(crate) fn narrow(&self, runner: &QueryRunner, directory: &str) -> Result<QueryRunner> {
        let mut runner = runner.clone();
        let below = text::to_name(&self.below_top(directory)?.to_string_lossy());
        runner.scope.top.path.extend(Path::new(OsStr::from_bytes(&below)));
        Ok(runner)
    }

    /// The path on this machine of a path of an answer. `None` without a mount.
    pub fn local_path(&self, path: &str) -> Option<PathBuf> {
        let below = Path::new(path).strip_prefix(&self.top).ok()?.to_str()?;
        Some(OsStr::from_bytes(&text::to_name(&text::join(self.local.as_deref()?, below))).into())
    }
}

/// Moves a runner's top up to its mount point or root. Returns the way down, as text.
pub fn widen(runner: &mut QueryRunner) -> String {
    text::of_name(std::mem::take(&mut runner.scope.top.path).as_os_str().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_paths_lose_their_mount_point() {
        let owner = String::new();
        let now = String::new();
        let place = QueryPlace { top: "/".into(), local: Some("/mnt/p".into()), owner, now };
        let changed = place.without_mount_point("'/mnt/p/a', /mnt/pp, /x/mnt/p, /mnt/p.old or /mnt/p.");
        assert_eq!(changed, "'/a', /mnt/pp, /x/mnt/p, /mnt/p.old or /.");
    }
}
