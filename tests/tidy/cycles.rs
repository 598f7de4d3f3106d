//! Checks that the modules of a room do not import each other in a cycle.
//!
//! It reads the `use` items outside tests, and follows the re-exports of the room's own file.

use std::collections::{BTreeMap, BTreeSet};

use crate::Source;

/// `folder` is that of a crate's sources, with a final slash.
pub fn check(folder: &str, room: &str, sources: &[Source]) -> Option<String> {
    let root = format!("crate::{room}");
    let mut imports = BTreeMap::new();
    for source in sources.iter().filter(|source| !source.is_test) {
        let Some(path) = source.path.strip_prefix(folder) else { continue };
        if path.split(['/', '.']).next() == Some(room) {
            let module = format!("crate::{}", path.trim_end_matches(".rs").replace('/', "::"));
            imports.insert(module.clone(), imported_paths(&module, &source.text));
        }
    }
    let exports = imports.remove(&root).unwrap();
    let module_of = |path: &String| {
        let export = path.strip_prefix(&root).and_then(|name| exports.iter().find(|export| export.ends_with(name)));
        let path = format!("{}::", export.unwrap_or(path));
        imports.keys().rfind(|module| path.starts_with(&format!("{module}::")))
    };
    let mut edges = BTreeSet::new();
    for (module, paths) in &imports {
        edges.extend(paths.iter().filter_map(module_of).filter(|other| *other != module).map(|other| (module, other)));
    }
    // Only cycles outlast the removal of all loose ends.
    loop {
        let (importers, imported): (BTreeSet<_>, BTreeSet<_>) = edges.iter().copied().unzip();
        let count = edges.len();
        edges.retain(|(from, to)| imported.contains(from) && importers.contains(to));
        if edges.len() == count {
            return (count > 0).then(|| format!("{folder}{room}: move a type to break this import cycle: {edges:?}"));
        }
    }
}

fn imported_paths(module: &str, text: &str) -> Vec<String> {
    let mut paths = Vec::new();
    let text = format!("\n{text}");
    for start in ["\nuse ", "\npub use ", "\npub(crate) use ", "\npub(super) use "] {
        for rest in text.split(start).skip(1) {
            let item = rest.split(';').next().unwrap();
            let (prefix, names) = item.split_once('{').unwrap_or((item, ""));
            let prefix = match prefix.split_once("::") {
                Some(("crate", _)) => prefix.to_owned(),
                Some(("super", rest)) => format!("{}::{rest}", module.rsplit_once("::").unwrap().0),
                _ => format!("{module}::{}", prefix.trim_start_matches("self::")),
            };
            paths.extend(
                names.trim_end_matches(['}', ',', '\n']).split(',').map(|name| format!("{prefix}{}", name.trim())),
            );
        }
    }
    paths
}

#[test]
fn cycle_is_found_in_every_spelling() {
    let has_cycle = |text: &str| {
        let files = [("r.rs", "pub use a::A;"), ("r/a.rs", "use super::b::B;"), ("r/b.rs", text), ("r/c.rs", "")];
        let files = files.map(|(path, text)| Source { path: format!("x/{path}"), text: text.into(), is_test: false });
        check("x/", "r", &files).is_some()
    };
    assert!(!has_cycle("use std::a;\nuse super::c::A;"));
    for text in ["use super::a::A;", "use crate::r::A;", "use crate::r::{\n    a,\n    c,\n};"] {
        assert!(has_cycle(text), "{text}");
    }
}
