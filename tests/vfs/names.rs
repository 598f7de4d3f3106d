//! Lookups and their counts, renames, and directory listings.

use std::collections::BTreeSet;

use pando_types::{Errno, InodeId};

use crate::fixture::{Fixture, ROOT, errno, in_root, with_server_use};

#[tokio::test]
async fn lookups_are_counted_until_forgotten() {
    let mount = Fixture::start().await;
    let file = mount.root.mknod(in_root("x"), 0).await.unwrap().attr.unwrap();
    assert_eq!(file.mode, 0o644, "the type bits are removed and the umask is applied");
    mount.root.lookup(ROOT, b"x").await.unwrap();
    mount.root.link(file.inode, ROOT, b"y").await.unwrap();
    assert_eq!(mount.drain_lookups(file.inode).await, 3);
    for name in [b"x", b"y"] {
        mount.root.lookup(ROOT, name).await.unwrap();
    }
    mount.fs.forget(file.inode, 2);
    assert_eq!(mount.metric("pando_inodes").await, 1);
    assert_eq!(errno(mount.root.lookup(ROOT, b"absent").await), Errno::ENOENT);
    assert_eq!(errno(mount.root.lookup(ROOT, &[b'n'; 256]).await), Errno::ENAMETOOLONG);
    let outer = mount.add_directory(ROOT, "outer").await;
    let inner = mount.add_directory(outer, "inner").await;
    assert_eq!(mount.root.lookup(inner, b"..").await.unwrap().attr.unwrap().inode, outer);
    mount.stop().await;
}

#[tokio::test]
async fn pruning_offers_different_excess_inodes_each_time() {
    let mount = Fixture::start().await;
    for name in ["a", "b", "c", "d"] {
        mount.root.mknod(in_root(name), 0).await.unwrap();
    }
    assert_eq!((mount.metric("pando_read_ahead_bytes").await, mount.metric("pando_inodes").await), (0, 5));
    let pruned = async |rounds: usize| {
        for _ in 0..rounds {
            mount.fs.prune_idle_inodes(2).await;
        }
        mount.kernel.notifications()
    };
    assert_eq!(pruned(1).await.len(), 3, "two inodes may stay");
    let all: BTreeSet<String> = pruned(4).await.into_iter().collect();
    assert_eq!(all.len(), 4, "the root is never pruned");
    for inode in all.iter().take(3) {
        mount.fs.forget(InodeId(inode.parse().unwrap()), 1);
    }
    assert!(pruned(5).await.is_empty());
    mount.stop().await;
}

#[tokio::test]
async fn readdirplus_counts_a_lookup_for_each_entry_that_fits() {
    let mount = Fixture::start().await;
    let files = [mount.add_file("a").await, mount.add_file("b").await, mount.add_file("c").await];
    let handle = mount.root.opendir(ROOT).await.unwrap();
    mount.root.readdir(handle, 0, true, |entry, _| entry.name == b"c").await.unwrap();
    for (file, lookups) in files.into_iter().zip([1, 1, 0]) {
        assert_eq!(mount.drain_lookups(file).await, lookups);
    }
    mount.root.readdir(handle, 0, false, |_, _| false).await.unwrap();
    assert_eq!(mount.metric("pando_inodes").await, 1, "a listing without attributes counts no lookup");
    mount.fs.releasedir(handle);
    assert_eq!(errno(mount.root.readdir(handle, 0, false, |_, _| false).await), Errno::EBADF);
    mount.stop().await;
}

#[tokio::test]
async fn rename_applies_known_flags_and_refuses_others() {
    let mount = Fixture::start().await;
    let (a, b) = (mount.add_file("a").await, mount.add_file("b").await);
    let rename = |flags| mount.root.rename((ROOT, b"a"), (ROOT, b"b"), flags);
    let inode_of = async |name: &[u8]| mount.root.lookup(ROOT, name).await.ok().map(|entry| entry.attr.unwrap().inode);
    for flags in [libc::RENAME_WHITEOUT | libc::RENAME_EXCHANGE, libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE] {
        assert_eq!(errno(rename(flags).await), Errno::EINVAL);
    }
    assert_eq!(errno(rename(libc::RENAME_NOREPLACE).await), Errno::EEXIST);
    rename(libc::RENAME_EXCHANGE).await.unwrap();
    assert_eq!((inode_of(b"a").await, inode_of(b"b").await), (Some(b), Some(a)));
    rename(0).await.unwrap();
    assert_eq!((inode_of(b"a").await, inode_of(b"b").await), (None, Some(b)));
    mount.stop().await;
}

#[tokio::test]
async fn dot_dot_in_a_listing_is_the_parent_that_the_kernel_knows() {
    let mount = Fixture::start().await;
    // Returns the inode of `..`, and whether finding it needed the server.
    let dot_dot = async |directory| {
        let (handle, mut parent) = (mount.root.opendir(directory).await.unwrap(), None);
        let listing = mount.root.readdir(handle, 1, false, |entry, _| {
            parent = Some(entry.inode);
            true
        });
        let (result, asked) = with_server_use(listing).await;
        result.unwrap();
        (parent.unwrap(), asked)
    };
    let outer = mount.add_directory(ROOT, "outer").await;
    let inner = mount.add_directory(outer, "inner").await;
    assert_eq!(dot_dot(ROOT).await, (ROOT, false));
    assert_eq!(dot_dot(inner).await, (outer, true));
    mount.root.lookup(outer, b"inner").await.unwrap();
    mount.move_name("inner", outer, ROOT).await;
    assert_eq!(dot_dot(inner).await, (outer, false));
    mount.stop().await;
}

#[tokio::test]
async fn lookup_of_a_moved_directory_makes_the_kernel_forget_its_old_name() {
    let mount = Fixture::start().await;
    let (first, second) = (mount.add_directory(ROOT, "first").await, mount.add_directory(ROOT, "second").await);
    mount.root.mkdir(in_root("d")).await.unwrap();
    mount.root.lookup(ROOT, b"d").await.unwrap();
    assert!(mount.kernel.notifications().is_empty());
    mount.move_name("d", ROOT, first).await;
    mount.root.lookup(first, b"d").await.unwrap();
    assert_eq!(mount.kernel.notifications(), ["forget d in 1"]);
    mount.root.rename((first, b"d"), (second, b"e"), 0).await.unwrap();
    mount.root.lookup(second, b"e").await.unwrap();
    assert!(mount.kernel.notifications().is_empty(), "the kernel has moved the dentry itself");
    mount.stop().await;
}

#[tokio::test]
async fn removed_directory_has_no_links_until_it_is_forgotten() {
    let mount = Fixture::start().await;
    let directory = mount.add_directory(ROOT, "d").await;
    mount.root.lookup(ROOT, b"d").await.unwrap();
    mount.root.rmdir(ROOT, b"d").await.unwrap();
    assert_eq!(mount.root.getattr(directory, None).await.unwrap().0.nlink, 0);
    mount.fs.forget(directory, 1);
    assert_eq!(errno(mount.root.getattr(directory, None).await), Errno::ENOENT);
    mount.stop().await;
}
