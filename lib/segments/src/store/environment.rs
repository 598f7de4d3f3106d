//! Reads S3 credentials and settings from `AWS_*` variables and from the profile files of the AWS
//! tools. Single sign-on, assumed roles and credential processes are not supported.
//!
//! Not here: the syntax of the files ([`super::profile_file`]), and using the settings
//! ([`super::s3`], `s3/keys.rs`).
//!
//! Invariant: no secret is printed. The `Debug` output of [`Environment`] and [`Profile`] hides
//! them.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};

use pando_types::input;
use pando_types::limits::SETTINGS_FILE_BYTES_MAX;

use super::profile_file::{ProfileFile, ProfileFileKind};
use crate::error::SegmentError;

/// The variables that settings come from: the process's, or a test's own.
#[derive(Clone, Default)]
pub struct Environment {
    variables: BTreeMap<String, String>,
    default_endpoint: Option<String>,
}

impl FromIterator<(String, String)> for Environment {
    fn from_iter<T: IntoIterator<Item = (String, String)>>(variables: T) -> Environment {
        Environment { variables: variables.into_iter().collect(), default_endpoint: None }
    }
}

/// One profile of the AWS files.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Profile {
    pub key_id: Option<String>,
    pub secret: Option<String>,
    pub token: Option<String>,
    pub region: Option<String>,
    pub endpoint: Option<String>,
    pub ca_bundle: Option<String>,
    /// A key of the profile that selects an unsupported source of credentials.
    pub unsupported_source: Option<String>,
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.variables.keys()).finish()
    }
}

impl fmt::Debug for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Profile {{ region: {:?}, endpoint: {:?}, .. }}", self.region, self.endpoint)
    }
}

impl Environment {
    /// The process's variables.
    pub fn of_process() -> Environment {
        let text = |(key, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((key.into_string().ok()?, value.into_string().ok()?))
        };
        std::env::vars_os().filter_map(text).collect()
    }

    /// These variables and no others.
    pub fn of<'a>(variables: impl IntoIterator<Item = (&'a str, &'a str)>) -> Environment {
        variables.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    /// Gives each variable `PREFIXNAME` the name `NAME`. If there is one, the clouds' other
    /// variables are left out, so that the keys of two accounts never mix.
    pub fn overridden_by(mut self, prefix: &str) -> Environment {
        const CLOUDS: [&str; 3] = ["AWS_", "GOOGLE_", "AZURE_"];
        let is_of_cloud = |name: &str| CLOUDS.iter().any(|cloud| name.starts_with(cloud));
        let renamed = self.variables.iter().filter_map(|(name, value)| Some((name.strip_prefix(prefix)?, value)));
        let own = Vec::from_iter(
            renamed.filter(|(name, _)| is_of_cloud(name)).map(|(name, value)| (name.into(), value.clone())),
        );
        if !own.is_empty() {
            self.variables.retain(|name, _| !is_of_cloud(name) || name.contains("METADATA"));
            self.variables.extend(own);
        }
        self
    }

    /// Sets the endpoint to use if neither a variable nor the profile names one.
    pub fn with_default_endpoint(self, default_endpoint: Option<String>) -> Environment {
        Environment { default_endpoint, ..self }
    }

    /// Selects a profile, and removes the variables that would take precedence over its settings.
    pub(crate) fn for_profile(mut self, name: &str) -> Result<Environment, SegmentError> {
        self.variables.insert("AWS_PROFILE".to_owned(), name.to_owned());
        let profile = self.profile()?;
        self.variables.retain(|variable, _| match variable.as_str() {
            "AWS_ACCESS_KEY_ID" | "AWS_SECRET_ACCESS_KEY" | "AWS_SESSION_TOKEN" | "AWS_TOKEN" => false,
            "AWS_SKIP_SIGNATURE" => profile.key_id.is_none(),
            "AWS_REGION" | "AWS_DEFAULT_REGION" => profile.region.is_none(),
            "AWS_ENDPOINT_URL_S3" | "AWS_ENDPOINT_URL" | "AWS_ENDPOINT" => profile.endpoint.is_none(),
            _ => true,
        });
        Ok(self)
    }

    pub(crate) fn endpoint<'a>(&'a self, profile: &'a Profile) -> Option<&'a str> {
        let named = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"].iter().find_map(|key| self.value(key));
        named.or(profile.endpoint.as_deref()).or(self.default_endpoint.as_deref())
    }

    /// The endpoint that was given to [`Environment::with_default_endpoint`].
    pub(crate) fn default_endpoint(&self) -> Option<&str> {
        self.default_endpoint.as_deref()
    }

    /// A variable's value, parsed. The error does not quote it: a proxy's URL may hold a password.
    pub(crate) fn parsed<'a, T, E>(
        &'a self,
        name: &'static str,
        parse: impl FnOnce(&'a str) -> Result<T, E>,
    ) -> Result<Option<T>, SegmentError> {
        self.value(name).map(parse).transpose().map_err(|_| bad_setting(name, "its value is not understood"))
    }

    /// A variable that is true or false.
    pub(crate) fn flag(&self, name: &'static str) -> Result<Option<bool>, SegmentError> {
        match self.value(name).map(str::to_ascii_lowercase).as_deref() {
            None => Ok(None),
            Some("1" | "true" | "on" | "yes" | "y") => Ok(Some(true)),
            Some("0" | "false" | "off" | "no" | "n") => Ok(Some(false)),
            Some(_) => Err(bad_setting(name, "it is neither true nor false")),
        }
    }

    /// The first of these variables that is set, with its name. An empty one hides the others.
    pub(crate) fn first_set(&self, names: [&'static str; 2]) -> Option<(&'static str, &str)> {
        let name = names.into_iter().find(|name| self.variables.contains_key(*name))?;
        Some((name, self.value(name)?))
    }

    /// A variable that is set and not empty.
    pub(crate) fn value(&self, key: &str) -> Option<&str> {
        self.variables.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// All `AWS_*` variables that are set and not empty.
    pub(crate) fn aws(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self.variables.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        all.filter(|(key, value)| key.starts_with("AWS_") && !value.is_empty())
    }

    /// The selected profile. Missing files are only an error if a profile was selected by name.
    pub(crate) fn profile(&self) -> Result<Profile, SegmentError> {
        let named = self.value("AWS_PROFILE").or_else(|| self.value("AWS_DEFAULT_PROFILE"));
        let name = named.unwrap_or("default");
        let mut profile = Profile::default();
        let mut found = false;
        let mut services = None;
        // The credentials file wins over the config file, as in the AWS tools.
        for kind in [ProfileFileKind::Credentials, ProfileFileKind::Config] {
            let Some(path) = self.path(kind) else { continue };
            let Some(file) = read(&path, kind)? else { continue };
            let settings = file.profile(name);
            found |= settings.is_some();
            for (key, value) in settings.unwrap_or_default() {
                profile.set(&key, value).map_err(|why| unreadable(&path, why))?;
                if key == "services" {
                    services.get_or_insert_with(|| value.to_owned());
                }
            }
            // The endpoint of one service wins over the profile's endpoint for all.
            if let Some(endpoint) = services.as_deref().and_then(|services| file.s3_endpoint(services)) {
                profile.endpoint = Some(endpoint.to_owned());
            }
        }
        match named {
            Some(name) if !found => {
                let why = format!("the profile {name:?} is neither in ~/.aws/credentials nor in ~/.aws/config");
                Err(SegmentError::NoCredentials { why })
            }
            _ => Ok(profile),
        }
    }

    fn path(&self, kind: ProfileFileKind) -> Option<PathBuf> {
        let path = match kind {
            ProfileFileKind::Credentials => self.value("AWS_SHARED_CREDENTIALS_FILE").unwrap_or("~/.aws/credentials"),
            ProfileFileKind::Config => self.value("AWS_CONFIG_FILE").unwrap_or("~/.aws/config"),
        };
        match path.strip_prefix("~/") {
            Some(below_home) => Some(Path::new(self.value("HOME")?).join(below_home)),
            None => Some(path.into()),
        }
    }
}

/// Returns `None` if the file does not exist.
fn read(path: &Path, kind: ProfileFileKind) -> Result<Option<ProfileFile>, SegmentError> {
    match File::open(path).and_then(|file| input::read_text(file, SETTINGS_FILE_BYTES_MAX)) {
        Ok(text) => ProfileFile::parse(&text, kind).map(Some).map_err(|why| unreadable(path, why)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unreadable(path, error)),
    }
}

fn unreadable(path: &Path, why: impl fmt::Display) -> SegmentError {
    SegmentError::NoCredentials { why: format!("{} cannot be read: {why}", path.display()) }
}

pub(super) fn bad_setting(name: &'static str, why: &str) -> SegmentError {
    SegmentError::Setting { name, why: why.to_owned() }
}

impl Profile {
    /// Fills the field of `key`, unless it is set.
    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        if value.is_empty() {
            return Ok(());
        }
        let field = match key {
            "aws_access_key_id" => &mut self.key_id,
            "aws_secret_access_key" => &mut self.secret,
            "aws_session_token" | "aws_security_token" => &mut self.token,
            "region" => &mut self.region,
            "endpoint_url" => &mut self.endpoint,
            "ca_bundle" => &mut self.ca_bundle,
            "role_arn" | "sso_session" | "sso_start_url" | "credential_process" => {
                self.unsupported_source.get_or_insert_with(|| key.to_owned());
                return Ok(());
            }
            _ => return Ok(()),
        };
        if value.contains('\n') {
            return Err(format!("the line after {key} is indented further, so it continues that value; align the two"));
        }
        field.get_or_insert_with(|| value.to_owned());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CREDENTIALS: &str = "# mine\n[default]\naws_access_key_id = AKIDEFAULT\naws_secret_access_key=s3cr=et/+\n\n\
                               [ ci ]\naws_access_key_id=AKICI\r\naws_secret_access_key=ci-secret\r\n\
                               aws_session_token = tok\r\n";
    const CONFIG: &str = "[default]\nregion = eu-north-1\ns3 =\n  region = nested\n\
                          [profile ci]\nregion=us-west-2\naws_access_key_id = ignored\n\
                          [profile sso]\nsso_session = x\n";

    fn files() -> (tempfile::TempDir, Vec<(&'static str, String)>) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(".aws")).unwrap();
        std::fs::write(dir.path().join(".aws/credentials"), CREDENTIALS).unwrap();
        std::fs::write(dir.path().join(".aws/config"), CONFIG).unwrap();
        let home = dir.path().to_str().unwrap().to_owned();
        (dir, vec![("HOME", home)])
    }

    fn profile(variables: &[(&'static str, String)], more: &[(&'static str, &str)]) -> Result<Profile, SegmentError> {
        let variables = variables.iter().map(|(key, value)| (*key, value.as_str()));
        Environment::of(variables.chain(more.iter().copied())).profile()
    }

    #[test]
    fn the_default_profile_is_read_from_both_files() {
        let (_dir, home) = files();
        let got = profile(&home, &[]).unwrap();
        assert_eq!(got.key_id.as_deref(), Some("AKIDEFAULT"));
        assert_eq!(got.secret.as_deref(), Some("s3cr=et/+"));
        assert_eq!((got.token, got.region.as_deref()), (None, Some("eu-north-1")));
    }

    #[test]
    fn a_named_profile_is_read_and_the_credentials_file_wins() {
        let (_dir, home) = files();
        let got = profile(&home, &[("AWS_PROFILE", "ci")]).unwrap();
        assert_eq!(got.key_id.as_deref(), Some("AKICI"));
        assert_eq!(got.secret.as_deref(), Some("ci-secret"));
        assert_eq!((got.token.as_deref(), got.region.as_deref()), (Some("tok"), Some("us-west-2")));
        let got = profile(&home, &[("AWS_PROFILE", "sso")]).unwrap();
        assert_eq!((got.key_id, got.unsupported_source.as_deref()), (None, Some("sso_session")));
    }

    #[test]
    fn a_missing_profile_is_an_error_and_missing_files_are_not() {
        let (_dir, home) = files();
        let error = profile(&home, &[("AWS_PROFILE", "nope")]).unwrap_err();
        assert!(error.to_string().contains("\"nope\""), "{error}");
        assert_eq!(profile(&[], &[]).unwrap(), Profile::default());
        assert_eq!(profile(&[], &[("HOME", "/nonexistent")]).unwrap(), Profile::default());
    }

    /// The profile `name` of a config file with this text.
    fn configured(text: &str, name: &str) -> Result<Profile, SegmentError> {
        let (dir, home) = files();
        std::fs::write(dir.path().join("other"), text).unwrap();
        profile(&home, &[("AWS_CONFIG_FILE", "~/other"), ("AWS_PROFILE", name)])
    }

    #[test]
    fn forms_that_botocore_reads_give_the_same_profile() {
        let endpoint = Some("http://127.0.0.1:9/a;b #c".to_owned());
        let expected = Profile { region: Some("r".into()), endpoint, ..Profile::default() };
        for text in [
            "[profile lab]\nREGION = r\nEndpoint_URL = ADDRESS\n",
            "[profile lab]\n  region = r\n  endpoint_url = ADDRESS\n",
            "[profile lab]\n\tregion = r\n\ts3 =\n\t\tregion = nested\n\tendpoint_url = ADDRESS\n",
            "[profile lab]\nregion: r\nendpoint_url: ADDRESS\n",
            "[profile lab]\rregion = r\rendpoint_url = ADDRESS\r",
            "[profile \"lab\"]\nregion = r\nendpoint_url = ADDRESS",
            "[profile\t'lab'] # mine\n; a comment\nregion = r\n  # another\nendpoint_url = ADDRESS\n",
            "[profile lab]\nregion = r\nendpoint_url = ADDRESS\n[profile LAB]\nregion = x\n[lab]\nregion = x\n",
            "[DEFAULT]\nregion = r\nendpoint_url = x\n[profile lab]\nendpoint_url = ADDRESS\n",
            "[profile lab]\nregion = r\nendpoint_url = x\nservices = own\n\
             [services own]\nsts =\n  endpoint_url = y\ns3 =\n  endpoint_url = ADDRESS\n",
        ] {
            let text = text.replace("ADDRESS", expected.endpoint.as_deref().unwrap());
            assert_eq!(configured(&text, "lab").unwrap(), expected, "{text:?}");
        }
        for text in ["[profile \"my lab\"]\nregion = r\n", "[profile my lab]\nregion = r\n"] {
            assert_eq!(configured(text, "my lab").unwrap().region.as_deref(), Some("r"), "{text:?}");
        }
    }

    #[test]
    fn a_malformed_file_is_refused_without_quoting_a_value() {
        for (text, cause) in [
            ("[profile lab]\nregion = r\n[profile hush\n", "line 3"),
            ("[profile lab]\naws_access_key_id = a\n  aws_secret_access_key = hush\n", "after aws_access_key_id"),
        ] {
            let error = configured(text, "lab").unwrap_err().to_string();
            assert!(error.contains("other cannot be read") && error.contains(cause), "{error}");
            assert!(!error.contains("hush"), "{error}");
        }
    }

    #[test]
    fn secrets_are_not_printed() {
        let (_dir, home) = files();
        let printed = format!("{:?}", profile(&home, &[]).unwrap());
        assert!(!printed.contains("s3cr") && !printed.contains("AKID"), "{printed}");
        let printed = format!("{:?}", Environment::of([("AWS_SECRET_ACCESS_KEY", "hush")]));
        assert!(!printed.contains("hush"), "{printed}");
    }
}
