//! The flags that say how a model's endpoint is reached, for `ask`, `search` and `mcp`.

use std::path::PathBuf;
use std::time::Duration;

use pando_insight::endpoint::{EndpointKind, ModelEndpoint};
use pando_insight::search::CardSearch;

use super::query_target;

// A doc comment here would become the help text of the verbs.
#[derive(Debug, clap::Args)]
pub struct EndpointFlags {
    /// Search by meaning, with this OpenAI-compatible embeddings endpoint; it receives the paths,
    /// columns and README texts that you can see. Its API key is read from PANDO_EMBEDDINGS_KEY
    #[arg(long, value_name = "URL", env = "PANDO_EMBEDDINGS_ENDPOINT", hide_env_values = true)]
    embeddings: Option<String>,
    /// Model name for --embeddings; OpenAI and Ollama need it
    #[arg(long, value_name = "NAME", env = "PANDO_EMBEDDINGS_MODEL")]
    embeddings_model: Option<String>,
    /// Allow an endpoint on another machine without TLS
    #[arg(long, env = "PANDO_MODEL_ALLOW_HTTP")]
    allow_http: bool,
    /// Time limit for each response from the model
    #[arg(long, alias = "model-timeout", value_name = "TIME", value_parser = query_target::duration)]
    #[arg(default_value = "2m", env = "PANDO_MODEL_TIME_MAX")]
    model_time_max: Duration,
}

impl EndpointFlags {
    pub fn endpoint(&self, kind: EndpointKind, base: &str, model: Option<String>) -> anyhow::Result<ModelEndpoint> {
        let key = std::env::var(kind.key_variable).ok();
        Ok(ModelEndpoint::new(kind, base, model, key, self.model_time_max, self.allow_http)?)
    }

    pub fn search(&self) -> anyhow::Result<CardSearch> {
        let base = self.embeddings.as_deref().filter(|base| !base.is_empty());
        let endpoint = base.map(|base| self.endpoint(EndpointKind::EMBEDDINGS, base, self.embeddings_model.clone()));
        let folder = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|folder| folder.is_absolute());
        let cache = folder("XDG_CACHE_HOME").or_else(|| Some(folder("HOME")?.join(".cache")));
        Ok(CardSearch { endpoint: endpoint.transpose()?, cache: cache.map(|cache| cache.join("pando/vectors.sqlite")) })
    }
}
