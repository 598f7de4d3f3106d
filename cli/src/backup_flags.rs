//! Parses the settings of the backup, which a server and `pando cluster set` both take.

use anyhow::ensure;
use pando_client::backup_settings::{BackupKeep, StoreAddress};

use crate::output::{size, time};

/// Each new leader of shard 0 lists all restore points, and there are 1,440 a day.
const BACKUP_KEEP_SECONDS_MAX: u64 = 90 * 86_400;
/// A smaller number has probably lost its unit.
const SCRUB_RATE_MIN: u64 = 64 << 10;

pub fn parse_keep(text: &str) -> Result<BackupKeep, &'static str> {
    match text.trim().to_ascii_lowercase().as_str() {
        "default" => Ok(BackupKeep::Default),
        "off" => Ok(BackupKeep::Off),
        // `7` may mean days, and would give up nearly all restore points.
        _ => match time::parse(text).map(|keep| keep.as_secs()) {
            Ok(seconds @ 1..=BACKUP_KEEP_SECONDS_MAX) if !time::has_no_unit(text) => {
                Ok(BackupKeep::Seconds(seconds as u32))
            }
            _ => Err("give a time with its unit, from 1s to 90days, or `default` or `off`"),
        },
    }
}

pub fn parse_scrub_rate(text: &str) -> Result<u64, &'static str> {
    if text.trim().eq_ignore_ascii_case("off") {
        return Ok(0);
    }
    size::parse_rate(text)
        .ok()
        .filter(|rate| *rate >= SCRUB_RATE_MIN)
        .ok_or("give bytes per second, at least 64K, or `off`")
}

/// The value of `BackupChange::store`.
pub fn store(url: Option<&str>, s3_endpoint: Option<String>) -> anyhow::Result<Option<Option<StoreAddress>>> {
    let url = url.map(str::trim);
    let is_bucket = url.is_some_and(|url| url != "default" && !url.starts_with("file:"));
    ensure!(is_bucket || s3_endpoint.is_none(), "--backup-s3-endpoint needs a bucket in --backup-store");
    Ok(url.map(|url| (url != "default").then(|| StoreAddress { url: url.into(), s3_endpoint })))
}
