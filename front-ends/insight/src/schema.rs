//! The tables and their columns, from which SQLite's declarations and the help text are made.

use std::fmt::Write;

/// A column: its name, its SQL type, and its meaning.
pub(crate) type SchemaColumn = (&'static str, &'static str, &'static str);

pub(crate) struct SchemaTable {
    pub name: &'static str,
    pub about: &'static str,
    pub columns: &'static [SchemaColumn],
    /// What it is called with.
    pub argument: Option<&'static str>,
}

pub(crate) const INTEGER: &str = "INTEGER";
pub(crate) const TEXT: &str = "TEXT";
const REAL: &str = "REAL";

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
    ("loss", REAL, ""),
    ("eval_loss", REAL, ""),
    ("is_best", INTEGER, ""),
];

const MODELS: &[SchemaColumn] = &[
    ("path", TEXT, ""),
    ("name", TEXT, ""),
    ("owner", TEXT, ""),
    ("layout", TEXT, "huggingface, lightning, deepspeed, megatron, pando, or the format"),
    ("format", TEXT, ""),
    ("architecture", TEXT, ""),
    ("parameters", INTEGER, "without the optimizer"),
    ("precision", TEXT, "like BF16"),
    ("optimizer_parameters", INTEGER, ""),
    ("optimizer_size", INTEGER, ""),
    ("is_checkpoint", INTEGER, "1 if it is a checkpoint of a run"),
    ("files", INTEGER, ""),
    ("size", INTEGER, ""),
    ("unread", INTEGER, "files that `pando insight read` has not seen"),
    ("damaged", INTEGER, ""),
    ("written_at", INTEGER, ""),
    ("read_at", INTEGER, ""),
];

const DATASETS: &[SchemaColumn] = &[
    ("path", TEXT, ""),
    ("name", TEXT, ""),
    ("owner", TEXT, ""),
    ("format", TEXT, "like parquet, jsonl or images"),
    ("samples", INTEGER, ""),
    ("is_estimated", INTEGER, ""),
    ("columns", TEXT, "JSON list"),
    ("splits", TEXT, "JSON: samples by split, like {\"train\":90}"),
    ("files", INTEGER, ""),
    ("size", INTEGER, ""),
    ("unread", INTEGER, ""),
    ("damaged", INTEGER, ""),
    ("written_at", INTEGER, ""),
    ("read_at", INTEGER, ""),
];

const RUNS: &[SchemaColumn] = &[
    ("path", TEXT, ""),
    ("name", TEXT, ""),
    ("owner", TEXT, ""),
    ("layout", TEXT, ""),
    ("architecture", TEXT, ""),
    ("parameters", INTEGER, ""),
    ("steps", INTEGER, "of the last checkpoint"),
    ("loss", REAL, "the last"),
    ("eval_loss", REAL, "the last"),
    ("checkpoints", INTEGER, "how many"),
    ("bytes", INTEGER, "of its checkpoints"),
    ("last", TEXT, "path of the last checkpoint"),
    ("best", TEXT, "path of the best checkpoint"),
    ("best_eval_loss", REAL, ""),
    ("written_at", INTEGER, ""),
];

const DELETIONS: &[SchemaColumn] = &[
    ("path", TEXT, ""),
    ("run", TEXT, ""),
    ("version", TEXT, ""),
    ("newer", INTEGER, ""),
    ("bytes", INTEGER, ""),
    ("written_at", INTEGER, ""),
    ("read_at", INTEGER, ""),
    ("keep_reason", TEXT, "NULL if it may go"),
    ("has_unknown_reader", INTEGER, ""),
    ("freed_bytes", INTEGER, ""),
    ("linked_bytes", INTEGER, ""),
    ("snapshot_bytes", INTEGER, ""),
    ("cloned_bytes", INTEGER, ""),
];

const CARDS: &[SchemaColumn] = &[
    ("path", TEXT, ""),
    ("kind", TEXT, "model, dataset, run or directory"),
    ("summary", TEXT, ""),
    ("text", TEXT, "start of its README"),
];

const LINEAGE: &[SchemaColumn] = &[
    ("direction", TEXT, "'before': what went into PATH; 'after': what was made from it"),
    ("depth", INTEGER, "1 for the jobs that used PATH itself"),
    ("job", TEXT, ""),
    ("owner", TEXT, ""),
    ("input", TEXT, "path that the job read"),
    ("input_kind", TEXT, "checkpoint, model, dataset or other"),
    ("output", TEXT, "path that it then wrote"),
    ("output_kind", TEXT, ""),
    ("read_at", INTEGER, ""),
    ("written_at", INTEGER, ""),
    ("is_cut", INTEGER, "1 if rows may be missing"),
];

const JOBS: &[SchemaColumn] = &[
    ("directory", TEXT, ""),
    ("job", TEXT, ""),
    ("owner", TEXT, ""),
    ("first_read_at", INTEGER, ""),
    ("read_at", INTEGER, ""),
    ("written_at", INTEGER, ""),
    ("opens", INTEGER, ""),
    ("read_bytes", INTEGER, ""),
];

const HEAT: &[SchemaColumn] = &[
    ("directory", TEXT, ""),
    ("day_at", INTEGER, "start of the day"),
    ("opens", INTEGER, ""),
    ("read_bytes", INTEGER, ""),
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
    SchemaTable { name, about, columns, argument: None }
}

pub(crate) const TABLES: &[SchemaTable] = &[
    table("files", FILES, "every name that is not a directory"),
    table("directories", DIRECTORIES, "every directory; sums are NULL if it cannot be listed"),
    table("usage", USAGE, "fast sums: use sum(inodes), sum(size) and sum(bytes) with GROUP BY, never count(*)"),
    table("checkpoints", CHECKPOINTS, "those of pando checkpoint, or named like checkpoint-500 or step=500.ckpt"),
    table("models", MODELS, "each model, with its shards added up"),
    table("datasets", DATASETS, "each dataset"),
    table("runs", RUNS, "each directory with checkpoints"),
    table("deletions", DELETIONS, "for each checkpoint, why it must stay or what deleting it frees"),
    table("cards", CARDS, "a few words about each thing"),
    SchemaTable { argument: Some("path"), ..table("lineage", LINEAGE, "the jobs that wrote or read PATH") },
    table("jobs", JOBS, "what each job did in each directory"),
    table("heat", HEAT, "reads by directory and day"),
    table("contents", CONTENTS, "what `pando insight read` has found in files that have not changed since"),
    table("snapshots", SNAPSHOTS, "every snapshot"),
    table("activity", ACTIVITY, "the busiest directories during one second; for administrators"),
    SchemaTable {
        argument: Some("snapshot"),
        ..table("files_at", FILES.split_at(FILES.len() - 2).0, "files in a snapshot, without storage and checksum")
    },
    SchemaTable { argument: Some("snapshot"), ..table("usage_at", USAGE, "usage in a snapshot") },
];

const FUNCTIONS: &str = "\
The dialect is SQLite, and only one SELECT. Times are seconds since 1970: compare with
unixepoch('now', '-7 days') or '2020-01-31' (UTC), show with datetime(mtime, 'unixepoch'). A
snapshot is given by its name or its path. Further functions:
  ancestor(path, top, n)  path cut to n names below top; NULL if it is not in top
  sha256(path)            reads the whole file; NULL if it cannot be opened
  peek(path)              the start of a text file, or three samples
  link_target(path)       the text of a symbolic link
  group_name(gid), top_directory(), median(x), floor, ceil, log2, log10, ln, pow, sqrt, exp, REGEXP
";

/// All tables and functions, for people and models.
pub fn describe() -> String {
    let mut text = String::new();
    for table in TABLES {
        writeln!(text, "{}: {}", table.call(), table.about).expect("a string takes any text");
        for (column, kind, meaning) in table.own_columns() {
            text += format!("  {column:20} {kind:8} {meaning}").trim_end();
            text.push('\n');
        }
        text.push('\n');
    }
    text + FUNCTIONS
}

/// The same in fewer tokens, for a model with a small context.
pub(crate) fn describe_briefly() -> String {
    let mut text = String::new();
    for table in TABLES {
        let column = |(name, _, meaning): &SchemaColumn| format!("{name} ({meaning})").replace(" ()", "");
        let columns: Vec<String> = table.own_columns().iter().map(column).collect();
        text += format!("{}: {}\n  {}", table.call(), table.about, columns.join(", ")).trim_end();
        text.push('\n');
    }
    text + FUNCTIONS
}

impl SchemaTable {
    fn call(&self) -> String {
        self.argument.map_or(self.name.into(), |argument| format!("{}('{}')", self.name, argument.to_uppercase()))
    }

    /// A table of a snapshot has the columns of the live one.
    fn own_columns(&self) -> &'static [SchemaColumn] {
        if self.argument == Some("snapshot") { &[] } else { self.columns }
    }
}
