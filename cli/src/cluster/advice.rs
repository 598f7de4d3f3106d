//! Messages for a cluster that was not named, or that none of its servers lets this process reach.

use std::path::Path;

use super::servers;
use crate::data_directory::DataDirectory;
use crate::mount_attribute;
use crate::output::escape;

/// The file that the package's unit gives to `pando server`.
const SERVER_CONFIG: &str = "/etc/pando/server.toml";

/// The message for a verb without META and `--data`, if no server runs on the default directory.
pub fn no_cluster_named(data: &DataDirectory) -> String {
    let mount = mount_attribute::all().into_iter().next().map(|(point, _)| escape::shell(&point));
    missing_meta(data, mount.or_else(|| configured_address(Path::new(SERVER_CONFIG))))
}

fn missing_meta(data: &DataDirectory, known_meta: Option<String>) -> String {
    let path = escape::shell(data.path());
    let start = format!("no cluster is named, and nothing runs on {path}; give META or set PANDO_META");
    // On an empty directory `pando up` creates a second file system.
    match known_meta {
        _ if data.exists() => format!("{start}, or start that server with `pando up --data {path}`"),
        Some(meta) => format!("{start}, like {meta} on this machine"),
        None => format!("{start}, as HOST:PORT or a mount point; `pando up` creates a new file system"),
    }
}

/// The address of the server that a `server.toml` describes.
#[cfg(feature = "server")]
fn configured_address(config: &Path) -> Option<String> {
    use pando_client::{input, limits};

    let text = input::read_text(std::fs::File::open(config).ok()?, limits::SETTINGS_FILE_BYTES_MAX).ok()?;
    let table = toml::de::DeTable::parse(&text).ok()?;
    let address = ["advertise", "listen"].into_iter().find_map(|key| table.get_ref().get(key)?.get_ref().as_str());
    address.map(str::to_owned)
}

#[cfg(not(feature = "server"))]
fn configured_address(_: &Path) -> Option<String> {
    None
}

/// Joins the clauses of a message that are repeated, or that differ only in a server's address.
pub fn merge_repeats(message: &str) -> String {
    let mut merged: Vec<MergedClause<'_>> = Vec::new();
    for clause in message.split("; ") {
        let address = clause.split(' ').map(|word| word.trim_end_matches(':')).find(|word| servers(word) == Some(word));
        let (before, after) = address.and_then(|address| clause.split_once(address)).unwrap_or((clause, ""));
        match merged.iter_mut().find(|known| known.before == before && known.after == after) {
            Some(known) => known.addresses.extend(address),
            None => merged.push(MergedClause { before, addresses: Vec::from_iter(address), after }),
        }
    }
    let clauses = merged.iter().map(|clause| [clause.before, &clause.addresses.join(","), clause.after].concat());
    clauses.collect::<Vec<_>>().join("; ")
}

struct MergedClause<'a> {
    before: &'a str,
    addresses: Vec<&'a str>,
    after: &'a str,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_failure_of_several_servers_is_named_once() {
        let refusal = |address| format!("no connection to the server at {address}: it speaks TLS only; give --tls");
        assert_eq!(merge_repeats(&[refusal("a:1"), refusal("b:2")].join("; ")), refusal("a:1,b:2"));
        let different = format!("cannot connect to c:3: refused; is it running?; {}", refusal("a:1"));
        assert_eq!(merge_repeats(&different), different);
    }

    #[test]
    fn pando_up_is_advised_only_if_it_starts_no_second_file_system() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDirectory::at(Some(dir.path())).unwrap();
        let message = missing_meta(&data, Some("/mnt/pando".into()));
        assert!(message.contains("like /mnt/pando") && !message.contains("pando up"), "{message}");
        assert!(missing_meta(&data, None).contains("`pando up` creates a new file system"));
        std::fs::write(dir.path().join("FORMAT"), "").unwrap();
        assert!(missing_meta(&data, Some("/mnt/pando".into())).contains("`pando up --data"));
    }

    #[cfg(feature = "server")]
    #[test]
    fn address_of_a_node_comes_from_its_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("server.toml");
        assert_eq!(configured_address(&config), None);
        std::fs::write(&config, "listen = \"0.0.0.0:7420\"\nadvertise = \"meta-1:7420\"\n").unwrap();
        assert_eq!(configured_address(&config).as_deref(), Some("meta-1:7420"));
    }
}
