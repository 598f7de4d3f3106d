//! Derives all randomness of a run from its seed, including the random bytes of the system.
//!
//! Libraries ask the system for randomness: for Raft's election timeouts, the runtime's wake order,
//! and the keys of hash maps. So this test program replaces the C library's `getrandom`, which the
//! standard library permits. Invariant: in a thread that has called [`seed_system`], the bytes
//! depend only on that seed and on the earlier calls.

use std::cell::Cell;
use std::sync::Mutex;

use libc::{c_uint, c_void, size_t, ssize_t};

/// A stream of numbers (splitmix64).
pub struct Random(Mutex<u64>);

impl Random {
    /// Creates the stream for a seed and a name.
    pub fn new(seed: u64, name: &str) -> Random {
        let name = name.bytes().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
        });
        Random(Mutex::new(mix(seed).wrapping_add(name)))
    }

    pub fn next(&self) -> u64 {
        let mut state = self.0.lock().unwrap();
        *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(*state)
    }

    /// A number below `n`, which must not be 0.
    pub fn below(&self, n: u64) -> u64 {
        self.next() % n
    }

    /// A number from `low` to `high`, both included.
    pub fn between(&self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    pub fn one_in(&self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub fn pick<'a, T>(&self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len() as u64) as usize]
    }
}

fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

thread_local! {
    static SYSTEM: Cell<u64> = const { Cell::new(0) };
}

/// Seeds `getrandom` for the calling thread.
pub fn seed_system(seed: u64) {
    SYSTEM.set(mix(seed ^ 0x5eed));
}

/// Replaces the C library's function.
///
/// # Safety
/// `buffer` must be writable for `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, _flags: c_uint) -> ssize_t {
    for at in 0..length {
        let state = SYSTEM.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
        SYSTEM.set(state);
        // SAFETY: `at` is inside the caller's buffer.
        unsafe { buffer.cast::<u8>().add(at).write((mix(state) >> 24) as u8) };
    }
    length as ssize_t
}

/// Replaces the C library's function, because clients mix the process id into random numbers.
// SAFETY: the signature is that of the C library.
#[unsafe(no_mangle)]
pub extern "C" fn getpid() -> libc::pid_t {
    libc::pid_t::MAX
}

#[test]
fn getrandom_is_determined_by_the_seed() {
    use std::hash::{BuildHasher, RandomState};
    let draw = |seed| {
        std::thread::spawn(move || {
            seed_system(seed);
            let mut bytes = [0; 16];
            // SAFETY: the buffer has 16 bytes.
            assert_eq!(unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), 16, 0) }, 16);
            (bytes, RandomState::new().hash_one(7))
        })
        .join()
        .unwrap()
    };
    assert_eq!(draw(1), draw(1));
    assert_ne!(draw(1).0, draw(2).0);
    assert_ne!(draw(1).1, draw(2).1, "the keys of hash maps depend on the seed");
}
