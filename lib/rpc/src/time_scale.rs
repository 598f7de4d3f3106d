//! The hidden variable `PANDO_TIME_SCALE`, which divides the long time-outs, so that tests need not
//! wait them out.
//!
//! Not scaled: leases, elections and single attempts, which a busy machine would then miss.
//! Invariant: a session outlives two delegations. All processes of a cluster need the same scale,
//! since a client relies on its locks for as long as its own scale says.

use std::sync::LazyLock;
use std::time::Duration;

use pando_types::limits::{DELEGATION_TTL_MS, SESSION_TTL_MS};

const VARIABLE: &str = "PANDO_TIME_SCALE";
const SCALE_MAX: u32 = (SESSION_TTL_MS / (2 * DELEGATION_TTL_MS)) as u32;

static SCALE: LazyLock<u32> = LazyLock::new(|| {
    let Some(text) = std::env::var_os(VARIABLE) else { return 1 };
    let Some(scale) = text.to_str().and_then(parse) else {
        tracing::warn!("{VARIABLE} is ignored: it must be a number from 1 to {SCALE_MAX}");
        return 1;
    };
    if scale > 1 {
        tracing::warn!("{VARIABLE} divides the long time-outs by {scale}; unset it outside of tests");
    }
    scale
});

fn parse(text: &str) -> Option<u32> {
    text.parse().ok().filter(|scale| (1..=SCALE_MAX).contains(scale))
}

/// A long time-out as this process uses it.
pub fn scaled(time: Duration) -> Duration {
    time / *SCALE
}

/// A session that has been silent for this long is ended.
pub fn session_ttl() -> Duration {
    scaled(Duration::from_millis(SESSION_TTL_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scale_is_a_number_that_keeps_sessions_longer_than_delegations() {
        assert_eq!(parse("1"), Some(1));
        assert_eq!(parse("5"), Some(5));
        for text in ["", "0", "6", "-1", "2.5", "fast"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
