//! What the names of files and directories say about checkpoints, models and datasets.
//!
//! Not here: what their bytes say (`formats.rs`). Everything here is a function of names alone.

use pando_client::checkpoint::order::split_step;

use crate::formats::FileFormat;

/// What trainers call their checkpoints, before the number and without separators.
const CHECKPOINT_NAMES: [&str; 6] = ["checkpoint", "ckpt", "step", "globalstep", "iter", "epoch"];
const SPLITS: [&str; 7] = ["train", "test", "validation", "valid", "val", "dev", "eval"];
/// What stands before the number of a shard.
const SHARD_WORDS: [&str; 8] = ["rank_", "rank-", "rank", "shard_", "shard-", "shard", "-of-", "consolidated."];
/// Parts of the names of files and directories with the state of training, and without the model.
const STATE_WORDS: [&str; 8] =
    ["optim", "rng_state", "random_state", "scheduler", "training_args", "scaler", "extra_state", "dataloader"];
/// How libraries name the weights that they load from a directory.
const USUAL_WEIGHTS: [&str; 5] = ["model", "pytorch_model", "adapter_model", "diffusion_pytorch_model", "consolidated"];
/// A smaller table is more often a log than a dataset.
const TABLE_BYTES_MIN: u64 = 1 << 20;

/// What a file is a part of, with its format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileRole {
    Weights(&'static str),
    /// It has many samples.
    Data(&'static str),
    /// It is one sample.
    Media(&'static str),
}

impl FileRole {
    /// The role of a value of the column `format`.
    pub fn of_format(format: &str) -> Option<FileRole> {
        let find = |names: &[&'static str]| names.iter().copied().find(|name| *name == format);
        let weights = find(&["safetensors", "pytorch", "dcp", "gguf"]).map(FileRole::Weights);
        weights.or_else(|| find(&["parquet", "arrow", "npy", "jsonl", "webdataset"]).map(FileRole::Data))
    }

    /// The role of a file whose bytes have no reader.
    pub fn without_reader(name: &[u8], size: u64) -> Option<FileRole> {
        let mut extension = [0; 9];
        let end = &name[name.iter().rposition(|byte| *byte == b'.')? + 1..];
        let extension = extension.get_mut(..end.len())?;
        extension.copy_from_slice(end);
        extension.make_ascii_lowercase();
        let has = |word: &[u8]| name.windows(word.len()).any(|part| part == word);
        Some(match &*extension {
            b"jpg" | b"jpeg" | b"png" | b"webp" | b"tif" | b"tiff" | b"bmp" => FileRole::Media("images"),
            b"wav" | b"flac" | b"mp3" | b"ogg" | b"opus" | b"m4a" => FileRole::Media("audio"),
            b"mp4" | b"avi" | b"mkv" | b"webm" | b"mov" => FileRole::Media("video"),
            b"mds" => FileRole::Data("mds"),
            b"tfrecord" | b"tfrecords" => FileRole::Data("tfrecord"),
            b"csv" | b"tsv" if size >= TABLE_BYTES_MIN => FileRole::Data("csv"),
            b"gz" | b"zst" | b"zstd" if has(b".jsonl.") || has(b".json.") => FileRole::Data("jsonl"),
            b"bin" if name.starts_with(b"chunk-") => FileRole::Data("litdata"),
            _ => return None,
        })
    }

    /// The role that a name promises.
    pub fn of_name(name: &[u8], size: u64) -> Option<FileRole> {
        if name == b".metadata" {
            return Some(FileRole::Weights("dcp"));
        }
        if name.ends_with(b".bin") && USUAL_WEIGHTS.iter().any(|start| name.starts_with(start.as_bytes())) {
            return Some(FileRole::Weights("pytorch"));
        }
        FileRole::without_reader(name, size).or_else(|| FileRole::of_format(FileFormat::of_name(name)?.name()))
    }
}

pub(crate) fn name_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// The directory of a path. The root is its own.
pub(crate) fn parent_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("/", |(parent, _)| if parent.is_empty() { "/" } else { parent })
}

pub(crate) fn is_checkpoint_name(name: &str) -> bool {
    let (stem, step) = split_step(name);
    step.is_some() && CHECKPOINT_NAMES.contains(&stem.replace(['-', '_', '=', '.'], "").to_ascii_lowercase().as_str())
}

/// For a checkpoint that is one file: a name with its step at the end, like that of a directory.
/// Lightning writes `epoch=3-step=1500.ckpt`.
pub(crate) fn checkpoint_file_name(name: &str) -> Option<String> {
    let (stem, extension) = name.rsplit_once('.')?;
    if !matches!(extension, "ckpt" | "pt" | "pth") || name.starts_with('.') {
        return None;
    }
    let by_key = |key: &str| {
        let digits: String = stem.split_once(key)?.1.chars().take_while(char::is_ascii_digit).collect();
        let start = stem.split_once('=')?.0;
        (!digits.is_empty()).then(|| format!("{start}={key}{digits}"))
    };
    let is_sharded = series_name(name) != name;
    by_key("step=")
        .or_else(|| by_key("epoch="))
        .or_else(|| is_checkpoint_name(stem).then(|| stem.into()))
        .filter(|_| !is_sharded)
}

/// The name that all shards of one set of weights share: their numbers become `#`.
pub(crate) fn series_name(name: &str) -> String {
    if name == ".metadata" || name.ends_with(".distcp") {
        return ".metadata".into();
    }
    let mut series = String::new();
    let mut rest = name;
    while let Some(start) = rest.find(|letter: char| letter.is_ascii_digit()) {
        series += &rest[..start];
        let after = rest[start..].trim_start_matches(|letter: char| letter.is_ascii_digit());
        let follows_word = SHARD_WORDS.iter().any(|word| series.ends_with(word));
        let is_shard = follows_word || after.starts_with("-of-") || name.ends_with("_states.pt");
        series += if is_shard { "#" } else { &rest[start..rest.len() - after.len()] };
        rest = after;
    }
    series + rest
}

pub(crate) fn is_training_state(name: &str) -> bool {
    // Megatron has the model and the optimizer in one file.
    name == "common.pt" || (!name.starts_with("model_optim") && STATE_WORDS.iter().any(|word| name.contains(word)))
}

pub(crate) fn is_usual_weights(name: &str) -> bool {
    USUAL_WEIGHTS.iter().any(|start| name.starts_with(start))
}

/// The split that a word of a name stands for, as in `train-00000-of-00004.parquet`.
pub(crate) fn split_in(name: &str) -> Option<&'static str> {
    let mut words = name.split(|letter: char| !letter.is_ascii_alphabetic());
    words.find_map(|word| SPLITS.into_iter().find(|split| split.eq_ignore_ascii_case(word)))
}

fn split_named(name: &str) -> Option<&'static str> {
    let word = name.strip_prefix("split=").unwrap_or(name).trim_end_matches(|letter: char| letter.is_ascii_digit());
    SPLITS.into_iter().find(|split| split.eq_ignore_ascii_case(word))
}

/// The top of the dataset that a directory of data belongs to, and the split that its path names.
/// `is_class` says that its siblings are the other classes. The result is `top` or below it.
pub(crate) fn dataset_root<'a>(mut path: &'a str, top: &str, is_class: bool) -> (&'a str, Option<&'static str>) {
    let mut split = None;
    let mut is_part = is_class;
    while path.len() > top.len() {
        let name = name_of(path);
        let parent = parent_of(path);
        is_part |= split_named(name).is_some() || name.contains('=') || split_named(name_of(parent)).is_some();
        // Hugging Face's repositories have the files in `data`.
        is_part |= name == "data" && name_of(parent_of(parent)) == "snapshots";
        if !is_part || parent == "/" {
            break;
        }
        split = split_named(name).or(split);
        path = parent;
        is_part = false;
    }
    (path, split)
}

/// For a path in Hugging Face's cache: the repository's directory, its kind and its name.
pub(crate) fn cached_repository(path: &str) -> Option<(&str, &'static str, String)> {
    [("/models--", "model"), ("/datasets--", "dataset")].into_iter().find_map(|(mark, kind)| {
        let start = path.find(mark)? + mark.len();
        let end = path[start..].find('/').map_or(path.len(), |length| start + length);
        Some((&path[..end], kind, path[start..end].replace("--", "/")))
    })
}

/// The path that a relative symbolic link in `directory` leads to, by its text alone.
pub(crate) fn follow(directory: &str, target: &str) -> String {
    target.split('/').fold(directory.to_owned(), |path, name| match name {
        "" | "." => path,
        ".." => parent_of(&path).to_owned(),
        _ => crate::text::join(&path, name),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_share_a_series_and_steps_do_not() {
        for (name, series) in [
            ("model-00002-of-00010.safetensors", "model-#-of-#.safetensors"),
            ("zero_pp_rank_3_mp_rank_00_optim_states.pt", "zero_pp_rank_#_mp_rank_#_optim_states.pt"),
            ("consolidated.07.pth", "consolidated.#.pth"),
            ("__3_0.distcp", ".metadata"),
            ("model_100.pt", "model_100.pt"),
            ("llama-3-Q4_0.gguf", "llama-3-Q4_0.gguf"),
        ] {
            assert_eq!(series_name(name), series);
        }
    }

    #[test]
    fn file_is_a_checkpoint_only_with_a_step_and_without_other_ranks() {
        for (name, step) in [
            ("epoch=3-step=1500-v1.ckpt", Some(1500)),
            ("best-epoch=07-val_loss=0.31.ckpt", Some(7)),
            ("ckpt_200.pt", Some(200)),
            ("step=5-rank_0.pt", None),
            ("last.ckpt", None),
            ("step_5.json", None),
        ] {
            assert_eq!(checkpoint_file_name(name).and_then(|name| split_step(&name).1), step, "{name}");
        }
    }

    #[test]
    fn dataset_is_above_its_splits_classes_and_partitions() {
        for (path, is_class, root, split) in [
            ("/d/imagenet/train/n01", true, "/d/imagenet", Some("train")),
            ("/d/coco/val2017", false, "/d/coco", Some("val")),
            ("/d/logs/year=2020/month=1", false, "/d/logs", None),
            ("/d/pets/cat", true, "/d/pets", None),
            ("/d/web", false, "/d/web", None),
            ("/train", false, "/train", None),
        ] {
            assert_eq!(dataset_root(path, "/", is_class), (root, split));
        }
        assert_eq!(dataset_root("/d/x/train", "/d/x/train", false).0, "/d/x/train");
    }
}
