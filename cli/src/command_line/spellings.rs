//! Rewrites the spellings that clap cannot declare as aliases into the declared ones.
//!
//! Invariant: a command line that has none of them stays as it is.

use std::ffi::OsString;

/// The verbs of Data Insight that are not below `insight`.
const INSIGHT_VERBS: [&str; 4] = ["report", "query", "ask", "mcp"];
/// The flags of du(1) that ask for the output which `pando du` always has.
const DU_FLAGS: [&str; 6] = ["-s", "-h", "-sh", "-hs", "--summarize", "--human-readable"];

/// The same command line in the declared spelling.
pub fn declared(mut args: Vec<OsString>) -> Vec<OsString> {
    let Some(verb) = (1..args.len()).find(|at| args[*at] != "--json") else { return args };
    let mut operands = args.split_off(args.iter().position(|arg| arg == "--").unwrap_or(args.len()).max(verb + 1));
    let mut words = args.split_off(verb + 1);
    match args[verb].to_str() {
        Some("insight") if words.first().is_some_and(|word| INSIGHT_VERBS.iter().any(|name| word == name)) => {
            args[verb] = words.remove(0);
        }
        // By itself `-h` asks for help.
        Some("du") if words != ["-h"] || !operands.is_empty() => {
            words.retain(|word| !DU_FLAGS.iter().any(|flag| word == flag));
        }
        Some("mount") if operands.is_empty() && is_bare_replace(&words) => {
            args[verb] = "replace".into();
            words.retain(|word| word != "--replace");
        }
        Some("mount" | "virtio" | "cache") => move_meta_to_front(&mut words),
        _ => {}
    }
    args.append(&mut words);
    args.append(&mut operands);
    args
}

/// Whether the words are `--replace` and a directory, without servers or options.
fn is_bare_replace(words: &[OsString]) -> bool {
    let others: Vec<_> = words.iter().filter(|word| *word != "--replace" && *word != "--json").collect();
    let [directory] = others[..] else { return false };
    words.iter().any(|word| word == "--replace") && !directory.as_encoded_bytes().starts_with(b"-")
}

/// Turns `--meta META` into the first argument.
fn move_meta_to_front(words: &mut Vec<OsString>) {
    for at in 0..words.len() {
        if let Some(meta) = words[at].to_str().and_then(|word| word.strip_prefix("--meta=")) {
            words[at] = meta.into();
        } else if words[at] == "--meta" && at + 1 < words.len() {
            words.remove(at);
        } else {
            continue;
        }
        return words[..=at].rotate_right(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(line: &str) -> String {
        declared(line.split(' ').map(OsString::from).collect()).join(" ".as_ref()).into_string().unwrap()
    }

    #[test]
    fn other_spellings_become_the_declared_ones() {
        for (line, expected) in [
            ("pando --json insight report cold", "pando --json report cold"),
            ("pando mount --replace /mnt --json", "pando replace /mnt --json"),
            ("pando du -sh a b", "pando du a b"),
            ("pando du -h a -s -- -s", "pando du a -- -s"),
            ("pando mount /mnt --daemon --meta h:1/d", "pando mount h:1/d /mnt --daemon"),
            ("pando virtio --socket s --meta=h:1", "pando virtio h:1 --socket s"),
        ] {
            assert_eq!(rewritten(line), expected);
        }
        for line in
            ["pando", "pando --", "pando du -h", "pando insight read query", "pando rm du -s", "pando mount --meta"]
        {
            assert_eq!(rewritten(line), line);
        }
    }
}
