//! Bytes that a write has accepted and a quota has dropped: no later call reports success for them.

use super::*;
use crate::assert_same_bytes;
use crate::sharing::single_server::SingleServer;

/// Writes bytes that fit, and lets another file take their room before a copy of the descriptor
/// is closed. Nobody sees the error of that close, as in a child process. Frees the room again.
fn lose_bytes(file: &mut File, team: &Path, size: usize) {
    file.write_all(&vec![7; size]).unwrap();
    write(team.join("filler"), &vec![0; 6 * MIB - 50]).unwrap();
    drop(file.try_clone().unwrap());
    fs::remove_file(team.join("filler")).unwrap();
}

fn lost_files(path: &Path) -> String {
    String::from_utf8(sys::getxattr(path, "pando.lost").unwrap()).unwrap()
}

#[test]
fn file_with_dropped_bytes_is_never_synced_closed_or_published() {
    let pando = up(&[]);
    let team = limit(pando.path("team"), "--bytes 6M");
    let good = team.join("good");
    let step = team.join("step");
    let new = step.join("rank/new");
    fs::create_dir_all(step.join("rank")).unwrap();
    write(&good, b"good").unwrap();
    for size in [100, 100 * KIB, 5 * MIB] {
        let mut file = File::create(&new).unwrap();
        lose_bytes(&mut file, &team, size);
        let assert_unpublished = || {
            assert_errno(fs::rename(&new, &good), libc::EDQUOT);
            assert_errno(sys::rename2(&good, &new, libc::RENAME_EXCHANGE), libc::EDQUOT);
            assert_errno(fs::hard_link(&new, team.join("link")), libc::EDQUOT);
            assert_errno(fs::rename(&step, team.join("published")), libc::EDQUOT);
            assert_errno(File::open(&new).unwrap().sync_all(), libc::EDQUOT);
            assert_eq!([&new, &team, &good].map(|path| lost_files(path)), ["1", "1", "0"]);
        };
        for _ in 0..2 {
            assert_errno(file.sync_all(), libc::EDQUOT);
            assert_errno(sys::close(file.try_clone().unwrap()), libc::EDQUOT);
            assert_unpublished();
        }
        assert_errno(sys::close(file), libc::EDQUOT);
        assert_unpublished();
        assert_same_bytes(&fs::read(&good).unwrap(), b"good");

        // Other files and directories are not affected.
        fs::create_dir(team.join("other")).unwrap();
        fs::rename(team.join("other"), step.join("other")).unwrap();
        fs::remove_dir(step.join("other")).unwrap();
        File::open(step.join("rank")).unwrap().sync_all().unwrap();
    }
    fs::remove_file(&new).unwrap();
    fs::rename(&step, team.join("published")).unwrap();
}

#[test]
fn loss_ends_when_the_bytes_are_truncated_or_written_again() {
    let pando = up(&[]);
    let team = limit(pando.path("team"), "--bytes 6M");
    let new = team.join("new");
    let published = team.join("published");
    let repairs: [&dyn Fn(&File); 4] = [
        &|file| file.set_len(0).unwrap(),
        &|file| file.write_all_at(&[7; 100], 0).unwrap(),
        &|_| write(&new, b"anew").unwrap(),
        &|_| sys::truncate(&new, 0).unwrap(),
    ];
    for repair in repairs {
        let mut file = File::create(&new).unwrap();
        lose_bytes(&mut file, &team, 100);
        // None of these brings all the bytes back.
        assert_errno(file.sync_all(), libc::EDQUOT);
        file.write_all_at(&[7; 20], 0).unwrap();
        file.set_len(30).unwrap();
        assert_errno(file.sync_all(), libc::EDQUOT);
        assert_errno(fs::rename(&new, &published), libc::EDQUOT);
        repair(&file);
        sys::close(file).unwrap();
        fs::rename(&new, &published).unwrap();
        fs::remove_file(&published).unwrap();
    }
}

#[test]
fn appending_to_a_log_does_not_end_its_loss() {
    let pando = up(&[]);
    let team = limit(pando.path("team"), "--bytes 6M");
    let open = || OpenOptions::new().create(true).append(true).open(team.join("log")).unwrap();
    let mut first = open();
    lose_bytes(&mut first, &team, 100);
    let mut second = open();
    second.write_all(&[8; 200]).unwrap();
    sys::close(second).unwrap();
    assert_errno(sys::close(first), libc::EDQUOT);
    assert_errno(fs::rename(team.join("log"), team.join("log.1")), libc::EDQUOT);
    assert_same_bytes(&fs::read(team.join("log")).unwrap(), &[8; 200]);
}

#[test]
fn another_mount_ends_a_loss_only_by_writing_the_lost_range() {
    pando_tests::needs::pando();
    let setup = SingleServer::start(2);
    let team = limit(setup.mount(0).join("team"), "--bytes 6M");
    let own = team.join("shared");
    let other = setup.mount(1).join("team/shared");
    let mut file = File::create(&own).unwrap();
    file.seek(SeekFrom::Start(MIB as u64)).unwrap();
    lose_bytes(&mut file, &team, 100 * KIB);
    assert_errno(sys::close(file), libc::EDQUOT);
    let overwrite = |size| OpenOptions::new().write(true).open(&other).unwrap().write_all(&vec![1; size]).unwrap();
    overwrite(MIB);
    assert_errno(fs::rename(&own, team.join("published")), libc::EDQUOT);
    overwrite(2 * MIB);
    fs::rename(&own, team.join("published")).unwrap();
}

#[test]
fn rank_with_a_lost_file_is_not_done() {
    let pando = up(&[]);
    let team = limit(pando.path("team"), "--bytes 6M");
    let step = team.join("step");
    let files = pando_client::checkpoint::begin(&step, None).unwrap();
    lose_bytes(&mut File::create(files.join("rank-0")).unwrap(), &team, MIB);
    let error = pando_client::checkpoint::done(&step, 0, 2, None).unwrap_err();
    assert!(error.to_string().contains("has lost bytes"), "{error}");
    write(files.join("rank-0"), b"anew").unwrap();
    pando_client::checkpoint::done(&step, 0, 2, None).unwrap();
}

/// The kernel writes the pages later, and the mount refuses them at once.
#[test]
fn mapped_bytes_that_a_quota_refuses_are_lost() {
    let pando = up(&[]);
    let team = limit(pando.path("team"), "--bytes 1M");
    let new = team.join("new");
    for is_synced in [false, true] {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(&new).unwrap();
        file.set_len(2 * MIB as u64).unwrap();
        file.sync_all().unwrap();
        let mut mapping = sys::Mapping::new(&file, 2 * MIB, libc::PROT_WRITE, libc::MAP_SHARED).unwrap();
        mapping.bytes_mut().fill(7);
        if is_synced {
            assert!(mapping.sync().is_err());
            assert_errno(file.sync_all(), libc::EDQUOT);
        }
        drop(mapping);
        // The kernel may report the failed page first, as EIO.
        assert!(sys::close(file).is_err());
        assert_errno(fs::rename(&new, team.join("good")), libc::EDQUOT);
        fs::remove_file(&new).unwrap();
    }
}

#[test]
fn user_who_may_write_a_file_can_accept_its_loss() {
    pando_tests::needs::root();
    let pando = up(&[]);
    let team = limit(pando.path("team"), "--bytes 6M");
    let path = team.join("file");
    lose_bytes(&mut File::create(&path).unwrap(), &team, 100);
    assert_errno(sys::as_user(1000, 1000, &[], || sys::removexattr(&path, "pando.lost")), libc::EACCES);
    assert_errno(fs::rename(&path, team.join("kept")), libc::EDQUOT);
    sys::removexattr(&path, "pando.lost").unwrap();
    assert_errno(sys::removexattr(&path, "pando.lost"), libc::ENODATA);
    fs::rename(&path, team.join("kept")).unwrap();
}

#[test]
fn another_mount_moves_neither_a_damaged_file_nor_its_directory() {
    pando_tests::needs::pando();
    let setup = SingleServer::start(2);
    let team = limit(setup.mount(0).join("team"), "--bytes 6M");
    let other = setup.mount(1).join("team");
    fs::create_dir(team.join("from")).unwrap();
    fs::create_dir(team.join("to")).unwrap();
    lose_bytes(&mut File::create(team.join("from/file")).unwrap(), &team, 100);
    assert_errno(fs::rename(other.join("from/file"), other.join("to/file")), libc::EIO);
    assert_errno(fs::rename(other.join("from"), other.join("published")), libc::EIO);
    assert_errno(fs::rename(team.join("from"), team.join("published")), libc::EDQUOT);
    fs::rename(other.join("to"), other.join("published")).unwrap();
}
