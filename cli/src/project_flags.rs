//! The flags that set a quota or a QoS policy, for `pando quota`, `qos` and `tenant`.
//!
//! Invariant: a flag that is not given leaves its setting as it is.

use std::time::Duration;

use pando_client::project::{QosPolicy, Quota};

use crate::output::{size, time};

/// The grace time of a new quota, as on XFS and ext4: a week.
const GRACE_DEFAULT_SECONDS: u64 = 7 * 86_400;

/// The value of a flag: a number, or `none` to remove the setting.
#[derive(Debug, Clone, Copy)]
struct Setting<T>(Option<T>);

// The limits of a quota. A doc comment here would become the help text of the verbs.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct QuotaFlags {
    /// Hard limit on bytes, like 10T; `none` removes it
    #[arg(long, value_name = "SIZE", value_parser = bytes, env = "PANDO_QUOTA_BYTES")]
    bytes: Option<Setting<u64>>,
    /// Hard limit on files and directories, like 5M (five million); `none` removes it
    #[arg(long, value_name = "COUNT", value_parser = count::<u64>, env = "PANDO_QUOTA_INODES")]
    inodes: Option<Setting<u64>>,
    /// Soft limit on bytes: usage may exceed it for the time of --grace; `none` removes it
    #[arg(long, value_name = "SIZE", value_parser = bytes, env = "PANDO_QUOTA_SOFT_BYTES")]
    soft_bytes: Option<Setting<u64>>,
    /// Soft limit on files and directories: usage may exceed it for the time of --grace; `none`
    /// removes it
    #[arg(long, value_name = "COUNT", value_parser = count::<u64>, env = "PANDO_QUOTA_SOFT_INODES")]
    soft_inodes: Option<Setting<u64>>,
    /// Grace period: how long usage may exceed a soft limit before the limit is enforced
    /// [default: 7days, or the current value]
    #[arg(long, value_name = "TIME", value_parser = time::parse, env = "PANDO_QUOTA_GRACE")]
    grace: Option<Duration>,
}

impl QuotaFlags {
    /// Whether no flag was given.
    pub fn is_empty(&self) -> bool {
        [self.bytes, self.inodes, self.soft_bytes, self.soft_inodes].iter().all(Option::is_none) && self.grace.is_none()
    }

    /// The valid quota that results from `old` and the flags.
    pub fn apply(&self, old: Quota) -> anyhow::Result<Quota> {
        let mut quota = if old.is_set() { old } else { Quota { grace_seconds: GRACE_DEFAULT_SECONDS, ..old } };
        change(&mut quota.bytes.hard, self.bytes);
        change(&mut quota.inodes.hard, self.inodes);
        change(&mut quota.bytes.soft, self.soft_bytes);
        change(&mut quota.inodes.soft, self.soft_inodes);
        if let Some(grace) = self.grace {
            let has_soft_limit = quota.bytes.soft.or(quota.inodes.soft).is_some();
            anyhow::ensure!(
                has_soft_limit,
                "--grace is the time above a soft limit; add --soft-bytes or --soft-inodes"
            );
            quota.grace_seconds = grace.as_secs();
        }
        if let Some((soft, hard)) = quota.bytes.soft.zip(quota.bytes.hard) {
            // Limits that differ only after rounding are named in bytes, by `validate`.
            anyhow::ensure!(
                soft <= hard || size::show(soft) == size::show(hard),
                "the soft limit of {} is above the hard limit of {}; lower it",
                size::show(soft),
                size::show(hard)
            );
        }
        quota.validate().map_err(anyhow::Error::msg)?;
        Ok(if quota.is_set() { quota } else { Quota::default() })
    }
}

// The rates and the share of a QoS policy.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct QosFlags {
    /// Limit on metadata operations per second (IOPS), for all clients together; `none` removes it
    #[arg(long, value_name = "COUNT", value_parser = operation_rate, env = "PANDO_QOS_OPS")]
    ops: Option<Setting<u32>>,
    /// Limit on read throughput from the object store, in bytes per second for all clients
    /// together, like 2G; `none` removes it
    #[arg(long, value_name = "SIZE", value_parser = byte_rate, env = "PANDO_QOS_READ")]
    read: Option<Setting<u64>>,
    /// Limit on write throughput, in bytes per second for all clients together, like 100MB/s;
    /// `none` removes it
    #[arg(long, value_name = "SIZE", value_parser = byte_rate, env = "PANDO_QOS_WRITE")]
    write: Option<Setting<u64>>,
    /// Get N times the usual share of a busy shard, from 1 to 1000; `none` removes it
    #[arg(long, value_name = "N", value_parser = count::<u32>, env = "PANDO_QOS_WEIGHT")]
    weight: Option<Setting<u32>>,
    /// Metadata operations per second that each shard serves before all others; `none` removes it
    #[arg(long, value_name = "COUNT", value_parser = operation_rate, env = "PANDO_QOS_RESERVE")]
    reserve: Option<Setting<u32>>,
}

impl QosFlags {
    /// Whether no flag was given.
    pub fn is_empty(&self) -> bool {
        [self.ops, self.weight, self.reserve].iter().all(Option::is_none) && self.read.or(self.write).is_none()
    }

    /// The valid policy that results from `old` and the flags.
    pub fn apply(&self, old: QosPolicy) -> anyhow::Result<QosPolicy> {
        let mut policy = old;
        change(&mut policy.ops, self.ops);
        change(&mut policy.read_bytes, self.read);
        change(&mut policy.write_bytes, self.write);
        change(&mut policy.weight, self.weight);
        change(&mut policy.reserve, self.reserve);
        policy.validate().map_err(anyhow::Error::msg)?;
        Ok(policy)
    }
}

fn change<T>(setting: &mut Option<T>, flag: Option<Setting<T>>) {
    if let Some(Setting(value)) = flag {
        *setting = value;
    }
}

fn bytes(text: &str) -> Result<Setting<u64>, String> {
    setting(text, size::parse)
}

fn byte_rate(text: &str) -> Result<Setting<u64>, String> {
    setting(text, size::parse_rate)
}

fn operation_rate(text: &str) -> Result<Setting<u32>, String> {
    count(text.trim().strip_suffix("/s").unwrap_or(text))
}

fn count<T: TryFrom<u64>>(text: &str) -> Result<Setting<T>, String> {
    setting(text, parse_count)
}

fn setting<T: TryFrom<u64>>(text: &str, parse: fn(&str) -> Result<u64, String>) -> Result<Setting<T>, String> {
    if text.trim().eq_ignore_ascii_case("none") {
        return Ok(Setting(None));
    }
    match parse(text)? {
        0 => Err("give at least 1, or `none` to remove the setting".into()),
        number => T::try_from(number).map(|number| Setting(Some(number))).map_err(|_| "give a smaller number".into()),
    }
}

/// Parses `5000`, `5k`, `5M` or `1G`. The units are powers of 1000, as for setquota(8).
fn parse_count(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let power = ["", "k", "m", "g", "t"].iter().zip(0..).find(|(name, _)| name.eq_ignore_ascii_case(unit.trim()));
    let count = power.and_then(|(_, power)| number.parse::<u64>().ok()?.checked_mul(1000_u64.pow(power)));
    count.ok_or_else(|| format!("'{text}' is not a whole number; write it like 5000, 200k or 5M"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Flags {
        #[command(flatten)]
        quota: QuotaFlags,
        #[command(flatten)]
        qos: QosFlags,
    }

    fn flags(line: &str) -> Result<Flags, clap::Error> {
        Flags::try_parse_from(["pando"].into_iter().chain(line.split_whitespace()))
    }

    fn quota(old: Quota, line: &str) -> anyhow::Result<Quota> {
        flags(line)?.quota.apply(old)
    }

    #[test]
    fn quota_flags_change_only_what_they_name() -> anyhow::Result<()> {
        let first = quota(Quota::default(), "--bytes 10T --inodes 5M")?;
        assert_eq!((first.bytes.hard, first.inodes.hard), (Some(10 << 40), Some(5_000_000)));
        assert_eq!(first.grace_seconds, 604_800);
        let second = quota(first, "--soft-bytes 1GiB --grace 0s --inodes none")?;
        assert_eq!((second.bytes.hard, second.bytes.soft, second.inodes.hard), (Some(10 << 40), Some(1 << 30), None));
        assert_eq!(quota(second, "--bytes 2T")?.grace_seconds, 0);
        assert_eq!(quota(second, "--bytes none --soft-bytes none")?, Quota::default());
        Ok(())
    }

    #[test]
    fn qos_flags_change_only_what_they_name() -> anyhow::Result<()> {
        let first = flags("--ops 5k --read 2G --weight 3")?.qos.apply(QosPolicy::default())?;
        let second = flags("--read none --reserve 500")?.qos.apply(first)?;
        assert_eq!(second, QosPolicy { ops: Some(5000), weight: Some(3), reserve: Some(500), ..QosPolicy::default() });
        assert!(flags("--reserve 5001")?.qos.apply(second).is_err());
        Ok(())
    }

    #[test]
    fn rates_and_times_are_read_as_people_write_them() -> anyhow::Result<()> {
        let policy = flags("--write 100MB/s --read 1.5G --ops 5000/s")?.qos.apply(QosPolicy::default())?;
        assert_eq!((policy.write_bytes, policy.read_bytes, policy.ops), (Some(100 << 20), Some(3 << 29), Some(5000)));
        assert_eq!(quota(Quota::default(), "--soft-bytes 1P --grace 90")?.grace_seconds, 90);
        Ok(())
    }

    #[test]
    fn soft_limit_above_the_hard_one_is_named_with_units() {
        let error = quota(Quota::default(), "--bytes 1G --soft-bytes 2G").unwrap_err().to_string();
        assert_eq!(error, "the soft limit of 2.0 GiB is above the hard limit of 1.0 GiB; lower it");
    }

    #[test]
    fn zero_and_nonsense_are_refused() {
        for line in ["--bytes 0", "--inodes 1.5M", "--inodes M", "--ops 5G", "--write fast", "--inodes 99999999T"] {
            assert!(flags(line).is_err(), "{line}");
        }
        for line in ["--bytes 1M --soft-bytes 2M", "--bytes 1M --grace 1h"] {
            assert!(quota(Quota::default(), line).is_err(), "{line}");
        }
    }
}
