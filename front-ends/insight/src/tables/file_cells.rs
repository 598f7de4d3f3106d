//! The cells of `files`, `files_at` and `contents`.

use pando_types::Attr;
use rusqlite::types::Value;

use super::{OwnerNames, count, kind_name, seconds, string};
use crate::files::FileRow;
use crate::formats::FileDescription;
use crate::text;

pub(super) fn cell(row: &FileRow, column: &str, owners: &OwnerNames) -> Value {
    match column {
        "size" => count(row.attr.size),
        "bytes" => count(row.attr.allocated),
        "path" => Value::Text(row.path()),
        "directory" => string(&row.directory),
        "name" => Value::Text(text::of_name(row.name.as_bytes())),
        "extension" => Value::Text(text::extension(row.name.as_bytes())),
        "kind" => string(kind_name(row.attr.kind)),
        "links" => count(row.attr.nlink),
        "is_first" => count(row.is_first),
        "storage" => Value::Integer(row.storage as i64),
        other => attribute(&row.attr, other, owners)
            .or_else(|| described(row.description.as_deref()?, other))
            .unwrap_or(Value::Null),
    }
}

/// The columns that files and directories have in common.
pub(super) fn attribute(attr: &Attr, column: &str, owners: &OwnerNames) -> Option<Value> {
    Some(match column {
        "owner" => owners.of(attr.uid),
        "uid" => count(attr.uid),
        "gid" => count(attr.gid),
        "mode" => count(attr.mode),
        "mtime" => seconds(attr.mtime),
        "ctime" => seconds(attr.ctime),
        "inode" => Value::Integer(attr.inode.0 as i64),
        _ => return None,
    })
}

fn described(found: &FileDescription, column: &str) -> Option<Value> {
    fn json(value: &Option<impl serde::Serialize>) -> Option<Value> {
        serde_json::to_string(value.as_ref()?).ok().map(Value::Text)
    }
    match column {
        "checksum" => found.checksum.as_deref().map(string),
        "format" => found.format.as_deref().map(string),
        "tensors" => found.tensors.map(count),
        "parameters" => found.parameters.map(count),
        "model_parameters" => found.model_parameters.map(count),
        "types" => json(&found.types),
        "rows" => found.rows.map(count),
        "columns" => json(&found.columns),
        "samples" => found.samples.map(count),
        "estimated_samples" => found.estimated_samples.map(count),
        "metadata" => json(&found.metadata),
        "remark" => found.remark.as_deref().map(string),
        "error" => found.error.as_deref().map(string),
        _ => None,
    }
}
