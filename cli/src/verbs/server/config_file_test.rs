//! Tests that flags, keys and the example agree, that files of 0.1.0 work, and the error messages.

use std::collections::BTreeSet;

use super::*;

const BASE: &str = "data = '/d'\nobject_store = 's3://b'\n";

fn load_with(text: impl AsRef<[u8]>, flags: &[&str]) -> Result<(ServerArgs, Config), String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let words: Vec<OsString> = ["server", "--config=FILE"].iter().chain(flags).map(OsString::from).collect();
    let command = Command::new("pando").subcommand(ServerArgs::augment_args(Command::new("server")));
    load(file.path(), &command, &words).map_err(|error| format!("{error:#}"))
}

fn config(lines: &str, flags: &[&str]) -> Config {
    load_with(format!("{BASE}{lines}"), flags).unwrap().1
}

/// Keys and values of the example, also those behind a `#`.
fn example() -> Vec<(&'static str, &'static str)> {
    let settings = EXAMPLE.lines().filter(|line| !line.starts_with("# "));
    settings.filter_map(|line| line.trim_start_matches('#').split_once(" = ")).collect()
}

#[test]
fn example_has_exactly_the_flags_as_keys() {
    let keys: BTreeSet<_> = example().iter().map(|(key, _)| key.replace('_', "-")).collect();
    assert_eq!(keys, flags().iter().map(|flag| flag.get_long().unwrap().to_owned()).collect());
}

#[test]
fn every_key_has_the_effect_of_its_flag() {
    let (mut text, mut words) = (String::new(), Vec::new());
    for (key, value) in example() {
        let value = value.replace("false", "true").replace("file:///", "s3://");
        text += &format!("{key} = {value}\n");
        words.push(format!("--{}={}", key.replace('_', "-"), value.trim_matches('"')).replace("=true", ""));
    }
    let mut of_flags = load_with("", &words.iter().map(String::as_str).collect::<Vec<_>>()).unwrap();
    // When these two values come from the file, `load` moves them into the `Config`.
    (of_flags.0.settings.object_store, of_flags.0.settings.s3_endpoint) = (None, None);
    assert_eq!(format!("{:?}", load_with(text, &[]).unwrap()), format!("{of_flags:?}"));
}

#[test]
fn example_and_help_name_the_true_defaults() {
    let expected = default_config("/var/lib/pando/meta", "file:///var/lib/pando/objects");
    assert_eq!(load_with(EXAMPLE, &[]).unwrap().1, expected);
    assert_eq!(load_with(EXAMPLE.replace("Default:\n#", "\n"), &[]).unwrap().1, expected);
    let listen = flags().into_iter().find(|flag| flag.get_id() == "listen").unwrap();
    assert!(listen.get_help().unwrap().to_string().contains(&expected.listen));
}

#[test]
fn keys_of_0_1_0_keep_their_meaning() {
    let old = "cache_bytes = 8_388_608\njoin = ['a:1', 'b:1']\nlabels = { zone = 'z', rack = 'r', node = 'm' }\n\
               [tls]\nca = '/t/ca.pem'\ncert = '/t/cert.pem'\nkey = '/t/key.pem'";
    let new = "cache-memory = '8MB'\njoin = 'a:1, b:1'\nzone = 'z'\nrack = 'r'\nmachine = 'm'\ntls = '/t'";
    assert_eq!(config(old, &[]), config(new, &[]));
    assert_eq!((config(old, &[]).cache_bytes, config(old, &[]).labels.node.as_str()), (8 << 20, "m"));
    assert_eq!(config("join = []\n[labels]\nzone = ''", &[]), default_config("/d", "s3://b"));
}

#[test]
fn flags_override_the_file() {
    let flags = ["--join=b:1", "--tls=/b", "--object-store=file:///o", "--confirm-reads", "--data=/e"];
    let lines = "join = 'a:1'\ntls = '/a'\ns3_endpoint = 'http://127.0.0.1:1'\nconfirm_reads = true";
    assert_eq!(config(lines, &flags), load_with("", &flags).unwrap().1);
}

#[test]
fn errors_name_the_key_and_line_of_the_file() {
    let with = |line: &str| format!("{BASE}{line}").into_bytes();
    for (text, expected) in [
        (with("lisen = 'x'"), "line 3: there is no key `lisen`; did you mean `listen`?"),
        (with("config = 'x'"), "there is no key `config`"),
        (with("'tls.ca' = 'x'"), "there is no key"),
        (with("[server]\nzone = 'a'"), "no section [server]"),
        (with("[labels]\nrow = '1'"), "line 4: [labels] has no key `row`"),
        (with("[tls]\nca = '/c'\ncert = '/c'"), "[tls] needs ca, cert and key"),
        (with("[tls]"), "[tls] needs ca, cert and key"),
        (with("tls = true"), "write tls = \"DIR\""),
        (with("zone = 'a'\nlabels.zone = 'b'"), "also set under another name"),
        (with("allow_remote = 'yes'"), "write true or false"),
        (with("cache_memory = 256M"), "with the quotes"),
        (with("cache_bytes = 'x'"), "line 3: cache_bytes: 'x' is not a size"),
        (with("cache_bytes = 5"), "cache_memory is below"),
        (with("join = ['h:1']"), "token_file is missing"),
        (with("replicas = 2"), "replicas is not"),
        (with("replicas = 300"), "give 1, 3, 5 or 7"),
        (with("trim_rate = 0"), "trim_rate is 0"),
        (with("listen = 'here'"), "listen is not host:port"),
        (with("listen = '0.0.0.0:1'"), "advertise is missing"),
        ("".into(), "data is missing"),
        ("data = ''".into(), "data is empty"),
        ("data = '/d'".into(), "object_store is missing"),
        ("data = '/d'\nobject_store = 's3://key:hunter2@bucket'".into(), "object_store holds credentials"),
        (b"\xff\xfed\0a\0".into(), "UTF-16, or not text; save it as UTF-8"),
        (b"\n# gr\xfc\xdf".into(), "line 2 is not UTF-8, perhaps Latin-1; save"),
    ] {
        let checked = load_with(text, &[]).and_then(|(_, config)| config.validate_first().map_err(|e| e.to_string()));
        let error = checked.unwrap_err();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{expected}: {error}");
    }
}

#[test]
fn no_key_with_any_kind_of_value_panics_or_names_a_rust_type() {
    let values = "''|'x'|'--help'|-1|0xff|1.5|nan|true|[]|[1]|['a']|[[]]|{}|{a=1}|1979-05-27|99999999999999999999";
    let keys = example().into_iter().chain(OLD_KEYS).map(|(key, _)| key).chain(TLS_KEYS).chain(["labels", "''"]);
    for line in keys.flat_map(|key| values.split('|').map(move |value| format!("{key} = {value}"))) {
        let Err(error) = parse(&line).map_err(|error| format!("{error:#}")) else { continue };
        let jargon = ["struct", "sequence", "usize", "u8", "u32", "u64", "i64", "digit", "..", "invalid type"];
        assert!(error.starts_with("line 1: ") && !jargon.iter().any(|word| error.contains(word)), "{line}: {error}");
    }
}
