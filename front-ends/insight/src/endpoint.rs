//! Sends messages to an endpoint of OpenAI's chat completions, and adapts to what it accepts.
//!
//! Invariant: neither the key nor the address is ever in an error.

use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use reqwest::{StatusCode, Url};
use serde_json::{Value, json};

use super::QUOTED_BYTES_MAX;
use crate::error::{InsightError, Result, failed};
use crate::limits::{BUSY_PAUSE_MAX, BUSY_TRIES_MAX, REPLY_BYTES_MAX, REPLY_TOKENS_MAX, THINKING_TOKENS_MAX};
use crate::text;

/// The keys that limit a reply, in the order in which they are tried.
const TOKEN_KEYS: [&str; 2] = ["max_tokens", "max_completion_tokens"];

/// Where a model is asked. It has no `Debug`, because of the key.
pub struct ModelEndpoint {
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
    /// `base` is the address before `/chat/completions`. Plain HTTP to another machine needs
    /// `allows_plain`.
    pub fn new(
        base: &str,
        model: Option<String>,
        key: Option<String>,
        time_max: Duration,
        allows_plain: bool,
    ) -> Result<ModelEndpoint> {
        let url = Url::parse(base.trim()).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url =
            url.ok_or_else(|| failed("the endpoint is not an address; write it like http://127.0.0.1:8080/v1"))?;
        let path = url.path().trim_end_matches('/').trim_end_matches("/chat/completions").to_owned();
        url.set_path(&format!("{path}/chat/completions"));
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let is_local = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
        if url.scheme() == "http" && !is_local && !allows_plain {
            return Err(failed("the endpoint is on another machine and has no TLS; use https, or give --allow-http"));
        }
        // Fails only if the process has chosen its provider already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        // A redirect could send the rows to a machine that the user has not chosen.
        let mut http = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none());
        http = if is_local { http.no_proxy() } else { http };
        http = if url.scheme() == "http" { http.tls_certs_only([]) } else { http };
        let key = key.map(|key| key.trim().to_owned()).filter(|key| !key.is_empty());
        Ok(ModelEndpoint {
            http: http.build().map_err(unreachable)?,
            url,
            model,
            key,
            time_max,
            form: Mutex::default(),
        })
    }

    /// The model's answer, without its thinking.
    pub(super) async fn complete(&self, messages: &[Value], format: Option<Value>) -> Result<String> {
        let late = |_| failed("the model has not answered in time; raise --model-time-max, or use a faster one");
        let answer =
            tokio::time::timeout(self.time_max, self.negotiate(messages, format.as_ref())).await.map_err(late)??;
        Ok(answer.rsplit("</think>").next().unwrap_or_default().trim().to_owned())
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
        let mut response = request.send().await.map_err(unreachable)?;
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(unreachable)? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > REPLY_BYTES_MAX {
                return Err(failed("the endpoint's answer does not end; check --endpoint, or use another model"));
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
        let advice = match reply.status.as_u16() {
            429 | 500.. => "try again later",
            400 | 404 if self.model.is_none() => "give the model's name with --model, and check --endpoint",
            _ => "check --endpoint, --model and PANDO_MODEL_KEY",
        };
        failed(format!("the endpoint answered {}: {words}; {advice}", reply.status))
    }
}

/// The address is left out, since it may have a secret.
fn unreachable(error: reqwest::Error) -> InsightError {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    let cause = causes.last().map(ToString::to_string).unwrap_or_default();
    failed(format!("cannot ask the endpoint: {cause}; check --endpoint, and that its server runs"))
}
