//! `server.toml`: each key is a flag of `pando server`, and that flag's parser reads its value.
//!
//! There is no list of keys, so every new flag is also a key. Only the keys of 0.1.0 that differ
//! from their flags are listed. Not here: checks that involve several values (`pando_metaserver`).

use std::collections::BTreeMap;
use std::error::Error;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail, ensure};
use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use pando_client::limits::SETTINGS_FILE_BYTES_MAX;
use pando_client::{TlsFiles, input};
use pando_metaserver::Config;
use toml::de::{DeTable, DeValue};

use super::ServerArgs;
use crate::output::{self, Text};
use crate::server_flags::default_config;

const EXAMPLE: &str = include_str!("example.toml");
const HINT: &str = "`pando help config` shows all keys";
/// Keys of 0.1.0, and their flags.
const OLD_KEYS: [(&str, &str); 4] =
    [("cache_bytes", "cache-memory"), ("labels.zone", "zone"), ("labels.rack", "rack"), ("labels.node", "machine")];
/// Keys that name the files of `tls` one by one.
const TLS_KEYS: [&str; 3] = ["tls.ca", "tls.cert", "tls.key"];

/// The parsed configuration file.
#[derive(Default)]
struct FileSettings {
    /// Maps a flag's name to its id and its command line argument (`None` for a false switch).
    flags: BTreeMap<String, (clap::Id, Option<String>)>,
    /// In the order of [`TLS_KEYS`].
    tls: [Option<PathBuf>; 3],
}

/// `pando help config`.
pub fn print_example_config() -> ExitCode {
    let printed = output::print(false, &serde_json::Value::Null, Text::from_iter(EXAMPLE.lines()));
    let printed = printed.inspect_err(|error| output::report(&format!("cannot write the example: {error}")));
    ExitCode::from(u8::from(printed.is_err()))
}

/// Merges the arguments `words`, the environment and the file, in that order of precedence.
pub(super) fn load(path: &Path, command: &Command, words: &[OsString]) -> anyhow::Result<(ServerArgs, Config)> {
    let unusable = || format!("the configuration {} cannot be used", path.display());
    let file = read(path).and_then(|text| parse(&text)).with_context(unusable)?;
    let given = matches(command, words.iter().cloned())?;
    let is_given = |id: &str| given.value_source(id).is_some_and(|source| source != ValueSource::DefaultValue);
    let from_file = file.flags.into_values().filter(|(id, _)| !is_given(id.as_str())).filter_map(|(_, word)| word);
    let all = matches(command, words.iter().cloned().chain(from_file.map(OsString::from))).with_context(unusable)?;
    let mut server = ServerArgs::from_arg_matches(&all)?;

    let mut config = default_config(server.data.clone().unwrap_or_default(), "");
    // The file's endpoint belongs to the file's store, so `apply` drops the endpoint if a flag
    // names the store.
    let settings = &mut server.settings;
    config.object_store = settings.object_store.take_if(|_| !is_given("object_store")).unwrap_or_default();
    config.s3_endpoint = settings.s3_endpoint.take_if(|_| !is_given("s3_endpoint"));
    config.tls = match file.tls {
        [Some(ca), Some(cert), Some(key)] => Some(TlsFiles { ca, cert, key }),
        _ => None,
    };
    settings.apply(&mut config)?;
    Ok((server, config))
}

fn matches(command: &Command, words: impl Iterator<Item = OsString>) -> anyhow::Result<ArgMatches> {
    let parsed = command.clone().no_binary_name(true).try_get_matches_from(words);
    let verb = parsed.map_err(|error| anyhow!(reason(&error)))?.remove_subcommand();
    Ok(verb.context("the command line has no subcommand")?.1)
}

fn read(path: &Path) -> anyhow::Result<String> {
    let bytes = File::open(path).and_then(|file| input::read_bytes(file, SETTINGS_FILE_BYTES_MAX));
    let bytes = bytes.map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => anyhow!("{error}; name a file like the one that `pando help config` prints"),
        _ => anyhow!("{error}; give an existing, readable file"),
    })?;
    ensure!(!bytes.contains(&0), "it is UTF-16, or not text; save it as UTF-8 (`iconv -f UTF-16 -t UTF-8`)");
    String::from_utf8(bytes).map_err(|error| {
        let line = line_of(error.as_bytes(), error.utf8_error().valid_up_to());
        anyhow!("line {line} is not UTF-8, perhaps Latin-1; save the file as UTF-8 (`iconv -f LATIN1 -t UTF-8`)")
    })
}

fn line_of(text: &[u8], offset: usize) -> usize {
    1 + text.iter().take(offset).filter(|byte| **byte == b'\n').count()
}

fn parse(text: &str) -> anyhow::Result<FileSettings> {
    let at = |offset| format!("line {}", line_of(text.as_bytes(), offset));
    let table = DeTable::parse(text).map_err(|error| {
        let line = at(error.span().map_or(0, |span| span.start));
        anyhow!("{line}: {}; write each key once, like cache_memory = \"256M\", with the quotes", error.message())
    })?;
    let mut file = FileSettings::default();
    for (key, value) in table.get_ref() {
        let (name, line) = (key.get_ref().as_ref(), || at(key.span().start));
        match value.get_ref() {
            DeValue::Table(inner) if name == "tls" || name == "labels" => {
                for (key, value) in inner {
                    file.set(&format!("{name}.{}", key.get_ref()), value.get_ref())
                        .with_context(|| at(key.span().start))?;
                }
                let is_whole = name != "tls" || file.tls.iter().all(Option::is_some);
                ensure!(is_whole, "{}: [tls] needs ca, cert and key; or give their directory, tls = \"DIR\"", line());
            }
            DeValue::Table(_) => bail!("{}: there is no section [{name}]; {HINT}", line()),
            _ if name.contains('.') => bail!("{}: there is no key \"{name}\"; {HINT}", line()),
            value => file.set(name, value).with_context(line)?,
        }
    }
    Ok(file)
}

/// The flags that are keys, without their environment variables.
fn flags() -> Vec<Arg> {
    let server = ServerArgs::augment_args(Command::new("server"));
    server.get_arguments().filter(|flag| flag.get_id() != "config").map(|flag| flag.clone().env(None)).collect()
}

impl FileSettings {
    fn set(&mut self, key: &str, value: &DeValue<'_>) -> anyhow::Result<()> {
        if let Some(at) = TLS_KEYS.iter().position(|known| *known == key) {
            self.tls[at] = Some(value.as_str().with_context(|| format!("{key} takes a file's name in quotes"))?.into());
            return Ok(());
        }
        let old = OLD_KEYS.iter().find(|(old, _)| *old == key.replace("labels.machine", "labels.node"));
        let name = old.map_or_else(|| key.replace('_', "-"), |(_, name)| (*name).to_owned());
        let flag = flags().into_iter().find(|flag| flag.get_long() == Some(&name)).ok_or_else(|| unknown(key))?;
        let word = match (flag.get_action().takes_values(), as_text(value, flag.get_value_delimiter()).as_deref()) {
            (false, Some("true")) => Some(format!("--{name}")),
            (false, Some("false")) => None,
            (false, _) => bail!("{key} is a switch; write true or false"),
            (true, Some(text)) if !value.is_bool() => Some(format!("--{name}={text}")),
            (true, _) => {
                let form = flag.get_value_names().and_then(<[_]>::first).map_or("VALUE", |form| form.as_str());
                bail!("{key} has the wrong form; write {key} = \"{form}\"")
            }
        };
        if let Some(error) =
            word.as_deref().and_then(parse_error).filter(|e| e.kind() != ErrorKind::MissingRequiredArgument)
        {
            ensure!(value.as_str() != Some(""), "{key} is empty; give it a value");
            bail!("{key}: {}", reason(&error));
        }
        let is_first = self.flags.insert(name, (flag.get_id().clone(), word)).is_none();
        ensure!(is_first, "{key} is also set under another name; keep one of the two");
        Ok(())
    }
}

/// A value as it is written after a flag. A list is for flags that have a `delimiter`.
fn as_text(value: &DeValue<'_>, delimiter: Option<char>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(i128::from_str_radix(number.as_str(), number.radix()).ok()?.to_string()),
        DeValue::Float(number) => Some(number.as_str().to_owned()),
        DeValue::Boolean(switch) => Some(switch.to_string()),
        DeValue::Array(items) => {
            let items: Option<Vec<&str>> = items.iter().map(|item| item.get_ref().as_str()).collect();
            Some(items?.join(&delimiter?.to_string()))
        }
        DeValue::Datetime(_) | DeValue::Table(_) => None,
    }
}

/// The parser's error for one argument, if any.
fn parse_error(word: &str) -> Option<clap::Error> {
    Command::new("server").disable_help_flag(true).args(flags()).try_get_matches_from(["server", word]).err()
}

fn reason(error: &clap::Error) -> String {
    let text = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ").to_owned()
}

fn unknown(key: &str) -> anyhow::Error {
    if let Some((section, key)) = key.split_once('.') {
        return anyhow!("[{section}] has no key `{key}`; other keys belong above the first section, and {HINT}");
    }
    let parse_error = parse_error(&format!("--{}", key.to_lowercase().replace('_', "-")));
    match parse_error.as_ref().and_then(|error| error.get(ContextKind::SuggestedArg)) {
        Some(similar) => {
            let similar = similar.to_string().trim_start_matches('-').replace('-', "_");
            anyhow!("there is no key `{key}`; did you mean `{similar}`? {HINT}")
        }
        None => anyhow!("there is no key `{key}`; {HINT}"),
    }
}

#[cfg(test)]
#[path = "config_file_test.rs"]
mod tests;
