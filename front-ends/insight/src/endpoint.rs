//! Asks an endpoint of OpenAI's chat completions or embeddings, and adapts to what it accepts.
//!
//! Invariant: neither the key nor the address is ever in an error.

use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use reqwest::{StatusCode, Url};
use serde_json::{Value, json};

use crate::error::{InsightError, Result, failed};
use crate::limits::{
    BUSY_PAUSE_MAX, BUSY_TRIES_MAX, REPLY_BYTES_MAX, REPLY_TOKENS_MAX, THINKING_TOKENS_MAX, VECTORS_REPLY_BYTES_MAX,
};
use crate::text;

/// The part of a reply that an error repeats.
pub(crate) const QUOTED_BYTES_MAX: usize = 300;
/// A text that is refused at this length is not refused for its length.
const EMBEDDED_BYTES_MIN: usize = 100;
/// The keys that limit a reply, in the order in which they are tried.
const TOKEN_KEYS: [&str; 2] = ["max_tokens", "max_completion_tokens"];

/// What an endpoint does, and how its settings are called.
#[derive(Debug, Clone, Copy)]
pub struct EndpointKind {
    path: &'static str,
    reply_bytes_max: usize,
    address_flag: &'static str,
    model_flag: &'static str,
    pub key_variable: &'static str,
}

impl EndpointKind {
    pub const CHAT: EndpointKind = EndpointKind {
        path: "/chat/completions",
        reply_bytes_max: REPLY_BYTES_MAX,
        address_flag: "--endpoint",
        model_flag: "--model",
        key_variable: "PANDO_MODEL_KEY",
    };
    pub const EMBEDDINGS: EndpointKind = EndpointKind {
        path: "/embeddings",
        reply_bytes_max: VECTORS_REPLY_BYTES_MAX,
        address_flag: "--embeddings",
        model_flag: "--embeddings-model",
        key_variable: "PANDO_EMBEDDINGS_KEY",
    };
}

#[derive(serde::Deserialize)]
struct EmbeddingsReply {
    data: Vec<EmbeddedText>,
}

#[derive(serde::Deserialize)]
struct EmbeddedText {
    #[serde(default)]
    index: usize,
    embedding: Vec<f32>,
}

/// Where a model is asked. It has no `Debug`, because of the key.
pub struct ModelEndpoint {
    kind: EndpointKind,
    http: reqwest::Client,
    url: Url,
    model: Option<String>,
    key: Option<String>,
    time_max: Duration,
    form: Mutex<RequestForm>,
}

/// The optional parts of a request. Each only ever changes in one direction, so the tries end.
#[derive(Clone, Copy, Default)]
struct RequestForm {
    /// How many of [`TOKEN_KEYS`] were refused.
    refused_token_keys: usize,
    /// The model thinks before it answers, and needs many tokens for that.
    thinks: bool,
    refuses_temperature: bool,
    refuses_schema: bool,
}

impl RequestForm {
    fn body(self, messages: &[Value], format: Option<&Value>) -> Value {
        let mut body = json!({ "messages": messages });
        if let Some(key) = TOKEN_KEYS.get(self.refused_token_keys) {
            let may_think = self.thinks || self.refused_token_keys > 0;
            body[key] = if may_think { THINKING_TOKENS_MAX } else { REPLY_TOKENS_MAX }.into();
        }
        if !self.refuses_temperature {
            body["temperature"] = 0.into();
        }
        if let Some(format) = format.filter(|_| !self.refuses_schema) {
            body["response_format"] = format.clone();
        }
        body
    }

    /// Leaves out what the text of a refusal names.
    fn without_refused(mut self, refusal: &str) -> RequestForm {
        if TOKEN_KEYS.get(self.refused_token_keys).is_some_and(|key| refusal.contains(key)) {
            self.refused_token_keys += 1;
        }
        self.refuses_temperature |= refusal.contains("temperature");
        self.refuses_schema |= refusal.contains("response_format") || refusal.contains("json_schema");
        self
    }
}

struct EndpointReply {
    status: StatusCode,
    retry_after: Option<Duration>,
    text: String,
}

impl ModelEndpoint {
    /// `base` is the address before the path of its kind. Plain HTTP to another machine needs
    /// `allows_plain`.
    pub fn new(
        kind: EndpointKind,
        base: &str,
        model: Option<String>,
        key: Option<String>,
        time_max: Duration,
        allows_plain: bool,
    ) -> Result<ModelEndpoint> {
        let url = Url::parse(base.trim()).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url =
            url.ok_or_else(|| failed("the endpoint is not an address; write it like http://127.0.0.1:8080/v1"))?;
        let path = url.path().trim_end_matches('/').trim_end_matches(kind.path).to_owned();
        url.set_path(&format!("{path}{}", kind.path));
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let is_local = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
        if url.scheme() == "http" && !is_local && !allows_plain {
            return Err(failed("the endpoint is on another machine and has no TLS; use https, or give --allow-http"));
        }
        // Fails only if the process has chosen its provider already.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        // A redirect could send the rows to a machine that the user has not chosen.
        let mut http = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none());
        http = if is_local { http.no_proxy() } else { http };
        http = if url.scheme() == "http" { http.tls_certs_only([]) } else { http };
        let key = key.map(|key| key.trim().to_owned()).filter(|key| !key.is_empty());
        Ok(ModelEndpoint {
            kind,
            http: http.build().map_err(|error| unreachable(kind, error))?,
            url,
            model,
            key,
            time_max,
            form: Mutex::default(),
        })
    }

    /// The model's answer, without its thinking.
    pub(crate) async fn complete(&self, messages: &[Value], format: Option<Value>) -> Result<String> {
        let answer =
            tokio::time::timeout(self.time_max, self.negotiate(messages, format.as_ref())).await.map_err(late)??;
        Ok(answer.rsplit("</think>").next().unwrap_or_default().trim().to_owned())
    }

    /// A vector for each text. Texts that are too long for the model are cut.
    pub(crate) async fn embed(&self, texts: &[&str]) -> Result<Vec<Vec<f32>>> {
        let mut length = texts.iter().map(|text| text.len()).max().unwrap_or(0);
        loop {
            let input: Vec<&str> = texts.iter().map(|text| &text[..text.floor_char_boundary(length)]).collect();
            let sent = tokio::time::timeout(self.time_max, self.send_until_free(json!({ "input": input })));
            let reply = sent.await.map_err(late)??;
            if reply.status.is_success() {
                let mut data =
                    serde_json::from_str(&reply.text).map_or(Vec::new(), |reply: EmbeddingsReply| reply.data);
                if data.len() != texts.len() || data.iter().any(|one| one.embedding.is_empty()) {
                    return Err(failed("the endpoint's answer has no vector for each text; check --embeddings"));
                }
                data.sort_by_key(|one| one.index);
                return Ok(data.into_iter().map(|one| one.embedding).collect());
            }
            let is_about_length = ["too l", "tokens", "context"].iter().any(|words| reply.text.contains(words));
            if !matches!(reply.status.as_u16(), 400 | 413 | 422 | 500)
                || !is_about_length
                || length < EMBEDDED_BYTES_MIN
            {
                return Err(self.refusal(&reply));
            }
            length /= 2;
        }
    }

    async fn negotiate(&self, messages: &[Value], format: Option<&Value>) -> Result<String> {
        loop {
            let form = *self.form.lock();
            let reply = self.send_until_free(form.body(messages, format)).await?;
            let completion: Value = serde_json::from_str(&reply.text).unwrap_or_default();
            let choice = &completion["choices"][0];
            let (next, error) = match (reply.status, choice["message"]["content"].as_str()) {
                (StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY, _) => {
                    (form.without_refused(&reply.text), self.refusal(&reply))
                }
                (status, _) if !status.is_success() => return Err(self.refusal(&reply)),
                _ if choice["finish_reason"] == "length" => (
                    RequestForm { thinks: true, ..form },
                    failed(
                        "the model ran out of tokens before its answer ended; give it a longer context, or use another",
                    ),
                ),
                (_, Some(content)) => return Ok(content.to_owned()),
                (_, None) if choice["message"].is_object() => {
                    return Err(failed("the model has given no answer; ask in other words"));
                }
                (_, None) => return Err(failed("the endpoint's answer is not a chat completion; check --endpoint")),
            };
            if next.body(&[], format) == form.body(&[], format) {
                return Err(error);
            }
            *self.form.lock() = next;
        }
    }

    /// Waits while the endpoint is busy, or loads its model.
    async fn send_until_free(&self, mut body: Value) -> Result<EndpointReply> {
        self.model.iter().for_each(|model| body["model"] = model.as_str().into());
        for tries in 1..BUSY_TRIES_MAX {
            let reply = self.send(&body).await?;
            let is_busy =
                matches!(reply.status.as_u16(), 429 | 502 | 503) && !reply.text.contains("insufficient_quota");
            let pause = reply.retry_after.unwrap_or(Duration::from_secs(1 << (tries - 1)));
            if !is_busy || pause > BUSY_PAUSE_MAX {
                return Ok(reply);
            }
            tokio::time::sleep(pause).await;
        }
        self.send(&body).await
    }

    async fn send(&self, body: &Value) -> Result<EndpointReply> {
        let mut request =
            self.http.post(self.url.clone()).header("content-type", "application/json").body(body.to_string());
        if let Some(key) = &self.key {
            request = request.bearer_auth(key);
        }
        let mut response = request.send().await.map_err(|error| unreachable(self.kind, error))?;
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| unreachable(self.kind, error))? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > self.kind.reply_bytes_max {
                let flag = self.kind.address_flag;
                return Err(failed(format!("the endpoint's answer does not end; check {flag}, or use another model")));
            }
        }
        let seconds = response.headers().get("retry-after").and_then(|value| value.to_str().ok()?.parse().ok());
        let text = String::from_utf8_lossy(&bytes).into_owned();
        Ok(EndpointReply { status: response.status(), retry_after: seconds.map(Duration::from_secs), text })
    }

    fn refusal(&self, reply: &EndpointReply) -> InsightError {
        // Some endpoints repeat the key that they refuse.
        let words = self.key.as_ref().map_or_else(|| reply.text.clone(), |key| reply.text.replace(key, "[key]"));
        let words = text::shorten(words.trim(), QUOTED_BYTES_MAX);
        let EndpointKind { address_flag, model_flag, key_variable, .. } = self.kind;
        let advice = match reply.status.as_u16() {
            429 | 500 | 502.. => "try again later".to_owned(),
            400 | 404 if self.model.is_none() => {
                format!("give the model's name with {model_flag}, and check {address_flag}")
            }
            _ => format!("check {address_flag}, {model_flag} and {key_variable}"),
        };
        failed(format!("the endpoint answered {}: {words}; {advice}", reply.status))
    }
}

fn late(_: tokio::time::error::Elapsed) -> InsightError {
    failed("the model has not answered in time; raise --model-time-max, or use a faster one")
}

/// The address is left out, since it may have a secret.
fn unreachable(kind: EndpointKind, error: reqwest::Error) -> InsightError {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    let cause = causes.last().map(ToString::to_string).unwrap_or_default();
    failed(format!("cannot ask the endpoint: {cause}; check {}, and that its server runs", kind.address_flag))
}
