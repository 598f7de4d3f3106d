//! The older commands that replace newer ones while a cluster's feature level is too low for them.
//!
//! Most commands have no replacement, and are refused below their level (`facts.rs`).

use super::Command;
use crate::level::FeatureLevel;

impl Command {
    /// This command, or an older one that does nearly the same if `level` is too low for it.
    pub fn at_level(self, level: FeatureLevel) -> Command {
        if level == FeatureLevel::NEWEST || self.facts().level <= level {
            return self;
        }
        match self {
            // The snapshot is charged to nobody.
            Command::CreateUserSnapshot { directory, name, .. } => Command::CreateSnapshot { directory, name },
            // The folder is not compared with the recorded one.
            Command::ReportStaged { session, place, is_stored } => {
                Command::Stage { session, place: (!is_stored).then_some(place) }
            }
            // The session's replies are not kept.
            Command::ExpireSession { session } => Command::CloseSession { session },
            // This takes the op id and changes nothing, because no inode has the id of a lease. Its
            // reply is `Done` in place of ECANCELED.
            Command::Cancel { home } => Command::ReleaseOrphans { inodes: vec![home.links_lease()] },
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{InodeId, SessionId};
    use crate::name::FileName;

    #[test]
    fn commands_that_mounts_need_are_replaced_only_below_their_level() {
        let (directory, name, session) = (InodeId::ROOT, FileName::new(b"s").unwrap(), SessionId(3));
        let report = |is_stored| Command::ReportStaged { session, place: "h:/d#1".into(), is_stored };
        for (new, old) in [
            (
                Command::CreateUserSnapshot { directory, name: name.clone(), uid: 7 },
                Command::CreateSnapshot { directory, name },
            ),
            (report(false), Command::Stage { session, place: Some("h:/d#1".into()) }),
            (report(true), Command::Stage { session, place: None }),
        ] {
            assert_eq!(new.clone().at_level(FeatureLevel(2)), new);
            assert_eq!(new.at_level(FeatureLevel::FIRST), old);
            assert_eq!(old.facts().level, FeatureLevel::FIRST);
        }
    }
}
