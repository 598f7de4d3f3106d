//! Checks single files: header, sizes, comment width and forbidden constructs.

use crate::layers::PURE;

const IMPURE_WORDS: &[&str] = &["SystemTime", "Instant", "std::net", "rand::", "tokio::", "std::env"];

/// Marks of unfinished work; spelled so that this file does not contain them.
const MARKS: &[&str] = &[
    concat!("todo", "!("),
    concat!("unimplemented", "!("),
    concat!("TO", "DO"),
    concat!("FIX", "ME"),
    concat!("#[ig", "nore"),
];
const UNBOUNDED: &[&str] = &["unbounded_channel", "mpsc::unbounded", "mpsc::channel()"];
/// The ways to name the connection to the metadata servers.
const META_WORDS: &[&str] = &[".meta()", "Meta::", "Meta,", "Meta;", "Meta}", "Meta)", "Meta>", "pando_metaclient"];

const COMMENT_COLUMNS_MAX: usize = 100;
const FILE_LINES_MAX: usize = 800;
const FUNCTION_LINES_MAX: usize = 70;
const TEST_LINES_MAX: usize = 200;

pub fn check_file(path: &str, text: &str, test: bool) -> Vec<String> {
    let lines: Vec<&str> = text.lines().collect();
    let product = &lines[..if test { 0 } else { tests_begin(&lines) }];
    let mut findings = Vec::new();
    if path.ends_with("/mod.rs") {
        findings.push(format!("{path}: no mod.rs; name it after its folder"));
    }
    if !text.starts_with("//!") {
        findings.push(format!("{path}:1: begin with //! lines: what it is for, what it is not, its invariants"));
    }
    if product.len() > FILE_LINES_MAX {
        findings.push(format!("{path}: {} product lines, {FILE_LINES_MAX} at most; split it", product.len()));
    }
    if !test && lines.len() - product.len() > TEST_LINES_MAX {
        findings.push(format!("{path}: tests past {TEST_LINES_MAX} lines move to their own _test.rs"));
    }
    let all: Vec<_> = code(&lines, false).collect();
    findings.extend(named(&all, MARKS).map(|(line, word)| format!("{path}:{line}: unfinished: {word}")));
    let is_comment =
        |text: &str| text.trim_start().starts_with("//") || text.rsplit('"').next().unwrap().contains(" // ");
    let wide = all.iter().filter(|(_, text)| is_comment(text) && text.chars().count() > COMMENT_COLUMNS_MAX);
    findings.extend(
        wide.map(|(line, _)| format!("{path}:{line}: a comment line over {COMMENT_COLUMNS_MAX} columns; wrap it")),
    );
    let product_code: Vec<_> = code(product, true).collect();
    findings.extend(check_product(path, &product_code));
    findings.extend(
        long_functions(product)
            .map(|(line, n)| format!("{path}:{line}: a function of {n} lines, {FUNCTION_LINES_MAX} at most")),
    );
    findings
}

/// The rules that apply only to product code.
fn check_product(path: &str, lines: &[(usize, &str)]) -> Vec<String> {
    let mut findings = Vec::new();
    let mut add = |words: &[&str], advice: &str| {
        findings.extend(named(lines, words).map(|(line, word)| format!("{path}:{line}: {word} {advice}")));
    };
    add(&[".unwrap()"], "in product code; use expect(\"why it cannot fail\") or return the error");
    add(UNBOUNDED, "has no limit; use a bounded channel with its bound in limits.rs");
    add(&["pub fn get_", "pub async fn get_"], "says nothing; name what it returns");
    add(&["task_local!"], "hides an input; pass it as an argument");
    if PURE.iter().any(|name| path.starts_with(&format!("lib/{name}/"))) {
        add(IMPURE_WORDS, "is a hidden input; it must come with the command");
    }
    if ["front-ends/", "client-fuse/", "services/vfs/"].iter().any(|folder| path.starts_with(folder)) {
        add(META_WORDS, "goes past the checks of a user's call; use UserView, UserClient or PathClient");
    }
    if path == "client-fuse/src/adapter.rs" {
        let decides =
            lines.iter().filter(|(_, text)| text.split(|c: char| !c.is_alphanumeric()).any(|word| word == "if"));
        findings.extend(
            decides.map(|(line, _)| format!("{path}:{line}: the adapter decides nothing; move the condition to vfs")),
        );
    }
    findings
}

pub fn is_test(path: &str) -> bool {
    path.contains("/tests/")
        || path.ends_with("_test.rs")
        || ["tests/", "benches/"].iter().any(|top| path.starts_with(top))
}

/// The files that this file declares as `#[cfg(test)]` modules.
pub fn test_modules(path: &str, text: &str) -> Vec<String> {
    let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
    let stem = name.trim_end_matches(".rs");
    let below = if matches!(stem, "lib" | "main") { folder.to_owned() } else { format!("{folder}/{stem}") };
    let mut found = Vec::new();
    let mut lines = text.lines().map(str::trim);
    while let Some(line) = lines.next() {
        if line != "#[cfg(test)]" {
            continue;
        }
        let mut file = None;
        let declared =
            lines.by_ref().inspect(|l| file = l.strip_prefix("#[path = \"").or(file)).find(|l| !l.starts_with("#["));
        if let Some(module) = declared.and_then(|l| l.rsplit_once("mod ")?.1.strip_suffix(';')) {
            found.push(match file.and_then(|f| f.strip_suffix("\"]")) {
                Some(file) => format!("{folder}/{file}"),
                None => format!("{below}/{module}.rs"),
            });
        }
    }
    found
}

/// The line at which the inline test module begins, or the number of lines if there is none.
pub fn tests_begin(lines: &[&str]) -> usize {
    let starts = |at: usize| {
        let after = lines[at + 1..].iter().map(|l| l.trim()).find(|l| !l.starts_with("#[") && !l.starts_with("//"));
        lines[at].trim() == "#[cfg(test)]"
            && after.is_some_and(|l| l.trim_start_matches("pub(crate) ").starts_with("mod ") && !l.ends_with(';'))
    };
    (0..lines.len()).find(|at| starts(*at)).unwrap_or(lines.len())
}

/// The lines with their numbers.
fn code<'a>(lines: &'a [&'a str], skip_comments: bool) -> impl Iterator<Item = (usize, &'a str)> {
    lines
        .iter()
        .enumerate()
        .map(|(n, l)| (n + 1, *l))
        .filter(move |(_, l)| !(skip_comments && l.trim_start().starts_with("//")))
}

fn named<'a>(lines: &'a [(usize, &'a str)], words: &'a [&'a str]) -> impl Iterator<Item = (usize, &'a str)> {
    lines.iter().flat_map(move |(line, text)| words.iter().filter(|w| text.contains(**w)).map(move |w| (*line, *w)))
}

/// Line and length of each function that is too long. Relies on rustfmt: a body ends with `}` at
/// the indent of its `fn`.
fn long_functions(lines: &[&str]) -> impl Iterator<Item = (usize, usize)> {
    let mut found = Vec::new();
    let mut open: Option<(usize, &str)> = None;
    for (at, line) in lines.iter().enumerate() {
        let text = line.trim_start();
        if is_function(text) && !text.ends_with(';') && !text.ends_with('}') {
            open = Some((at, &line[..line.len() - text.len()]));
        } else if let Some((start, indent)) = open
            && line.strip_prefix(indent) == Some("}")
        {
            let length = at - start + 1;
            if length > FUNCTION_LINES_MAX {
                found.push((start + 1, length));
            }
            open = None;
        }
    }
    found.into_iter()
}

fn is_function(text: &str) -> bool {
    let mut words = text.split_whitespace();
    let qualifier = |w: &str| w.starts_with("pub") || matches!(w, "async" | "unsafe" | "const" | "extern" | "\"C\"");
    words.find(|w| !qualifier(w)) == Some("fn")
}

/// Asserts that a snippet has a finding that contains `reason`.
#[track_caller]
fn finds(path: &str, text: &str, reason: &str) {
    let findings = check_file(path, text, is_test(path));
    assert!(findings.iter().any(|f| f.contains(reason)), "{reason:?} is not among {findings:?}");
}

#[test]
fn good_file_has_no_findings() {
    let good = "//! What it is for.\n\n// .unwrap() in a comment\npub fn size() -> u64 {\n    7\n}\n\n#[cfg(test)]\n\
                #[allow(clippy::unwrap_used)]\nmod tests {\n    fn f() {\n        x.unwrap();\n    }\n}\n";
    assert_eq!(check_file("rpc/src/frame.rs", good, false), Vec::<String>::new());
    assert_eq!(check_file("rpc/src/doubles.rs", "//! Tests.\nfn f() { x.unwrap() }\n", true), Vec::<String>::new());
    assert!(
        is_test("rpc/src/frame/frame_test.rs") && is_test("tests/harness/src/pando.rs") && !is_test("rpc/src/frame.rs")
    );
}

#[test]
fn test_modules_are_found_by_their_declaration() {
    let text = "mod frame;\n#[cfg(test)]\nmod doubles;\n#[cfg(test)]\n#[path = \"frame/all.rs\"]\npub(crate) mod all;\n\
                #[cfg(test)]\nmod tests {\n    mod inner;\n}\n";
    assert_eq!(test_modules("rpc/src/lib.rs", text), ["rpc/src/doubles.rs", "rpc/src/frame/all.rs"]);
    assert_eq!(test_modules("rpc/src/pool.rs", "#[cfg(test)]\nmod doubles;\n"), ["rpc/src/pool/doubles.rs"]);
}

#[test]
fn bad_files_are_found() {
    let path = "rpc/src/frame.rs";
    finds(path, "use std::fmt;\n", "begin with //!");
    finds("rpc/src/frame/mod.rs", "//! x\n", "no mod.rs");
    finds(path, "//! x\nfn f() { x.unwrap() }\n", ":2: .unwrap()");
    finds(path, "//! x\n#[cfg(test)]\nmod frame_test;\nfn f() { x.unwrap() }\n", ":4: .unwrap()");
    for mark in MARKS {
        finds(path, &format!("//! x\n// {mark}\n"), "unfinished");
        finds("tests/e2e/main.rs", &format!("//! x\n{mark}\n"), "unfinished");
    }
    finds(path, "//! x\nlet (a, b) = tokio::sync::mpsc::unbounded_channel();\n", "has no limit");
    finds(path, &format!("//! x\n    // {}\n", "a".repeat(94)), ":2: a comment line");
    finds(path, &format!("//! x\nf(); // {}\n", "a".repeat(93)), ":2: a comment line");
    finds(path, "//! x\ntokio::task_local! {\n", "as an argument");
    finds(path, "//! x\npub fn get_size() {}\n", "says nothing");
    finds("lib/engine/src/ops.rs", "//! x\nlet t = SystemTime::now();\n", "hidden input");
    finds("front-ends/insight/src/tree.rs", "//! x\nuse pando_client::{Client, Meta};\n", "goes past the checks");
    finds("services/vfs/src/fs.rs", "//! x\nclient.meta().root();\n", "goes past the checks");
    finds("client-fuse/src/adapter.rs", "//! x\n    if size > 0 {\n", "decides nothing");
}

#[test]
fn sizes_are_counted() {
    let path = "rpc/src/frame.rs";
    let long_file = format!("//! x\n{}", "const A: u8 = 0;\n".repeat(FILE_LINES_MAX));
    finds(path, &long_file, "product lines");
    let function = |lines: usize| {
        format!("//! x\nimpl A {{\n    pub(crate) async fn f(\n{}    }}\n}}\n", "        a();\n".repeat(lines - 2))
    };
    finds(path, &function(FUNCTION_LINES_MAX + 1), ":3: a function of 71 lines");
    assert_eq!(check_file(path, &function(FUNCTION_LINES_MAX), false), Vec::<String>::new());
    let tests = format!("//! x\n#[cfg(test)]\nmod tests {{\n{}}}\n", "    // y\n".repeat(TEST_LINES_MAX));
    finds(path, &tests, "move to their own");
}
