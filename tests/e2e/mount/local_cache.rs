//! The local cache: the kernel reads copies by passthrough, and reads never return wrong bytes.

use std::fs::{self, File};
use std::io::{Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pando_tests::bytes::seeded;
use pando_tests::needs;
use pando_tests::pando::{scratch, wait_for};
use pando_tests::sys;

use crate::sharing::single_server::SingleServer;

pub const SIZE: usize = 20 << 20;

/// The complete copies in a cache folder.
fn copies(folder: &Path) -> Vec<PathBuf> {
    let clusters = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let files = clusters.flat_map(|cluster| fs::read_dir(cluster).unwrap().map(|entry| entry.unwrap().path()));
    files
        .filter(|path| {
            path.extension().is_none() && path.to_str().unwrap().rsplit('/').next().unwrap().matches('-').count() == 2
        })
        .collect()
}

/// Waits until exactly `count` files have copies.
pub fn wait_for_copies(folder: &Path, count: usize) {
    wait_for("copies", Duration::from_secs(20), || (copies(folder).len() == count).then_some(()));
}

/// Opens a file with passthrough, which is proved by a read while the mount's process is paused.
pub fn open_with_passthrough(setup: &SingleServer, path: &Path) -> File {
    wait_for("the kernel reads the copy", Duration::from_secs(20), || {
        let mut file = File::open(path).unwrap();
        let mut byte = [0];
        file.read_exact(&mut byte).unwrap();
        setup.signal_mount(0, libc::SIGSTOP);
        let (send, receive) = std::sync::mpsc::channel();
        let reader = file.try_clone().unwrap();
        std::thread::spawn(move || send.send(reader.read_exact_at(&mut [0; 4096], SIZE as u64 / 2).is_ok()));
        let answered = receive.recv_timeout(Duration::from_millis(500)) == Ok(true);
        setup.signal_mount(0, libc::SIGCONT);
        // Drop cached pages, which would let the next attempt succeed without passthrough.
        sys::drop_cached_pages(&file);
        answered.then_some(file)
    })
}

#[test]
fn corrupt_local_copy_is_never_returned_as_data() {
    needs::pando();
    let folder = scratch();
    let mut setup = SingleServer::start(0);
    let options = ["--local-cache", folder.path().to_str().unwrap(), "-oro", "--no-passthrough"];
    let content = seeded(1, SIZE);
    setup.add_mount(&options[..2]);
    let path = setup.mount(0).join("file");
    fs::write(&path, &content).unwrap();
    let read = || {
        assert!(fs::read(&path).unwrap() == content);
        sys::drop_cached_pages(&File::open(&path).unwrap());
    };
    let damage_and_read = || {
        read();
        wait_for_copies(folder.path(), 1);
        let copy = File::options().write(true).open(&copies(folder.path())[0]).unwrap();
        copy.write_all_at(b"rot", SIZE as u64 / 2).unwrap();
        read();
        wait_for_copies(folder.path(), 0);
    };
    damage_and_read();
    setup.restart_mount(0, &options);
    damage_and_read();
}

#[test]
fn overwritten_file_and_its_snapshot_are_both_cached() {
    needs::pando();
    let folder = scratch();
    let mut setup = SingleServer::start(0);
    let cache = ["--local-cache", folder.path().to_str().unwrap()];
    setup.add_mount(&cache);
    setup.add_mount(&[]);
    let versions = [(".snap/first/file", seeded(1, 3 << 20)), ("file", seeded(2, 3 << 20))];
    fs::write(setup.mount(1).join("file"), &versions[0].1).unwrap();
    fs::create_dir(setup.mount(1).join(".snap/first")).unwrap();
    fs::write(setup.mount(1).join("file"), &versions[1].1).unwrap();
    let read_both = |setup: &SingleServer| {
        for (name, content) in &versions {
            assert!(fs::read(setup.mount(0).join(name)).unwrap() == *content);
        }
    };
    read_both(&setup);
    wait_for_copies(folder.path(), 2);
    setup.restart_mount(0, &cache);
    read_both(&setup);
    assert_eq!(setup.metric(0, "fetched_bytes_total"), 0);
}

#[test]
fn passes_over_more_versions_than_fit_replace_none() {
    needs::pando();
    let folder = scratch();
    let mut setup = SingleServer::start(0);
    setup.add_mount(&["--local-cache", folder.path().to_str().unwrap(), "--local-cache-size", "20M"]);
    setup.add_mount(&[]);
    for version in 0..6 {
        fs::write(setup.mount(1).join("file"), seeded(version, 6 << 20)).unwrap();
        fs::create_dir(setup.mount(1).join(format!(".snap/{version}"))).unwrap();
    }
    let read = |version: u64| {
        let path = setup.mount(0).join(format!(".snap/{version}/file"));
        assert!(fs::read(&path).unwrap() == seeded(version, 6 << 20));
        sys::drop_cached_pages(&File::open(&path).unwrap());
    };
    (0..3).for_each(read);
    wait_for_copies(folder.path(), 3);
    let first = copies(folder.path());
    (3..6).for_each(read);
    assert!(first.iter().all(|copy| copy.exists()));
}

#[test]
fn local_copy_is_read_by_passthrough_and_is_never_stale_at_open() {
    needs::pando();
    needs::passthrough();
    let folder = scratch();
    let mut setup = SingleServer::start(0);
    let cache = ["--local-cache", folder.path().to_str().unwrap(), "-oro"];
    setup.add_mount(&cache);
    setup.add_mount(&[]);
    let (here, there) = (setup.mount(0).join("file"), setup.mount(1).join("file"));
    let first = seeded(1, SIZE);
    fs::write(&there, &first).unwrap();
    assert!(fs::read(&here).unwrap() == first);
    wait_for_copies(folder.path(), 1);
    let reader = open_with_passthrough(&setup, &here);
    let shows = |mut reader: File, content: &[u8]| {
        let mut read = Vec::new();
        reader.rewind().unwrap();
        reader.read_to_end(&mut read).unwrap();
        assert!(read == content, "{} bytes", read.len());
    };
    // The next open sees another mount's write, even while the old copy is still open.
    let second = seeded(2, SIZE - 5000);
    fs::write(&there, &second).unwrap();
    assert!(fs::read(&here).unwrap() == second);
    shows(reader, &first);
    assert!(fs::read(&here).unwrap() == second);
    shows(open_with_passthrough(&setup, &here), &second);
    // A restarted mount reuses the copy. A writable mount reads it without passthrough.
    setup.restart_mount(0, &cache);
    shows(open_with_passthrough(&setup, &here), &second);
    setup.restart_mount(0, &cache[..2]);
    assert!(fs::read(&here).unwrap() == second);
    // A small copy is verified quickly, so even the first read after a restart uses it.
    let small = setup.mount(0).join("small");
    fs::write(setup.mount(1).join("small"), seeded(4, 3 << 20)).unwrap();
    assert!(fs::read(&small).unwrap() == seeded(4, 3 << 20));
    wait_for_copies(folder.path(), 2);
    setup.restart_mount(0, &cache[..2]);
    assert!(fs::read(&small).unwrap() == seeded(4, 3 << 20));
    assert_eq!(setup.metric(0, "fetched_bytes_total"), 0);
    let third = seeded(3, SIZE);
    fs::write(&here, &third).unwrap();
    assert!(fs::read(&here).unwrap() == third);
}
