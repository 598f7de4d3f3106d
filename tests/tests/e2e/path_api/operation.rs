//! The operations that are compared, and their random generator.

use std::collections::BTreeMap;
use std::fmt;

use pando_client::path::{RenameMode, SetTime, User};
use pando_tests::bytes::Random;
use pando_types::Timestamp;

const UIDS: [u32; 4] = [0, 1001, 1002, 1003];
const GIDS: [u32; 3] = [2001, 2002, 2003];
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
const ACCESS_ACL: &str = "system.posix_acl_access";
const DEFAULT_ACL: &str = "system.posix_acl_default";
const XATTRS: [&str; 7] = [ACCESS_ACL, ACCESS_ACL, DEFAULT_ACL, "user.x", "user.x", "trusted.x", "security.x"];
/// An mtime below this, in seconds, was set by an operation, and is equal in both trees.
pub const CHOSEN_TIME_MAX: i64 = 1000;
/// More than any file holds.
pub const READ_BYTES: usize = 4096;

pub struct Operation {
    pub user: User,
    pub umask: u32,
    pub path: String,
    pub action: Action,
}

#[derive(Debug, Clone)]
pub enum Action {
    /// Opens, writes `data` at `offset`, reads everything, syncs if asked, and closes.
    Open {
        flags: i32,
        mode: u32,
        offset: u64,
        data: &'static str,
        sync: bool,
    },
    Stat,
    Lstat,
    List,
    SyncDirectory,
    Mkdir(u32),
    /// With the target.
    Symlink(String),
    Readlink,
    /// With the new name.
    Link(String),
    Rename(String, RenameMode),
    Remove,
    Rmdir,
    Chmod(u32),
    Chown(Option<u32>, Option<u32>),
    SetTimes(Option<SetTime>, SetTime),
    Truncate(u64),
    GetXattr(&'static str),
    ListXattr,
    SetXattr(&'static str, Vec<u8>),
    RemoveXattr(&'static str),
}

impl Action {
    pub fn create(mode: u32) -> Action {
        Action::Open { flags: libc::O_CREAT | libc::O_RDWR, mode, offset: 0, data: "content", sync: false }
    }

    pub fn name(&self) -> String {
        format!("{self:?}").chars().take_while(char::is_ascii_alphabetic).collect()
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { user, umask, path, action } = self;
        write!(f, "{}:{}{:?} umask {umask:o} {path:?} {action:?}", user.uid, user.gid, &user.groups[..])
    }
}

pub struct Generator {
    random: Random,
    /// Paths that existed recently, and whether each is a directory.
    pub existing: BTreeMap<String, bool>,
}

impl Generator {
    pub fn new(seed: u64) -> Generator {
        Generator { random: Random::new(seed), existing: BTreeMap::from([(".".into(), true)]) }
    }

    /// Operations of root that build a random tree, and the snapshot `a` of it.
    pub fn initial_tree(&mut self) -> Vec<Operation> {
        let mut steps = Vec::new();
        while self.existing.len() < 24 {
            let (path, is_directory) = (self.child_path(), self.existing.len() < 9);
            if self.existing.contains_key(&path) {
                continue;
            }
            self.existing.insert(path.clone(), is_directory);
            if self.existing.len() > 20 {
                steps.push((path, Action::Symlink(self.existing_path(false))));
                continue;
            }
            let mut actions = vec![if is_directory { Action::Mkdir(0) } else { Action::create(0) }];
            actions.push(Action::Chown(Some(self.pick(&UIDS)), Some(self.pick(&GIDS))));
            actions.extend(self.one_in(3).then(|| Action::SetXattr(ACCESS_ACL, self.acl())));
            actions.extend((is_directory && self.one_in(4)).then(|| Action::SetXattr(DEFAULT_ACL, self.acl())));
            actions.push(Action::Chmod(self.mode()));
            steps.extend(actions.into_iter().map(|action| (path.clone(), action)));
        }
        steps.push((".snap/a".into(), Action::Mkdir(0o777)));
        steps.into_iter().map(|(path, action)| Operation { user: User::ROOT, umask: 0, path, action }).collect()
    }

    pub fn operation(&mut self) -> Operation {
        let uid = if self.one_in(8) { 0 } else { self.pick(&UIDS[1..]) };
        let groups = GIDS.into_iter().filter(|_| self.one_in(4)).collect();
        let (user, action) = (User::new(uid, self.pick(&GIDS)).with_groups(groups), self.action());
        let is_new = match action {
            Action::Mkdir(_) | Action::Symlink(_) => true,
            Action::Open { flags, .. } => flags & libc::O_CREAT != 0,
            _ => self.one_in(10),
        };
        Operation { user, umask: self.pick(&[0, 0, 0o002, 0o022, 0o077]), path: self.path(is_new), action }
    }

    fn action(&mut self) -> Action {
        use RenameMode::{Exchange, NoReplace, Replace};
        match self.random.below(36) {
            0 => Action::Stat,
            1 => Action::Lstat,
            2 => Action::List,
            3 => Action::SyncDirectory,
            4 => Action::Mkdir(self.mode()),
            5 => Action::Symlink(self.path(true)),
            6 => Action::Readlink,
            7..9 => Action::Link(self.path(true)),
            9..14 => Action::Rename(self.path(true), self.pick(&[Replace, Replace, NoReplace, Exchange])),
            14 => Action::Remove,
            15 => Action::Rmdir,
            16..19 => Action::Chmod(self.mode()),
            19..21 => {
                Action::Chown(self.one_in(3).then(|| self.pick(&UIDS)), (!self.one_in(4)).then(|| self.pick(&GIDS)))
            }
            21 => Action::SetTimes((!self.one_in(3)).then(|| self.time()), self.time()),
            22 => Action::Truncate(self.random.below(20)),
            23 => Action::GetXattr(self.pick(&XATTRS)),
            24 => Action::ListXattr,
            25..28 => Action::SetXattr(self.pick(&XATTRS), self.acl()),
            28 => Action::RemoveXattr(self.pick(&XATTRS)),
            _ => self.open(),
        }
    }

    fn open(&mut self) -> Action {
        let mut flags = self.pick(&[libc::O_RDONLY, libc::O_WRONLY, libc::O_RDWR]);
        flags |= self.pick(&[0, 0, 0, libc::O_CREAT, libc::O_CREAT, libc::O_CREAT | libc::O_EXCL]);
        for flag in [libc::O_TRUNC, libc::O_APPEND, libc::O_NOFOLLOW] {
            flags |= if self.one_in(4) { flag } else { 0 };
        }
        let (offset, data) = (self.random.below(10), self.pick(&["", "x", "some bytes"]));
        Action::Open { flags, mode: self.mode(), offset, data, sync: self.one_in(8) }
    }

    /// Mostly a plain path, and sometimes an unusual spelling or an invalid one.
    fn path(&mut self, may_be_new: bool) -> String {
        let path = if may_be_new { self.child_path() } else { self.existing_path(false) };
        match self.random.below(48) {
            0..3 => format!("{path}/"),
            3..7 => format!("/{path}"),
            7 => format!("../.././/{path}"),
            8 => format!("{path}/."),
            9 => format!("{path}/.."),
            10..12 => format!("{path}/../{}", self.pick(&NAMES)),
            12..15 => format!("{path}/{}", self.pick(&NAMES)),
            15 => format!("{path}/{}", "n".repeat(256)),
            16 => self.pick(&["", "/", ".", ".."]).into(),
            17 => format!(".snap/a/{path}"),
            18 => format!("{}/.snap{}", self.existing_path(true), self.pick(&["", "/a", "/a/b", "/a/../..", "/b"])),
            _ => path,
        }
    }

    fn child_path(&mut self) -> String {
        format!("{}/{}", self.existing_path(true), self.pick(&NAMES))
    }

    fn existing_path(&mut self, only_directories: bool) -> String {
        let paths: Vec<_> =
            self.existing.iter().filter(|(_, is_directory)| **is_directory || !only_directories).collect();
        paths[self.random.below(paths.len() as u64) as usize].0.clone()
    }

    /// Most permission bits are set, or few operations would get past their path.
    fn permissions(&mut self) -> u32 {
        if self.one_in(3) { self.pick(&[0, 1, 2, 3, 4, 5, 5, 6]) } else { 7 }
    }

    fn mode(&mut self) -> u32 {
        (0..3).fold(self.random.below(8) as u32, |mode, _| mode << 3 | self.permissions())
    }

    fn time(&mut self) -> SetTime {
        let seconds = self.random.below(CHOSEN_TIME_MAX as u64) as i64;
        self.pick(&[SetTime::Now, SetTime::Now, SetTime::At(Timestamp(seconds * 1_000_000_000))])
    }

    /// The entries are: owner, a named user, owning group, a named group, mask, others.
    fn acl(&mut self) -> Vec<u8> {
        let (uid, gid, no_id) = (self.pick(&UIDS[1..]), self.pick(&GIDS), u32::MAX);
        let mut words = vec![2];
        for (tag, id) in [(1, no_id), (2, uid), (4, no_id), (8, gid), (16, no_id), (32, no_id)] {
            words.extend([tag | self.permissions() << 16, id]);
        }
        words.into_iter().flat_map(u32::to_le_bytes).collect()
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.below(choices.len() as u64) as usize]
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.random.below(count) == 0
    }
}
