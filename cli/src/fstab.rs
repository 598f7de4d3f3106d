//! `mount -t fuse.pando META DIR -o OPTION,...`, and such lines of /etc/fstab: mount(8) calls `pando META DIR -o OPTION,...`, which is
//! read here as `pando mount`, or as a remount (`remount.rs`).
//!
//! Also here: the options that `pando mount -o` shares with them.
//! Invariant: an option that would change something and is not known is refused, never left out.

use std::ffi::{OsStr, OsString};

use pando_client_fuse::Restriction;

/// The option that sets a restriction, and the one that lifts it.
const RESTRICTIONS: [(&str, &str, Restriction); 4] = [
    ("ro", "rw", Restriction::ReadOnly),
    ("nosuid", "suid", Restriction::NoSuid),
    ("nodev", "dev", Restriction::NoDev),
    ("noexec", "exec", Restriction::NoExec),
];
/// Options that mount(8) turns into restrictions before it calls `pando`.
const USER_OPTIONS: [&str; 4] = ["user", "users", "owner", "group"];
/// Options for mount(8) or systemd alone, or those that hold here anyway.
const LEFT_OUT: [&str; 29] = [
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
    "memory_max",
    "memory_log",
    "local_cache",
    "local_cache_size",
    "no_passthrough",
    "staging",
    "staging_size",
    "staged",
    "sync_names",
    "async_close",
    "no_cache",
    "root_squash",
    "all_squash",
    "http",
    "http_allow_remote",
    "slow_operation",
    "tls",
    "log",
];
/// mount(8) may run before anybody has a home.
const LOG: &str = "/var/log/pando.log";

/// Whether a first argument is what mount(8) passes, which no verb is: an address, or a running
/// mount's name in the kernel's table.
fn is_source(arg: &OsStr) -> bool {
    arg.to_str().is_some_and(|arg| arg.starts_with("pando@") || arg.contains(':') && !arg.starts_with('-'))
}

/// Whether mount(8) has started this process.
pub fn is_mount_helper() -> bool {
    std::env::args_os().nth(1).is_some_and(|arg| is_source(&arg))
}

/// The command line as it was meant: as it is, unless mount(8) has written it.
pub fn as_verb(args: Vec<OsString>) -> Result<Vec<OsString>, String> {
    if !args.get(1).is_some_and(|arg| is_source(arg)) {
        return Ok(args);
    }
    let mut args = args.into_iter();
    let mut verb: Vec<OsString> = args.next().into_iter().collect();
    let (mut places, mut options) = (Vec::new(), Vec::new());
    while let Some(arg) = args.next() {
        match arg.to_str() {
            Some("-o") => {
                let list = args.next().unwrap_or_default();
                options.extend(list.to_str().ok_or("the mount options are no text")?.split(',').map(String::from));
            }
            // What mount(8) was told for itself; the type comes with a value.
            Some("-t") => drop(args.next()),
            Some("-n" | "-s" | "-v") => {}
            _ => places.push(arg),
        }
    }
    if options.iter().any(|option| option == "remount") {
        verb.extend(["remount", &format!("-o{}", options.join(",")), "--"].map(OsString::from));
        verb.extend(places.into_iter().skip(1));
        return Ok(verb);
    }
    verb.extend(["mount", "--daemon"].map(OsString::from));
    // Of `bg` and `fg` the last one holds.
    let last_mode = options.iter().rfind(|option| ["bg", "fg"].contains(&option.as_str()));
    for option in options.iter().filter(|option| *option != "bg").chain(last_mode) {
        verb.extend(flag(option)?);
    }
    if !options.iter().any(|option| option.starts_with("log=")) {
        verb.push(format!("--log={LOG}").into());
    }
    verb.push("--".into());
    verb.extend(places);
    Ok(verb)
}

/// The flag that an option stands for, if it needs one.
pub fn flag(option: &str) -> Result<Option<OsString>, String> {
    let name = option.split('=').next().unwrap_or_default();
    if option.is_empty() || LEFT_OUT.contains(&name) || name.starts_with("x-") {
        return Ok(None);
    }
    if RESTRICTIONS.iter().any(|(on, ..)| *on == option) {
        return Ok(Some(format!("-o{option}").into()));
    }
    // A bare number means minutes, as in nfs(5).
    if let Some(minutes) = option.strip_prefix("retry=").and_then(|value| value.parse::<u32>().ok()) {
        return Ok(Some(format!("--retry={minutes}m").into()));
    }
    if FLAGS.contains(&name) {
        return Ok(Some(format!("--{}{}", name.replace('_', "-"), &option[name.len()..]).into()));
    }
    Err(format!("the mount option `{option}` is not known; there are ro, nosuid, nodev, noexec, {}", FLAGS.join(", ")))
}

/// An option of `pando mount -o`.
#[derive(Debug, Clone, Copy)]
pub enum GenericOption {
    Set(Restriction),
    Lift(Restriction),
    NoEffect,
}

/// Parses one.
pub fn generic_option(option: &str) -> Result<GenericOption, String> {
    if let Some((on, _, restriction)) = RESTRICTIONS.into_iter().find(|(on, off, _)| [*on, *off].contains(&option)) {
        return Ok(if option == on { GenericOption::Set(restriction) } else { GenericOption::Lift(restriction) });
    }
    if USER_OPTIONS.contains(&option) {
        return Err("it is for /etc/fstab; here write nosuid, nodev or noexec".into());
    }
    if option == "allow_other" && !nix::unistd::geteuid().is_root() {
        return Err("only a mount of root is open to other users".into());
    }
    match flag(option) {
        Ok(None) => Ok(GenericOption::NoEffect),
        Ok(Some(flag)) => Err(format!("outside /etc/fstab write it as {}", flag.display())),
        Err(_) => Err("there are ro, nosuid, nodev, noexec and their opposites".into()),
    }
}

/// The restrictions that hold; of two opposite options the later one counts.
pub fn restrictions(options: &[GenericOption]) -> Vec<Restriction> {
    let mut holding = Vec::new();
    for option in options {
        match option {
            GenericOption::Set(restriction) => holding.push(*restriction),
            GenericOption::Lift(restriction) => holding.retain(|other| other != restriction),
            GenericOption::NoEffect => {}
        }
    }
    holding
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<String, String> {
        let args = as_verb(line.split(' ').map(OsString::from).collect())?;
        Ok(args.join(OsStr::new(" ")).into_string().unwrap())
    }

    #[test]
    fn what_mount_calls_is_a_mount() {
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
    fn retry_and_bg_mean_what_they_do_for_nfs() {
        for (options, flags) in [
            ("retry=5", "--retry=5m"),
            ("bg,retry=90s,bg", "--retry=90s --bg"),
            ("bg,fg,retry=forever", "--retry=forever"),
        ] {
            let expected = format!("pando mount --daemon {flags} --log={LOG} -- h:1 /a");
            assert_eq!(read(&format!("pando h:1 /a -o {options}")).unwrap(), expected);
        }
    }

    #[test]
    fn verbs_stay_as_they_are() {
        for line in ["pando", "pando status h:1", "pando --json status", "pando mount h:1 /a -o ro"] {
            assert_eq!(read(line).unwrap(), line);
        }
    }
}
