//! Checks the structure of the workspace: imports between crates and rooms, and the form of files.
//!
//! The checks read text and leave to rustc and clippy what those can check. Each rule has a test
//! with a bad example. Invariant: a finding names the file and says what to do.

#![allow(clippy::unwrap_used)]

mod crates;
mod cycles;
mod files;
mod layers;
mod rooms;
mod type_names;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use layers::LAYERS;

/// A Rust file of the workspace.
struct Source {
    /// Relative to the workspace's root.
    path: String,
    text: String,
    is_test: bool,
}

#[test]
fn workspace_is_tidy() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap();
    let mut findings = crates::check_members(&read("Cargo.toml"));
    findings.extend(crates::check_lib(LAYERS));
    let mut all = Vec::new();
    for layer in LAYERS {
        println!("{layer}");
        let sources = sources(root, layer.folder);
        findings.extend(crates::check_manifest(layer.folder, &read(&format!("{}/Cargo.toml", layer.folder))));
        findings.extend(rooms::check(layer, &sources));
        all.extend(sources);
    }
    findings.extend(all.iter().flat_map(|file| files::check_file(&file.path, &file.text, file.is_test)));
    findings.extend(cycles::check("client/src/", "file", &all));
    findings.extend(type_names::check(&all));
    assert!(findings.is_empty(), "{} findings:\n{}", findings.len(), findings.join("\n"));
    assert!(read(".ci/run").contains("dev\" test"), ".ci/run must call `./dev test`, the README's test command");
}

fn sources(root: &Path, folder: &str) -> Vec<Source> {
    let read = |path: PathBuf| {
        (path.strip_prefix(root).unwrap().to_str().unwrap().to_owned(), fs::read_to_string(path).unwrap())
    };
    let found: Vec<_> = rust_files(&root.join(folder)).into_iter().map(read).collect();
    let tests: BTreeSet<String> = found.iter().flat_map(|(path, text)| files::test_modules(path, text)).collect();
    let is_test = |path: &String| files::is_test(path) || tests.contains(path);
    found.into_iter().map(|(path, text)| Source { is_test: is_test(&path), path, text }).collect()
}

fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let is_other_crate = path.ends_with("tests/tidy");
        if path.is_dir() && path.file_name().unwrap() != "target" && !is_other_crate {
            found.extend(rust_files(&path));
        } else if path.extension().is_some_and(|e| e == "rs") {
            found.push(path);
        }
    }
    found.sort();
    found
}
