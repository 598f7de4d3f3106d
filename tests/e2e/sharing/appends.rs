//! Programs on two mounts append to one file. Every record is kept whole, and the records of each
//! writer stay in order.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::thread;

use pando_tests::cluster::Cluster;
use pando_tests::needs;
use pando_tests::pando::{DEADLINE, wait_for};
use pando_tests::sys;

use crate::assert_same_bytes;

/// A record: the header `writer number length:`, then `length` bytes.
fn record(writer: usize, number: usize, length: usize) -> Vec<u8> {
    let mut record = format!("{writer} {number} {length}:").into_bytes();
    record.resize(record.len() + length, b'a' + writer as u8);
    record
}

/// The records of a file: the writer and number of each.
fn records(mut data: &[u8]) -> Vec<(usize, usize)> {
    let mut found = Vec::new();
    while !data.is_empty() {
        let end = data.iter().take(40).position(|b| *b == b':').unwrap_or_else(|| panic!("torn after {found:?}"));
        let head = std::str::from_utf8(&data[..end]).unwrap().split(' ').map(|part| part.parse().unwrap());
        let head: Vec<usize> = head.collect();
        let (record, rest) = data[end + 1..].split_at(head[2]);
        assert!(record.iter().all(|b| *b == b'a' + head[0] as u8), "torn: {head:?}");
        found.push((head[0], head[1]));
        data = rest;
    }
    found
}

fn open(path: &Path) -> File {
    OpenOptions::new().append(true).create(true).open(path).unwrap()
}

/// Appends `count` records with one call each. After some records it syncs or reopens the file.
fn write(path: &Path, writer: usize, count: usize, length: impl Fn(usize) -> usize) {
    let mut file = open(path);
    for number in 0..count {
        let record = record(writer, number, length(number));
        assert_eq!(file.write(&record).unwrap(), record.len());
        match (number + writer) % 5 {
            0 => file.sync_all().unwrap(),
            1 => {
                sys::close(file).unwrap();
                file = open(path);
            }
            _ => {}
        }
    }
    sys::close(file).unwrap();
}

fn race(mounts: &[&Path; 2], name: &str, count: usize, length: impl Fn(usize) -> usize + Copy + Send + Sync) {
    File::create(mounts[0].join(name)).unwrap();
    wait_for("the file in the other mount", DEADLINE, || mounts[1].join(name).exists().then_some(()));
    thread::scope(|scope| {
        for writer in 0..4 {
            let path = mounts[writer % 2].join(name);
            scope.spawn(move || write(&path, writer, count, length));
        }
    });
    let data = fs::read(mounts[0].join(name)).unwrap();
    assert_same_bytes(&fs::read(mounts[1].join(name)).unwrap(), &data);
    let found = records(&data);
    for writer in 0..4 {
        let own: Vec<_> = found.iter().filter(|(by, _)| *by == writer).map(|(_, number)| *number).collect();
        assert_eq!(own, (0..count).collect::<Vec<_>>(), "{name}, writer {writer}");
    }
}

#[test]
fn appends_from_two_mounts_are_kept_whole_and_in_order() {
    needs::pando();
    let mut cluster = Cluster::start(1);
    let (one, other) = (cluster.mount(), cluster.mount());
    let mounts = [one.as_path(), other.as_path()];
    race(&mounts, "small", 30, |number| number % 50);
    race(&mounts, "log", 200, |number| 40 + number * 37 % 900);
    // Records larger than a kernel request and than a block.
    race(&mounts, "large", 6, |number| (number * 1_300_001) % 6_000_000);
    // In a directory that is delegated to the mount that made it.
    for mount in mounts {
        fs::create_dir(mount.join("new")).or_else(|_| fs::metadata(mount.join("new")).map(drop)).unwrap();
    }
    race(&mounts, "new/log", 50, |number| number * 7);
    cluster.fsck();
}

#[test]
fn append_after_remote_truncate_goes_to_the_new_end() {
    needs::pando();
    let mut cluster = Cluster::start(1);
    let paths = [cluster.mount().join("log"), cluster.mount().join("log")];
    for length in [100, 100_000] {
        fs::write(&paths[0], vec![b'.'; length]).unwrap();
        let (mut appending, placing) = (open(&paths[0]), OpenOptions::new().write(true).open(&paths[1]).unwrap());
        appending.write_all(b"cut off").unwrap();
        std::os::unix::fs::FileExt::write_all_at(&placing, b"X", 50).unwrap();
        placing.set_len(60).unwrap();
        appending.write_all(b"one").unwrap();
        sys::close(placing).unwrap();
        sys::close(appending).unwrap();
        let mut expected = vec![b'.'; 60];
        expected[50] = b'X';
        expected.extend(b"one");
        for path in &paths {
            assert_same_bytes(&fs::read(path).unwrap(), &expected);
            assert_eq!(fs::metadata(path).unwrap().len(), 63);
        }
    }
}
