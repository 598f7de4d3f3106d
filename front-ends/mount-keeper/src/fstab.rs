//! The mount helper: translates a call from mount(8) into `pando mount` or `pando remount`.
//!
//! For `mount -t fuse.pando` and for /etc/fstab, mount(8) runs `pando META DIR -o OPTION,...`. This
//! file also parses the options of `pando mount -o`.
//! Invariant: an unknown option is refused, never ignored.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use pando_client_fuse::Restriction;
use pando_process::output::time;

/// The option that sets a restriction, and the one that lifts it.
const RESTRICTIONS: [(&str, &str, Restriction); 4] = [
    ("ro", "rw", Restriction::ReadOnly),
    ("nosuid", "suid", Restriction::NoSuid),
    ("nodev", "dev", Restriction::NoDev),
    ("noexec", "exec", Restriction::NoExec),
];
/// Options that mount(8) turns into restrictions before it calls `pando`.
const USER_OPTIONS: [&str; 4] = ["user", "users", "owner", "group"];
/// Options that only mount(8) or systemd use, or that have no effect on Pando.
const IGNORED_OPTIONS: [&str; 29] = [
    "fg",
    "comment",
    "rw",
    "defaults",
    "auto",
    "noauto",
    "nofail",
    "_netdev",
    "user",
    "nouser",
    "users",
    "nousers",
    "owner",
    "noowner",
    "group",
    "nogroup",
    "dev",
    "suid",
    "exec",
    "async",
    "atime",
    "noatime",
    "diratime",
    "nodiratime",
    "relatime",
    "norelatime",
    "strictatime",
    "lazytime",
    "allow_other",
];
/// Flags of `pando mount` as options, with `_` for `-`.
const FLAGS: &[&str] = &[
    "retry",
    "bg",
    "outage_timeout",
    "memory_max",
    "memory_log",
    "local_cache",
    "local_cache_size",
    "no_passthrough",
    "staging",
    "staging_size",
    "staged",
    "staged_copies",
    "staged_copy_rate",
    "cache_group",
    "cache_memory",
    "cache_listen",
    "cache_take_only",
    "cache_allow_remote",
    "rack",
    "machine",
    "sync_names",
    "async_close",
    "async_names",
    "no_cache",
    "no_socket",
    "no_lineage",
    "root_squash",
    "all_squash",
    "http",
    "http_allow_remote",
    "slow_operation",
    "tls",
    "tenant",
    "log",
];
/// The default log. mount(8) may run before home directories are available.
const LOG: &str = "/var/log/pando.log";

/// Whether an argument is an address, or the source name of a 0.1.0 mount. No verb looks like that.
fn is_source(arg: &OsStr) -> bool {
    arg.to_str().is_some_and(|arg| arg.starts_with("pando@") || arg.contains(':') && !arg.starts_with('-'))
}

/// Whether mount(8) has started this process.
pub fn is_mount_helper() -> bool {
    std::env::args_os().nth(1).is_some_and(|arg| is_source(&arg))
}

/// Whether a command line comes from mount(8), even if its source is not an address.
pub fn is_helper_call(args: &[OsString], is_verb: fn(&str) -> bool) -> bool {
    let [program, source, rest @ ..] = args else { return false };
    if source.as_encoded_bytes().starts_with(b"-") {
        return false;
    }
    let has_helper_name = ["mount.pando", "mount.fuse.pando"].iter().any(|name| Path::new(program).ends_with(name));
    // mount.fuse3 runs the program as `pando`. It passes these options, which people rarely type.
    let has_helper_options = matches!(rest, [_, flag, options] if flag == "-o"
        && options.to_string_lossy().split(',').any(|option| ["rw", "dev", "nodev"].contains(&option)));
    is_source(source) || has_helper_name || has_helper_options && !source.to_str().is_some_and(is_verb)
}

/// A call from mount(8), translated.
pub struct MountCall {
    /// The command line of `pando mount` or `pando remount`.
    pub args: Vec<OsString>,
    /// `mount -f`: check the arguments, and do nothing else.
    pub is_fake: bool,
}

/// The command line of a running mount as a verb with flags, whether or not mount(8) started it.
pub fn as_verb(args: Vec<OsString>) -> Result<Vec<OsString>, String> {
    if args.get(1).is_some_and(|arg| is_source(arg)) { translate(args).map(|call| call.args) } else { Ok(args) }
}

/// Translates the command line of a call from mount(8).
pub fn translate(args: Vec<OsString>) -> Result<MountCall, String> {
    if let Some(source) = args.get(1).filter(|arg| !is_source(arg)) {
        return Err(format!("the mount source {source:?} has no port; write HOST:PORT, like meta-1:7420"));
    }
    let mut args = args.into_iter();
    let mut verb: Vec<OsString> = args.next().into_iter().collect();
    let (mut operands, mut options, mut is_fake) = (Vec::new(), Vec::new(), false);
    while let Some(arg) = args.next() {
        match arg.to_str() {
            Some("-o") => {
                let list = args.next().unwrap_or_default();
                options.extend(list.to_str().ok_or("the mount options are not UTF-8")?.split(',').map(String::from));
            }
            Some("-f") => is_fake = true,
            // Flags that mount(8) passes on and that have no effect here. `-t` takes a value.
            Some("-t") => drop(args.next()),
            Some("-n" | "-s" | "-v") => {}
            _ => operands.push(arg),
        }
    }
    if options.iter().any(|option| option == "remount") {
        verb.extend(["remount", &format!("-o{}", options.join(",")), "--"].map(OsString::from));
        verb.extend(operands.into_iter().skip(1));
        return Ok(MountCall { args: verb, is_fake });
    }
    verb.extend(["mount", "--daemon"].map(OsString::from));
    // The last of `bg` and `fg` wins.
    let last_mode = options.iter().rfind(|option| ["bg", "fg"].contains(&option.as_str()));
    for option in options.iter().filter(|option| *option != "bg").chain(last_mode) {
        verb.extend(flag(option)?);
    }
    if !options.iter().any(|option| option.starts_with("log=")) {
        verb.push(format!("--log={LOG}").into());
    }
    verb.push("--".into());
    verb.extend(operands);
    Ok(MountCall { args: verb, is_fake })
}

/// The flag that an option stands for, if it needs one.
pub fn flag(option: &str) -> Result<Option<OsString>, String> {
    let name = option.split('=').next().unwrap_or_default();
    if option.is_empty() || IGNORED_OPTIONS.contains(&name) || name.starts_with("x-") {
        return Ok(None);
    }
    if RESTRICTIONS.iter().any(|(on, ..)| *on == option) {
        return Ok(Some(format!("-o{option}").into()));
    }
    // A bare number means minutes, as in nfs(5).
    if let Some(minutes) = option.strip_prefix("retry=").filter(|value| time::has_no_unit(value)) {
        return Ok(Some(format!("--retry={}m", minutes.trim_start_matches('+')).into()));
    }
    if FLAGS.contains(&name) {
        return Ok(Some(format!("--{}{}", name.replace('_', "-"), &option[name.len()..]).into()));
    }
    Err(format!(
        "the mount option `{option}` is not known; valid options are ro, nosuid, nodev, noexec, {}",
        FLAGS.join(", ")
    ))
}

/// An option of `pando mount -o`.
#[derive(Debug, Clone, Copy)]
pub enum GenericOption {
    Set(Restriction),
    Lift(Restriction),
    NoEffect,
}

/// Parses one option of `pando mount -o`.
pub fn generic_option(option: &str) -> Result<GenericOption, String> {
    if let Some((on, _, restriction)) = RESTRICTIONS.into_iter().find(|(on, off, _)| [*on, *off].contains(&option)) {
        return Ok(if option == on { GenericOption::Set(restriction) } else { GenericOption::Lift(restriction) });
    }
    if USER_OPTIONS.contains(&option) {
        return Err("it is for /etc/fstab; here write nosuid, nodev or noexec".into());
    }
    if option == "allow_other" && !nix::unistd::geteuid().is_root() {
        return Err("only root can mount for other users".into());
    }
    match flag(option) {
        Ok(None) => Ok(GenericOption::NoEffect),
        Ok(Some(flag)) => Err(format!("outside /etc/fstab write it as {}", flag.display())),
        Err(_) => Err("valid options are ro, nosuid, nodev, noexec and their opposites".into()),
    }
}

/// The resulting restrictions. The later of two opposite options wins.
pub fn restrictions(options: &[GenericOption]) -> Vec<Restriction> {
    let mut active = Vec::new();
    for option in options {
        match option {
            GenericOption::Set(restriction) => active.push(*restriction),
            GenericOption::Lift(restriction) => active.retain(|other| other != restriction),
            GenericOption::NoEffect => {}
        }
    }
    active
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<String, String> {
        let args = as_verb(line.split(' ').map(OsString::from).collect())?;
        Ok(args.join(OsStr::new(" ")).into_string().unwrap())
    }

    #[test]
    fn helper_arguments_become_the_mount_verb() {
        assert_eq!(
            read("pando h:1,i:1 /mnt/a -o rw,dev,suid,_netdev,x-systemd.automount,ro,memory_max=1G,tls=/etc/p")
                .unwrap(),
            "pando mount --daemon -oro --memory-max=1G --tls=/etc/p --log=/var/log/pando.log -- h:1,i:1 /mnt/a"
        );
        assert_eq!(
            read("pando h:1 /a -t fuse.pando -o log=/l,user=ann -n").unwrap(),
            "pando mount --daemon --log=/l -- h:1 /a"
        );
        assert!(read("pando h:1 /a -o quota").unwrap_err().contains("`quota` is not known"));
    }

    #[test]
    fn retry_and_bg_behave_as_in_nfs() {
        for (options, flags) in [
            ("retry=5", "--retry=5m"),
            ("retry=1.5", "--retry=1.5m"),
            ("bg,retry=90s,bg", "--retry=90s --bg"),
            ("bg,fg,retry=forever", "--retry=forever"),
        ] {
            let expected = format!("pando mount --daemon {flags} --log={LOG} -- h:1 /a");
            assert_eq!(read(&format!("pando h:1 /a -o {options}")).unwrap(), expected);
        }
    }

    #[test]
    fn ordinary_command_lines_are_unchanged() {
        for line in [
            "pando",
            "pando status h:1",
            "pando --json status",
            "pando mount h:1 /a -o ro",
            "pando up /a -o rw",
            "pando upp /a -o ro",
        ] {
            assert_eq!(read(line).unwrap(), line);
            let args: Vec<_> = line.split(' ').map(OsString::from).collect();
            assert!(!is_helper_call(&args, |word| word == "up"), "{line}");
        }
    }
}
