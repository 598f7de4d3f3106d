//! The value of `--owner`: a user and a group, by the names of this machine or by number.

use nix::unistd::{Group, User};

/// The owner that a directory gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectoryOwner {
    pub uid: u32,
    pub gid: u32,
}

impl DirectoryOwner {
    /// Parses `USER[:GROUP]`. The group defaults to the user's own.
    pub fn parse(text: &str) -> Result<DirectoryOwner, String> {
        let unknown = |kind, name| format!("this machine has no {kind} '{name}'; give numbers, like 1000:100");
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        let account = match number(user) {
            Some(uid) => User::from_uid(uid.into()),
            None => User::from_name(user),
        };
        let account = account.ok().flatten();
        let uid = number(user).or(account.as_ref().map(|account| account.uid.as_raw()));
        let uid = uid.ok_or_else(|| unknown("user", user))?;
        let gid = if group.is_empty() {
            account.ok_or_else(|| format!("this machine has no user {uid}; give the group too, like {uid}:100"))?.gid
        } else if let Some(gid) = number(group) {
            gid.into()
        } else {
            Group::from_name(group).ok().flatten().ok_or_else(|| unknown("group", group))?.gid
        };
        Ok(DirectoryOwner { uid, gid: gid.as_raw() })
    }
}

/// -1 stands for "none" in system calls.
fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_is_given_by_names_or_numbers() {
        for (text, uid, gid) in [("root", 0, 0), ("0", 0, 0), ("root:7", 0, 7), ("4000000:root", 4_000_000, 0)] {
            assert_eq!(DirectoryOwner::parse(text), Ok(DirectoryOwner { uid, gid }), "{text}");
        }
        for bad in ["", ":0", "4000000", "no-such-user", "0:no-such-group", "4294967295:0"] {
            assert!(DirectoryOwner::parse(bad).is_err(), "{bad}");
        }
    }
}
