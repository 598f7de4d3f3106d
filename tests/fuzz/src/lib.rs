//! Shared by the fuzz targets: a counting allocator and valid seed inputs.
//!
//! Not here: the targets (`fuzz_targets/`), and building and running them (`./dev fuzz`).

pub mod memory;
pub mod samples;

/// Defines a mutator that sometimes returns a sample, and otherwise uses libFuzzer's own.
#[macro_export]
macro_rules! seed_with {
    ($samples:expr) => {
        libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
            static SAMPLES: std::sync::OnceLock<Vec<Vec<u8>>> = std::sync::OnceLock::new();
            let samples = SAMPLES.get_or_init($samples);
            let sample = &samples[(seed / $crate::SAMPLE_EVERY) as usize % samples.len()];
            if seed % $crate::SAMPLE_EVERY != 0 || sample.len() > max_size {
                return libfuzzer_sys::fuzzer_mutate(data, size, max_size);
            }
            data[..sample.len()].copy_from_slice(sample);
            sample.len()
        });
    };
}

/// One in this many inputs is a sample, so all samples are tried within a second.
pub const SAMPLE_EVERY: u32 = 256;
