//! Prints an error as one line, with advice that names verbs and flags.

use pando_process::output::errors::one_line;
use pando_workflows::WorkflowError;
use pando_workflows::certificates::AuthorityError;
use pando_workflows::cleanup::CleanupError;
use pando_workflows::tenants::TenantError;

use crate::mount_attribute;
use crate::output::{self, escape, human};

/// Prints an error on stderr.
pub fn report(error: &anyhow::Error) {
    output::report(&message(error));
}

fn message(error: &anyhow::Error) -> String {
    let line = error
        .downcast_ref()
        .and_then(authority_message)
        .or_else(|| error.downcast_ref().and_then(tenant_message))
        .unwrap_or_else(|| one_line(error));
    let workflow_error = match error.downcast_ref() {
        Some(CleanupError::Snapshot(cause)) => Some(cause),
        _ => error.downcast_ref(),
    };
    match workflow_error.and_then(advice) {
        Some(advice) => format!("{line}; {advice}"),
        None => line,
    }
}

/// The whole message, if it quotes a path for the shell.
fn authority_message(error: &AuthorityError) -> Option<String> {
    Some(match error {
        AuthorityError::Missing(directory) => {
            let directory = escape::shell(directory);
            let advice =
                format!("name the directory of your cluster's CA, or make a new one with `pando cert ca {directory}`");
            format!("there is no CA in {directory}; {advice}")
        }
        AuthorityError::ExposedKey(path) => {
            format!("{0} is accessible to other users; run: chmod 600 {0}", escape::shell(path))
        }
        _ => return None,
    })
}

/// The whole message, if it quotes a path for the shell or has a count.
fn tenant_message(error: &TenantError) -> Option<String> {
    Some(match error {
        TenantError::RootTaken { root, tenant } => {
            format!("{} is the root of tenant {tenant}; give another directory with --root", escape::shell(root))
        }
        TenantError::Mounted { name, sessions } => format!(
            "the tenant {name} is mounted, with {}; unmount, or evict those in `pando session list --tenant {name}`",
            human::count(sessions, "session")
        ),
        _ => return None,
    })
}

/// The command or flag that helps after a workflow has failed.
fn advice(error: &WorkflowError) -> Option<String> {
    Some(match error {
        WorkflowError::Io { action: "find", path, source }
            if source.kind() == std::io::ErrorKind::NotFound && mount_attribute::enclosing(path).is_none() =>
        {
            "give a path in a mount, with its mount point, or HOST:PORT/PATH".into()
        }
        WorkflowError::RootSquashed { .. } => "use a mount without --root-squash or --all-squash".into(),
        WorkflowError::NoSnapshot { directory, .. } => {
            format!("`pando snapshot list {}` lists its snapshots", escape::shell(directory))
        }
        WorkflowError::LastScheduledSnapshot { directory, .. } => {
            format!("`pando snapshot delete {} --all --end-schedules` ends them", escape::shell(directory))
        }
        WorkflowError::UserSnapshotLimit(_) => "delete some with `pando snapshot delete`".into(),
        WorkflowError::ClusterSnapshotLimit(_) => {
            "`pando status` shows which, and `pando snapshot delete` frees space".into()
        }
        WorkflowError::InvalidInterval => "give it with --every, like 1h".into(),
        WorkflowError::NoSchedule { directory, .. } => {
            format!("`pando snapshot schedule {}` lists its schedules", escape::shell(directory))
        }
        WorkflowError::NoTrash(directory) => {
            format!("`pando trash keep {} 7days` creates one", escape::shell(directory))
        }
        WorkflowError::NotInTrash(_) => "`pando trash list DIRECTORY` lists the deleted files".into(),
        WorkflowError::RetentionTooLong => "add --every with a longer interval, like 1h".into(),
        WorkflowError::EndpointForgotten => {
            "give --s3-endpoint and --profile again; AWS is https://s3.REGION.amazonaws.com".into()
        }
        WorkflowError::OtherEndpoint(_) => "leave out --s3-endpoint, or add --force".into(),
        WorkflowError::RefreshWouldEmpty(_) | WorkflowError::ListingIncomplete(..) => {
            "check the credentials, or add --force".into()
        }
        WorkflowError::Cluster { source, .. } if source.errno.0 == nix::libc::EDQUOT => {
            "a quota is full, and `pando quota get DIRECTORY` shows it".into()
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exposed_key_gets_a_command_that_can_be_pasted() {
        let line = message(&AuthorityError::ExposedKey("a b".into()).into());
        assert_eq!(line, "'a b' is accessible to other users; run: chmod 600 'a b'");
    }

    #[test]
    fn refused_snapshot_of_a_cleanup_has_its_cause_and_advice() {
        let line = message(&CleanupError::Snapshot(WorkflowError::UserSnapshotLimit("s".into())).into());
        assert!(line.starts_with("nothing is deleted without a snapshot: cannot create s"), "{line}");
        assert!(line.ends_with("; delete some with `pando snapshot delete`"), "{line}");
    }
}
