//! The mount helper: translates a call from mount(8) into `pando mount` or `pando remount`.
//!
//! For `mount -t fuse.pando` and for /etc/fstab, mount(8) runs `pando META DIR -o OPTION,...`. This
//! file also parses the options of `pando mount -o`.
//! Invariant: an unknown option is refused, never ignored.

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
/// Options that only mount(8) or systemd use, or that have no effect on Pando.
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

/// Translates the arguments of a call from mount(8). Returns any other command line unchanged.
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
                options.extend(list.to_str().ok_or("the mount options are not UTF-8")?.split(',').map(String::from));
            }
            // Flags that mount(8) passes on and that have no effect here. `-t` takes a value.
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
    // The last of `bg` and `fg` wins.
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
            ("bg,retry=90s,bg", "--retry=90s --bg"),
            ("bg,fg,retry=forever", "--retry=forever"),
        ] {
            let expected = format!("pando mount --daemon {flags} --log={LOG} -- h:1 /a");
            assert_eq!(read(&format!("pando h:1 /a -o {options}")).unwrap(), expected);
        }
    }

    #[test]
    fn ordinary_command_lines_are_unchanged() {
        for line in ["pando", "pando status h:1", "pando --json status", "pando mount h:1 /a -o ro"] {
            assert_eq!(read(line).unwrap(), line);
        }
    }
}
