//! The tables and their columns, from which SQLite's declarations and the help text are made.

use std::fmt::Write;

/// A column: its name, its SQL type, and its meaning.
pub(crate) type SchemaColumn = (&'static str, &'static str, &'static str);

pub(crate) struct SchemaTable {
    pub name: &'static str,
    pub about: &'static str,
    pub columns: &'static [SchemaColumn],
    /// It is called with the name of a snapshot.
    pub takes_snapshot: bool,
}

pub(crate) const INTEGER: &str = "INTEGER";
pub(crate) const TEXT: &str = "TEXT";

/// Whether a name is that of a column with seconds since 1970, in any table.
pub(crate) fn is_time(name: &str) -> bool {
    let mut columns = TABLES.iter().flat_map(|table| table.columns);
    (name.ends_with("time") || name.ends_with("_at")) && columns.any(|column| column.0 == name)
}

const FILES: &[SchemaColumn] = &[
    ("path", TEXT, "from the root of the file system"),
    ("directory", TEXT, "path of its directory"),
    ("name", TEXT, ""),
    ("extension", TEXT, "lower case, without the dot; '' if none"),
    ("kind", TEXT, "file, symlink, fifo, socket or device"),
    ("size", INTEGER, "length in bytes"),
    ("bytes", INTEGER, "space used, as quotas count; holes use none"),
    ("owner", TEXT, "user name on this machine, or the uid"),
    ("uid", INTEGER, ""),
    ("gid", INTEGER, ""),
    ("mode", INTEGER, "permission bits"),
    ("mtime", INTEGER, "last change of the content"),
    ("ctime", INTEGER, "last change of any kind"),
    ("inode", INTEGER, ""),
    ("links", INTEGER, "number of hard links"),
    ("is_first", INTEGER, "1 for exactly one name of an inode"),
    ("storage", INTEGER, "equal for clones, which share their bytes"),
    ("checksum", TEXT, "of start, middle and end; NULL before `pando insight read`"),
];

const USAGE: &[SchemaColumn] = &[
    ("directory", TEXT, "the directory that holds them; a directory counts for itself"),
    ("owner", TEXT, ""),
    ("uid", INTEGER, ""),
    ("gid", INTEGER, ""),
    ("kind", TEXT, "as in files, or directory"),
    ("extension", TEXT, "slower: needs all names"),
    ("inodes", INTEGER, "how many; hard links count once"),
    ("size", INTEGER, ""),
    ("bytes", INTEGER, ""),
];

const DIRECTORIES: &[SchemaColumn] = &[
    ("path", TEXT, ""),
    ("parent", TEXT, "NULL for the top"),
    ("name", TEXT, ""),
    ("depth", INTEGER, "0 for the top"),
    ("owner", TEXT, ""),
    ("uid", INTEGER, ""),
    ("gid", INTEGER, ""),
    ("mode", INTEGER, ""),
    ("mtime", INTEGER, "last change of its names"),
    ("inode", INTEGER, ""),
    ("files", INTEGER, "directly in it"),
    ("bytes", INTEGER, "directly in it"),
    ("total_files", INTEGER, "in its whole tree"),
    ("total_size", INTEGER, "in its whole tree, like du -b"),
    ("total_bytes", INTEGER, "in its whole tree, like pando du"),
    ("read_at", INTEGER, "a mount last opened one of its files for reading; NULL if never"),
    ("written_at", INTEGER, "newest mtime of its files"),
    ("used_at", INTEGER, "last read, change or arrival of its files; use this to find unused data"),
];

const CHECKPOINTS: &[SchemaColumn] = &[
    ("path", TEXT, ""),
    ("run", TEXT, "path of its parent"),
    ("name", TEXT, ""),
    ("step", INTEGER, "the number at the end of the name"),
    ("owner", TEXT, ""),
    ("is_published", INTEGER, "1 if made by pando checkpoint, 0 if known by its name"),
    ("newer", INTEGER, "how many of its run are surely newer; never delete one with 0"),
    ("files", INTEGER, ""),
    ("bytes", INTEGER, ""),
    ("written_at", INTEGER, ""),
    ("read_at", INTEGER, "NULL if never"),
];

const CONTENTS: &[SchemaColumn] = &[
    ("path", TEXT, ""),
    ("directory", TEXT, ""),
    ("name", TEXT, ""),
    ("size", INTEGER, ""),
    ("format", TEXT, "safetensors, pytorch, dcp, gguf, parquet, arrow, npy, jsonl or webdataset"),
    ("tensors", INTEGER, ""),
    ("parameters", INTEGER, "elements of all tensors, also of an optimizer"),
    ("types", TEXT, "JSON: elements by type, like {\"BF16\":1000}"),
    ("rows", INTEGER, "of a table or array; NULL if only the start was read"),
    ("columns", TEXT, "JSON list: columns of a table, or the extensions of samples"),
    ("samples", INTEGER, "of WebDataset; NULL if only the start was read"),
    ("estimated_samples", INTEGER, "of WebDataset, Arrow and JSONL"),
    ("metadata", TEXT, "JSON: of safetensors, gguf and npy"),
    ("error", TEXT, "why the file is damaged"),
    ("remark", TEXT, "why values of a sound file are missing"),
    ("model_parameters", INTEGER, "without an optimizer; use this for the size of a model"),
    ("inode", INTEGER, ""),
    ("is_first", INTEGER, "1 for exactly one name of an inode"),
];

const SNAPSHOTS: &[SchemaColumn] =
    &[("name", TEXT, ""), ("directory", TEXT, ""), ("path", TEXT, "DIRECTORY/.snap/NAME"), ("created_at", INTEGER, "")];

const ACTIVITY: &[SchemaColumn] =
    &[("directory", TEXT, ""), ("operations", INTEGER, ""), ("waited_ms", INTEGER, "for their turn, summed")];

const fn table(name: &'static str, columns: &'static [SchemaColumn], about: &'static str) -> SchemaTable {
    SchemaTable { name, about, columns, takes_snapshot: false }
}

pub(crate) const TABLES: &[SchemaTable] = &[
    table("files", FILES, "every name that is not a directory"),
    table("directories", DIRECTORIES, "every directory; sums are NULL if it cannot be listed"),
    table("usage", USAGE, "fast sums: use sum(inodes), sum(size) and sum(bytes) with GROUP BY, never count(*)"),
    table("checkpoints", CHECKPOINTS, "directories of pando checkpoint, or named like checkpoint-500 or step_500"),
    table("contents", CONTENTS, "what `pando insight read` has found in files that have not changed since"),
    table("snapshots", SNAPSHOTS, "every snapshot"),
    table("activity", ACTIVITY, "the busiest directories during one second; for administrators"),
    SchemaTable {
        takes_snapshot: true,
        ..table("files_at", FILES.split_at(FILES.len() - 2).0, "files in a snapshot, without storage and checksum")
    },
    SchemaTable { takes_snapshot: true, ..table("usage_at", USAGE, "usage in a snapshot") },
];

const FUNCTIONS: &str = "\
The dialect is SQLite, and only one SELECT. Times are seconds since 1970: compare with
unixepoch('now', '-7 days') or '2020-01-31' (UTC), show with datetime(mtime, 'unixepoch'). A
snapshot is given by its name or its path. Further functions:
  ancestor(path, top, n)  path cut to n names below top; NULL if it is not in top
  sha256(path)            reads the whole file; NULL if it cannot be opened
  link_target(path)       the text of a symbolic link
  group_name(gid), top_directory(), median(x), floor, ceil, log2, log10, ln, pow, sqrt, exp, REGEXP
";

/// All tables and functions, for people and models.
pub fn describe() -> String {
    let mut text = String::new();
    for SchemaTable { name, about, columns, takes_snapshot } in TABLES {
        let argument = if *takes_snapshot { "('SNAPSHOT')" } else { "" };
        writeln!(text, "{name}{argument}: {about}").expect("a string takes any text");
        for (column, kind, meaning) in columns.iter().filter(|_| !takes_snapshot) {
            text += format!("  {column:18}{kind:8} {meaning}").trim_end();
            text.push('\n');
        }
        text.push('\n');
    }
    text + FUNCTIONS
}
