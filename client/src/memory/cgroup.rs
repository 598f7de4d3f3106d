//! Finds and reads the memory control groups of a process (see the kernel's cgroup-v2.rst and
//! cgroup-v1/memory.rst).
//!
//! Invariants:
//! - Both cgroup versions are supported.
//! - A group without a limit is ignored.
//! - Memory that the kernel can drop (clean file pages, reclaimable slab) does not count as used.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

use crate::memory::pressure::GroupSample;

/// Version 1 shows "no limit" as a number above this.
const UNLIMITED_BYTES: u64 = 1 << 60;

/// A group's folder, with the file names of its cgroup version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GroupFolder {
    path: PathBuf,
    names: &'static FileNames,
}

#[derive(Debug, PartialEq, Eq)]
struct FileNames {
    /// The smallest of these limits counts, because a group is throttled above `memory.high`.
    limits: &'static [&'static str],
    used: &'static str,
    /// Keys in `memory.stat`. `file_pages` counts all file pages, `dirty` those that must be
    /// written.
    file_pages: [&'static str; 2],
    dirty: [&'static str; 2],
    /// The line for dentries and inodes; version 1 has none.
    slab: Option<&'static str>,
    killed: &'static str,
}

const V1: FileNames = FileNames {
    limits: &["memory.limit_in_bytes"],
    used: "memory.usage_in_bytes",
    file_pages: ["total_inactive_file", "total_active_file"],
    dirty: ["total_dirty", "total_writeback"],
    slab: None,
    killed: "memory.oom_control",
};

const V2: FileNames = FileNames {
    limits: &["memory.max", "memory.high"],
    used: "memory.current",
    file_pages: ["inactive_file", "active_file"],
    dirty: ["file_dirty", "file_writeback"],
    slab: Some("slab_reclaimable"),
    killed: "memory.events",
};

/// The control groups of a process. Their folder is cached until the process moves to another
/// group, because the mount table can be long.
#[derive(Debug)]
pub(crate) struct ProcessGroups {
    /// The path `/proc/PID/cgroup`.
    process: PathBuf,
    groups: String,
    found: Option<(GroupFolder, PathBuf)>,
}

impl ProcessGroups {
    /// `process` is the id of a process or thread, or `self`.
    pub(crate) fn of(process: &str) -> ProcessGroups {
        ProcessGroups { process: Path::new("/proc").join(process).join("cgroup"), groups: String::new(), found: None }
    }

    /// The group with the least free memory, or `None` if no group has a limit.
    pub(crate) fn with_least_room(&mut self) -> Option<GroupFolder> {
        least_room(self.locate()?)
    }

    /// The group with the smallest limit, however full it is.
    pub(crate) fn with_smallest_limit(&mut self) -> Option<GroupFolder> {
        limited(self.locate()?).min_by_key(GroupFolder::limit_bytes)
    }

    fn locate(&mut self) -> Option<&(GroupFolder, PathBuf)> {
        let groups = read_to_string(&self.process).unwrap_or_default();
        if groups != self.groups {
            self.found = find(&groups, &read_to_string("/proc/self/mountinfo").unwrap_or_default());
            self.groups = groups;
        }
        self.found.as_ref()
    }
}

/// The folder of a process's group and the mount point of its hierarchy, from the texts of
/// `/proc/PID/cgroup` and `/proc/self/mountinfo`.
fn find(groups: &str, mounts: &str) -> Option<(GroupFolder, PathBuf)> {
    let path_of = |controller: &str| {
        groups.lines().find_map(|line| {
            let mut fields = line.splitn(3, ':').skip(1);
            let (controllers, path) = (fields.next()?, fields.next()?);
            controllers.split(',').any(|name| name == controller).then_some(path)
        })
    };
    let (path, kind, names) = match path_of("memory") {
        Some(path) => (path, "cgroup", &V1),
        None => (path_of("")?, "cgroup2", &V2),
    };
    mounts.lines().find_map(|line| {
        let (mount, device) = line.split_once(" - ")?;
        let mut mount = mount.split(' ').skip(3);
        let (root, point) = (mount.next()?, mount.next()?);
        let mut device = device.split(' ');
        let is_hierarchy = device.next() == Some(kind)
            && (names == &V2 || device.nth(1).is_some_and(|options| options.split(',').any(|name| name == "memory")));
        // In a container, the root of the mount may be the container's own group.
        let below = Path::new(path).strip_prefix(root).unwrap_or(Path::new(""));
        is_hierarchy.then(|| (GroupFolder { path: Path::new(point).join(below), names }, point.into()))
    })
}

fn least_room(located: &(GroupFolder, PathBuf)) -> Option<GroupFolder> {
    limited(located).min_by_key(|folder| {
        let group = folder.read();
        group.limit_bytes.saturating_sub(group.used_bytes)
    })
}

/// The groups that have a limit, from the innermost outwards.
fn limited((innermost, top): &(GroupFolder, PathBuf)) -> impl Iterator<Item = GroupFolder> {
    let enclosing = innermost.path.ancestors().take_while(move |path| path.starts_with(top));
    let enclosing = enclosing.map(|path| GroupFolder { path: path.into(), names: innermost.names });
    enclosing.filter(|folder| folder.limit_bytes() < UNLIMITED_BYTES)
}

impl GroupFolder {
    /// Samples the group. The caller fills in the stalls.
    pub(crate) fn read(&self) -> GroupSample {
        let stat = self.text("memory.stat");
        let sum = |lines: [&str; 2]| lines.iter().map(|line| number_of(&stat, line)).sum::<u64>();
        let slab = self.names.slab.map_or(0, |line| number_of(&stat, line));
        let droppable = sum(self.names.file_pages).saturating_sub(sum(self.names.dirty)) + slab;
        GroupSample {
            limit_bytes: self.limit_bytes(),
            used_bytes: self.number(self.names.used).unwrap_or(0).saturating_sub(droppable),
            stalls: Default::default(),
            killed: number_of(&self.text(self.names.killed), "oom_kill"),
        }
    }

    /// The file that reports the group's stalls. It does not exist in version 1.
    pub(crate) fn pressure(&self) -> PathBuf {
        self.path.join("memory.pressure")
    }

    fn limit_bytes(&self) -> u64 {
        self.names.limits.iter().filter_map(|name| self.number(name)).min().unwrap_or(u64::MAX)
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.text(name).trim().parse().ok()
    }

    fn text(&self, name: &str) -> String {
        read_to_string(self.path.join(name)).unwrap_or_default()
    }
}

/// The number in the line that begins with this word.
pub(crate) fn number_of(text: &str, word: &str) -> u64 {
    let rest = text.lines().find_map(|line| line.strip_prefix(word)?.strip_prefix([' ', ':']));
    rest.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_v1_and_v2_folders_are_found() {
        let mounts = "31 23 0:29 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                      36 32 0:33 / /sys/fs/cgroup/memory rw,relatime shared:9 - cgroup cgroup rw,memory\n\
                      42 32 0:39 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw\n";
        let (folder, top) = find("4:memory:/a/b\n1:cpu:/\n0::/x\n", mounts).unwrap();
        assert_eq!((folder.path.to_str(), folder.names), (Some("/sys/fs/cgroup/memory/a/b"), &V1));
        assert_eq!(top, Path::new("/sys/fs/cgroup/memory"));
        let (folder, _) = find("0::/x\n", mounts).unwrap();
        assert_eq!((folder.path.to_str(), folder.names), (Some("/sys/fs/cgroup/unified/x"), &V2));
        let container = "9 8 0:33 /docker/7 /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
        assert_eq!(find("4:memory:/docker/7\n", container).unwrap().0.path, Path::new("/sys/fs/cgroup/memory/"));
        assert_eq!(find("4:memory:/a\n", ""), None);
    }

    #[test]
    fn group_with_least_room_counts_and_droppable_memory_does_not() {
        let top = tempfile::tempdir().unwrap();
        let inner = top.path().join("pod/task");
        std::fs::create_dir_all(&inner).unwrap();
        let write = |path: &str, text: &str| std::fs::write(top.path().join(path), text).unwrap();
        write("memory.max", "max\n");
        let folder = GroupFolder { path: inner, names: &V2 };
        write("pod/task/memory.max", "max\n");
        assert_eq!(least_room(&(folder.clone(), top.path().into())), None);
        write("pod/memory.max", "1000\n");
        write("pod/memory.current", "900\n");
        write(
            "pod/memory.stat",
            "anon 300\nfile 600\ninactive_file 400\nactive_file 200\nfile_dirty 50\nfile_writeback 10\n",
        );
        write("pod/memory.events", "low 0\nmax 17\noom 3\noom_kill 2\n");
        let read = || {
            let group = least_room(&(folder.clone(), top.path().into())).unwrap().read();
            (group.limit_bytes, group.used_bytes, group.killed)
        };
        assert_eq!(read(), (1000, 360, 2));
        write("pod/task/memory.max", "800\n");
        write("pod/task/memory.current", "100\n");
        assert_eq!(read(), (1000, 360, 2), "the smaller limit has more room");
        write("pod/task/memory.high", "200\n");
        assert_eq!(read(), (200, 100, 0));
        write("pod/task/memory.stat", "slab_reclaimable 70\nslab_unreclaimable 9\n");
        assert_eq!(read(), (200, 30, 0));
    }
}
