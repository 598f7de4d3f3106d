//! The syntax of `~/.aws/credentials` and `~/.aws/config`, as botocore and the AWS CLI read it.
//!
//! Not here: finding the files, and the meaning of their keys ([`super::environment`]).
//!
//! Invariant: an error quotes no value, because it may be a secret.

use configparser::ini::{Ini, IniDefault};

/// Python's parser gives the keys of this section to all others.
const INHERITED_SECTION: &str = "DEFAULT";

/// Which of the two files a text is. They name their sections differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProfileFileKind {
    /// A profile is `[NAME]`.
    Credentials,
    /// A profile is `[profile NAME]`, or `[default]`.
    Config,
}

/// A parsed file.
pub(super) struct ProfileFile {
    kind: ProfileFileKind,
    ini: Ini,
}

/// A key in lower case, and its value with all indented lines that follow it.
pub(super) type ProfileSetting<'a> = (String, &'a str);

impl ProfileFile {
    /// The error names the line.
    pub(super) fn parse(text: &str, kind: ProfileFileKind) -> Result<ProfileFile, String> {
        let mut syntax = IniDefault::default();
        // Keys above the first section belong to no profile.
        syntax.default_section = String::new();
        // Names of profiles differ by case. Keys do not, so `settings` converts them.
        syntax.case_sensitive = true;
        syntax.multiline = true;
        // A secret or a URL may contain `#` and `;`.
        syntax.enable_inline_comments = false;
        let mut ini = Ini::new_from_defaults(syntax);
        ini.read(text.replace("\r\n", "\n").replace('\r', "\n"))?;
        Ok(ProfileFile { kind, ini })
    }

    /// The settings of a profile, if the file has it. Of two with the same key, the first counts.
    pub(super) fn profile(&self, name: &str) -> Option<Vec<ProfileSetting<'_>>> {
        self.settings(|section| match self.kind {
            ProfileFileKind::Credentials => section == name,
            ProfileFileKind::Config => is_section(section, "profile", name) || (name == "default" && section == name),
        })
    }

    /// The endpoint of S3 in the section `[services NAME]`.
    pub(super) fn s3_endpoint(&self, name: &str) -> Option<&str> {
        let settings = self.settings(|section| is_section(section, "services", name))?;
        let (_, nested) = settings.into_iter().find(|(key, _)| key == "s3")?;
        let mut pairs = nested.lines().filter_map(|line| line.split_once('='));
        let (_, url) = pairs.rfind(|(key, _)| key.trim() == "endpoint_url")?;
        Some(url.trim()).filter(|url| !url.is_empty())
    }

    fn settings(&self, is_wanted: impl Fn(&str) -> bool) -> Option<Vec<ProfileSetting<'_>>> {
        let all = self.ini.get_map_ref();
        // The later of two sections wins.
        let mut sections: Vec<_> = all.iter().rev().filter(|(name, _)| is_wanted(name)).map(|(_, keys)| keys).collect();
        if sections.is_empty() {
            return None;
        }
        sections.extend(all.get(INHERITED_SECTION));
        let pairs = sections.into_iter().flat_map(|keys| keys.iter().rev());
        Some(pairs.filter_map(|(key, value)| Some((key.to_lowercase(), value.as_deref()?))).collect())
    }
}

/// Whether a section is `[KIND NAME]`. The name may be quoted as in a shell.
fn is_section(section: &str, kind: &str, name: &str) -> bool {
    let Some(rest) = section.strip_prefix(kind).filter(|rest| rest.starts_with(char::is_whitespace)) else {
        return false;
    };
    rest.trim() == name || shlex::split(rest).is_some_and(|words| words == [name])
}
