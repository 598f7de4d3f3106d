//! Parses the times of all flags, mount options and keys. Not here: printing them (`human.rs`).

use std::time::Duration;

/// 136 years. A much longer time limit overflows when it is added to the clock.
const LIMIT_MAX: Duration = Duration::from_secs(u32::MAX as u64);

/// Parses seconds, like `300` or `0.5`, or a time with units, like `200ms`, `1h30m` or `7 days`.
pub fn parse(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    let with_unit = if has_no_unit(text) { format!("{}s", text.trim_start_matches('+')) } else { text.to_owned() };
    humantime::parse_duration(&with_unit)
        .map_err(|_| format!("'{text}' is not a time; write it like 90s, 10m, 12h or 7days"))
}

/// Parses the time after which a verb gives up.
pub fn parse_limit(text: &str) -> Result<Duration, String> {
    Ok(parse(text)?.min(LIMIT_MAX))
}

/// Whether a time is a bare number.
pub fn has_no_unit(text: &str) -> bool {
    let text = text.trim().trim_start_matches('+');
    !text.is_empty() && text.chars().all(|c| c.is_ascii_digit() || c == '.')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::human;

    #[test]
    fn time_is_seconds_or_has_a_unit() {
        for (text, ms) in [
            ("0", 0),
            ("300", 300_000),
            ("+5", 5000),
            ("0.5", 500),
            ("200ms", 200),
            ("5m", 300_000),
            ("1.5h", 5_400_000),
        ] {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for bad in ["", "m", "-1", ".", "1.2.3", "1h30", "5x", "99999999999999999999"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
        assert_eq!(parse_limit(&u64::MAX.to_string()), Ok(LIMIT_MAX));
    }

    #[test]
    fn printed_times_are_accepted() {
        for seconds in [90, 180, 5 * 3600, 12 * 86_400] {
            assert_eq!(parse(&human::span(seconds)), Ok(Duration::from_secs(seconds)));
        }
    }
}
