//! Checks the dependencies in each Cargo.toml against the table of layers.

use crate::layers::{FENCES, LAYERS, Layer, PURE};

const IMPURE_CRATES: &[&str] = &[
    "tokio",
    "async-std",
    "smol",
    "mio",
    "socket2",
    "hyper",
    "reqwest",
    "rand",
    "getrandom",
    "fastrand",
    "uuid",
    "chrono",
    "time",
];

/// Checks one Cargo.toml, including its dev- and build-dependencies.
pub fn check_manifest(folder: &str, manifest: &str) -> Vec<String> {
    let mut findings = Vec::new();
    let table: toml::Table = manifest.parse().unwrap();
    let layer = LAYERS.iter().find(|layer| layer.folder == folder).unwrap();
    for (name, value) in dependencies(&table) {
        if let Some(imported) = name.strip_prefix("pando-")
            && !layer.may_import(imported)
        {
            findings.push(format!("{folder}/Cargo.toml: {folder} may not import {imported}; see tidy/layers.rs"));
        }
        for (fenced, homes) in FENCES {
            if family(&name, fenced) && !homes.contains(&layer.name()) {
                findings.push(format!("{folder}/Cargo.toml: {name} belongs in {} only", homes.join(" and ")));
            }
        }
        if PURE.contains(&layer.name()) && IMPURE_CRATES.iter().any(|bad| family(&name, bad)) {
            findings.push(format!("{folder}/Cargo.toml: {name} is not allowed in {folder}, which is pure"));
        }
        let shared = value.get("workspace").and_then(toml::Value::as_bool) == Some(true) || value.get("path").is_some();
        if !shared {
            findings.push(format!(
                "{folder}/Cargo.toml: {name} must be `workspace = true`, so that there is one version of it"
            ));
        }
    }
    if table.get("lints").and_then(|l| l.get("workspace")).and_then(toml::Value::as_bool) != Some(true) {
        findings.push(format!("{folder}/Cargo.toml: add [lints] workspace = true"));
    }
    findings
}

/// Whether `name` is `head` or one of its companion crates, as `tokio-util` is for `tokio`.
fn family(name: &str, head: &str) -> bool {
    name == head || name.strip_prefix(head).is_some_and(|rest| rest.starts_with(['-', '_']))
}

fn dependencies(table: &toml::Table) -> Vec<(String, toml::Value)> {
    let mut found = Vec::new();
    for kind in ["dependencies", "dev-dependencies", "build-dependencies"] {
        if let Some(list) = table.get(kind).and_then(toml::Value::as_table) {
            found.extend(list.iter().map(|(name, value)| (name.clone(), value.clone())));
        }
    }
    if let Some(targets) = table.get("target").and_then(toml::Value::as_table) {
        found.extend(targets.values().filter_map(toml::Value::as_table).flat_map(dependencies));
    }
    found
}

/// The workspace has the crates of [`LAYERS`], no more and no fewer.
pub fn check_members(workspace: &str) -> Vec<String> {
    let table: toml::Table = workspace.parse().unwrap();
    let members: Vec<&str> =
        table["workspace"]["members"].as_array().unwrap().iter().filter_map(toml::Value::as_str).collect();
    let unknown = members.iter().filter(|m| !LAYERS.iter().any(|layer| layer.folder == **m));
    let lost = LAYERS.iter().map(|layer| layer.folder).filter(|name| !members.contains(name));
    unknown
        .map(|m| format!("Cargo.toml: {m} is not in the table; add it to tidy/layers.rs"))
        .chain(lost.map(|m| format!("Cargo.toml: {m} is not a member")))
        .collect()
}

/// `lib/` holds only what lies below `client`, so its crates may import only each other.
pub fn check_lib(layers: &[Layer]) -> Vec<String> {
    let (inside, outside): (Vec<_>, Vec<_>) = layers.iter().partition(|layer| layer.folder.starts_with("lib/"));
    let mut findings = Vec::new();
    for layer in inside {
        for above in outside.iter().filter(|above| layer.may_import(above.name())) {
            findings.push(format!("tidy/layers.rs: {} imports {}; move it out of lib/", layer.folder, above.folder));
        }
    }
    findings
}

#[test]
fn lib_crate_that_imports_from_outside_is_found() {
    let layer = |folder, imports| Layer { folder, imports, floors: &[] };
    for (imports, count) in [("types", 0), ("client types", 1), ("vfs", 1), ("all", 2)] {
        let layers = [
            layer("services/vfs", "client"),
            layer("client", "types"),
            layer("lib/new", imports),
            layer("lib/types", ""),
        ];
        assert_eq!(check_lib(&layers).len(), count, "{imports}");
    }
}

#[test]
fn bad_imports_are_found() {
    let rest = "[lints]\nworkspace = true\n";
    let check = |folder: &str, text: &str| check_manifest(folder, &format!("{text}\n{rest}")).join("\n");
    assert_eq!(check("lib/engine", "[dependencies]\npando-types.workspace = true\nrocksdb.workspace = true"), "");
    for (folder, text, reason) in [
        ("lib/engine", "[dependencies]\npando-rpc.workspace = true", "may not import rpc"),
        ("client", "[dev-dependencies]\npando-metaserver.workspace = true", "may not import metaserver"),
        ("client", "[target.'cfg(unix)'.dependencies]\npando-raft.workspace = true", "may not import raft"),
        ("metaserver", "[dependencies]\nopenraft.workspace = true", "belongs in raft only"),
        ("client", "[dev-dependencies]\nrocksdb.workspace = true", "belongs in engine and raft only"),
        ("cli", "[dependencies]\nfuser.workspace = true", "belongs in client-fuse and benches only"),
        ("services/vfs", "[dependencies]\nfuser.workspace = true", "belongs in client-fuse and benches only"),
        ("services/workflows", "[dependencies]\nclap.workspace = true", "belongs in cli only"),
        ("lib/rpc", "[dependencies]\nobject_store.workspace = true", "belongs in segments only"),
        ("metaserver", "[dependencies]\nrustls.workspace = true", "belongs in insight and rpc and segments only"),
        ("client", "[dependencies]\ntokio-rustls.workspace = true", "belongs in rpc and s3-gateway and segments only"),
        ("tests", "[dependencies]\nrcgen.workspace = true", "belongs in rpc and segments and workflows only"),
        ("lib/rpc", "[dependencies]\nanyhow.workspace = true", "belongs in cli"),
        ("lib/types", "[dependencies]\ntokio-util.workspace = true", "which is pure"),
        ("lib/engine", "[build-dependencies]\nrand.workspace = true", "which is pure"),
        ("lib/rpc", "[dependencies]\nbytes = \"1\"", "must be `workspace = true`"),
    ] {
        assert!(check(folder, text).contains(reason), "{folder}: {text} must be found: {reason}");
    }
    assert!(check_manifest("lib/rpc", "[dependencies]").concat().contains("[lints]"));
    assert!(
        check_members("[workspace]\nmembers = [\"lib/types\", \"utils\"]")
            .concat()
            .contains("utils is not in the table")
    );
    assert!(check_members("[workspace]\nmembers = [\"lib/types\"]").concat().contains("rpc is not a member"));
}
