//! Prints the files that a search of the servers has found.

use pando_client::meta::checks::ReportedFile;
use serde_json::{Value, json};

use super::{escape, with_name};

/// The paths of a file, or its inode number if it has none.
pub fn names(file: &ReportedFile) -> Vec<String> {
    if file.paths.is_empty() {
        return vec![format!("the file with inode {}", file.inode)];
    }
    file.paths.iter().map(escape::name).collect()
}

/// The sentence for a file that has, or had, names inside and outside a tenant.
pub fn crossing_link(file: &ReportedFile) -> String {
    if let [name] = &names(file)[..] {
        return format!(
            "{name} has stayed on the other side of a tenant's boundary, where it had a hard link; rename it \
             in a mount of the whole file system"
        );
    }
    format!(
        "a hard link crosses the boundary of a tenant, and only one side can open the file: {}; replace the \
         names on one side by copies",
        names(file).join(", ")
    )
}

/// One object for each path. A file without a path has one whose `path` is null.
pub fn as_json(files: &[ReportedFile]) -> Vec<Value> {
    let mut values = Vec::new();
    for ReportedFile { inode, paths } in files {
        // Inode numbers are text: many JSON readers round integers above 2^53.
        let file = json!({ "inode": inode.to_string(), "path": null });
        values.extend(paths.iter().map(|path| with_name(file.clone(), "path", path)));
        if paths.is_empty() {
            values.push(file);
        }
    }
    values
}
