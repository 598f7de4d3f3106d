//! Space comes back from segments that are partly overwritten or deleted.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

use pando_tests::bytes::{Random, seeded};
use pando_tests::needs;
use pando_tests::pando::{DEADLINE, binary, run, text};
use pando_tests::sys;

use crate::assert_same_bytes;
use crate::single_server::SingleServer;

const FILE_BYTES: usize = 2 << 20;
/// Footers, and the bytes of the last round's deleted file until the mount has reported it closed.
const SLACK_BYTES: usize = FILE_BYTES + (256 << 10);

#[test]
fn store_stays_within_twice_the_live_bytes_under_random_overwrites_and_deletions() {
    needs::pando();
    let (setup, mut random) = (SingleServer::start_in_memory(2), Random::new(7));
    let path = |mount: usize, number: usize| setup.mount(mount).join(number.to_string());
    let mut files: Vec<Vec<u8>> = (0..4).map(|number| seeded(number, FILE_BYTES)).collect();
    files.iter().enumerate().for_each(|(number, bytes)| fs::write(path(0, number), bytes).unwrap());
    // This reader keeps a content map whose segments are repacked.
    let reader = File::open(path(1, 0)).unwrap();
    for round in 0..40 {
        for (number, bytes) in files.iter_mut().enumerate() {
            let file = File::options().write(true).open(path(0, number)).unwrap();
            for _ in 0..6 {
                let piece = seeded(random.below(1000), 1 + random.below(256 << 10) as usize);
                let at = random.below((FILE_BYTES - piece.len()) as u64) as usize;
                file.write_all_at(&piece, at as u64).unwrap();
                bytes[at..at + piece.len()].copy_from_slice(&piece);
            }
        }
        if round % 10 == 9 {
            fs::remove_file(path(0, 3)).unwrap();
            fs::write(path(0, 3), &files[3]).unwrap();
        }
        let mut found = vec![0; FILE_BYTES];
        drop(File::open(path(1, 0)).unwrap());
        reader.read_exact_at(&mut found[..1], 0).unwrap();
        let mut gc = Command::new(binary());
        gc.args(["gc", setup.address()]);
        let output = run(gc, DEADLINE);
        assert!(output.status.success(), "{}", text(&output));
        let stored = setup.stored_bytes() as usize;
        assert!(stored <= 2 * files.len() * FILE_BYTES + SLACK_BYTES, "round {round}: {stored} bytes");
        sys::drop_cached_pages(&reader);
        reader.read_exact_at(&mut found, 0).unwrap();
        assert_same_bytes(&found, &files[0]);
    }
    files.iter().enumerate().for_each(|(number, bytes)| assert_same_bytes(&fs::read(path(1, number)).unwrap(), bytes));
}
