//! The layout of help: its width, groups of verbs and flags, and examples.
//!
//! Not here: the text of each flag (the file of its verb), usage errors (`usage.rs`).

use clap::{Arg, Command};

use crate::limits::HELP_COLUMNS_MAX;

/// Headings and their verbs. Other verbs appear under [`OTHER_VERBS`].
const VERB_GROUPS: [(&str, &[&str]); 7] = [
    ("Serving and Mounting", &["up", "server", "mount", "umount", "s3", "virtio", "cache", "csi"]),
    ("File and Training", &["checkpoint", "warm", "flush", "damaged", "rm", "du", "import"]),
    ("Snapshot", &["snapshot", "clone", "trash"]),
    ("Data Insight", &["report", "query", "insight", "lineage", "search", "cleanup", "ask", "mcp"]),
    ("Tenant and Limit", &["tenant", "quota", "qos"]),
    ("Access", &["cert", "session"]),
    ("Cluster", &["status", "top", "dashboard", "node", "shard", "cluster", "backup", "fsck", "gc"]),
];
const OTHER_VERBS: &str = "Other";

/// Verbs with so many flags that they are shown in groups.
const GROUPED_VERBS: [&str; 3] = ["up", "mount", "server"];
/// Headings and their flags. Other flags appear under "Options".
const GROUPS: [(&str, &[&str]); 7] = [
    ("Starting", &["daemon", "retry", "bg"]),
    (
        "Memory and caches",
        &["memory_max", "memory_log", "cache_memory", "local_cache", "local_cache_size", "no_passthrough", "no_cache"],
    ),
    ("Writing", &["staging", "staging_size", "staged", "sync_names", "async_names", "async_close", "outage_timeout"]),
    ("Access", &["tls", "tenant", "root_squash", "all_squash", "no_socket", "no_lineage", "options"]),
    ("Network", &["listen", "advertise", "allow_remote", "s3"]),
    ("Object store", &["object_store", "s3_endpoint"]),
    ("Cluster", &["join", "token_file", "founder", "zone", "rack", "machine", "pool", "replicas", "confirm_reads"]),
];

const EXAMPLES: [(&str, &[&str]); 7] = [
    ("up", &["pando up --data ~/pando ~/mnt --daemon"]),
    ("server", &["pando server --config /etc/pando/server.toml"]),
    (
        "mount",
        &[
            "pando mount meta-1:7420,meta-2:7420 /data --tls /etc/pando/client --daemon",
            "pando mount meta-1:7420/datasets /datasets -o ro --local-cache /nvme/pando",
            "pando mount meta-1:7420 /data --retry forever",
        ],
    ),
    ("snapshot", &["pando snapshot create /data/run before", "pando snapshot diff /data/run before"]),
    ("checkpoint", &["pando checkpoint list /data/run", "pando checkpoint prune /data/run --keep 3 --dry-run"]),
    ("warm", &["pando warm /datasets/images", "pando warm /datasets/images --list epoch-1.txt"]),
    ("completions", &["pando completions bash > ~/.local/share/bash-completion/completions/pando"]),
];

/// Adds the layout to the definition of the command line.
pub fn lay_out(command: Command) -> Command {
    command.max_term_width(HELP_COLUMNS_MAX).mut_subcommands(with_groups_and_examples)
}

/// Lists the verbs in groups. clap has one heading for all verbs, so it renders each group alone.
pub fn with_verb_groups(command: Command) -> Command {
    let mut complete = command.clone();
    // This adds the verb `help`.
    complete.build();
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for heading in VERB_GROUPS.iter().map(|(heading, _)| *heading).chain([OTHER_VERBS]) {
        let verbs = complete.get_subcommands().filter(|verb| !verb.is_hide_set() && heading_of(verb) == heading);
        let mut group = Command::new("pando")
            .subcommands(verbs.cloned())
            .disable_help_subcommand(true)
            .max_term_width(HELP_COLUMNS_MAX)
            .help_template("{subcommands}");
        template += &format!("{heading} Commands:\n  {}\n\n", group.render_help().to_string().trim());
    }
    command.help_template(template + "Options:\n{options}")
}

fn heading_of(verb: &Command) -> &'static str {
    let group = VERB_GROUPS.iter().find(|(_, verbs)| verbs.contains(&verb.get_name()));
    group.map_or(OTHER_VERBS, |(heading, _)| heading)
}

fn with_groups_and_examples(mut verb: Command) -> Command {
    if GROUPED_VERBS.contains(&verb.get_name()) {
        verb = verb.mut_args(with_heading);
    }
    match EXAMPLES.iter().find(|(name, _)| *name == verb.get_name()) {
        Some((_, lines)) => verb.after_long_help(format!("Examples:\n  {}", lines.join("\n  "))),
        None => verb,
    }
}

fn with_heading(flag: Arg) -> Arg {
    match GROUPS.iter().find(|(_, flags)| flags.contains(&flag.get_id().as_str())) {
        Some((heading, _)) if flag.get_help_heading().is_none() => flag.help_heading(*heading),
        _ => flag,
    }
}

#[cfg(all(test, feature = "mount", feature = "server"))]
mod tests {
    use super::*;
    use crate::command_line::definition;

    #[test]
    fn examples_are_accepted() {
        for line in EXAMPLES.iter().flat_map(|(_, lines)| *lines) {
            let parsed = definition().try_get_matches_from(line.split(' ').take_while(|word| *word != ">"));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }
    }

    #[test]
    fn each_public_verb_is_listed_once_and_in_its_group() {
        let help = with_verb_groups(definition()).render_help().to_string();
        for verb in definition().get_subcommands() {
            let lines = help.matches(&format!("\n  {} ", verb.get_name())).count();
            assert_eq!(lines, usize::from(!verb.is_hide_set()), "{}: {help}", verb.get_name());
        }
        assert!(help.contains("\nData Insight Commands:\n  report "), "{help}");
        let (_, others) = help.split_once("\nOther Commands:").expect("the last group");
        let names: Vec<_> = others.lines().skip(1).map_while(|line| line.split_whitespace().next()).collect();
        assert_eq!(names, ["help", "completions"]);
    }

    #[test]
    fn grouped_flags_exist() {
        let command = definition();
        for name in GROUPS.iter().flat_map(|(_, flags)| *flags) {
            let mut flags = command.get_subcommands().flat_map(Command::get_arguments);
            assert!(flags.any(|flag| flag.get_id() == name), "{name}");
        }
    }
}
