//! Registers the driver with the kubelet, by a socket in its folder `plugins_registry`.
//!
//! Here the kubelet sends the socket's path as `:authority`, which hyper refuses. So the headers of
//! each request are replaced by fixed ones, and the two calls are told apart by their messages.
//! Invariant: hyper sees no header of the kubelet, so its table of compressed headers stays valid.

use std::convert::Infallible;
use std::io;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, duplex, join, sink};

use crate::grpc::{GrpcRequest, GrpcResponse, GrpcService, accept, serve_connection, unary};
use crate::identity::DriverName;
use crate::messages::{PluginInfo, RegistrationStatus};

// From RFC 9113.
const PREFACE_BYTES: u64 = 24;
const FRAME_HEAD_BYTES: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// `:method POST`, `:scheme http` and `:path /`, by their numbers in the table of RFC 7541.
const FIXED_HEADERS: [u8; 3] = [0x83, 0x86, 0x84];
/// More than the kubelet sends on one connection.
const PIPE_BYTES: usize = 4096;

pub struct RegistrationService {
    pub name: DriverName,
    /// The node's CSI socket, as the kubelet sees it.
    pub endpoint: PathBuf,
}

impl RegistrationService {
    /// Serves until it is dropped.
    pub fn serve(self, listener: UnixListener) -> BoxFuture<'static, io::Result<Infallible>> {
        let service = Arc::new(self);
        Box::pin(accept(listener, move |stream| {
            let service = service.clone();
            let (from_kubelet, to_kubelet) = stream.into_split();
            let (replaced, to_hyper) = duplex(PIPE_BYTES);
            async move {
                tokio::select! {
                    _ = replace_headers(from_kubelet, to_hyper) => {}
                    () = serve_connection(join(replaced, to_kubelet), service) => {}
                }
            }
        }))
    }

    fn answer(&self, status: &RegistrationStatus) -> PluginInfo {
        // GetInfo has an empty message. NotifyRegistrationStatus has a success or an error.
        if *status == RegistrationStatus::default() {
            return PluginInfo {
                kind: "CSIPlugin".into(),
                name: self.name.to_string(),
                endpoint: self.endpoint.display().to_string(),
                supported_versions: vec!["1.0.0".into()],
            };
        }
        if !status.plugin_registered {
            // The kubelet tries again by itself.
            tracing::error!("the kubelet refuses this driver: {}", status.error);
        }
        // This is encoded as an empty message.
        PluginInfo::default()
    }
}

impl GrpcService for RegistrationService {
    fn call(self: Arc<Self>, _method: String, request: GrpcRequest) -> BoxFuture<'static, GrpcResponse> {
        Box::pin(unary(request, move |status: RegistrationStatus| std::future::ready(Ok(self.answer(&status)))))
    }
}

/// Passes the frames of a client on, until its end or an error. It keeps no frame in memory.
async fn replace_headers(
    mut input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<Infallible> {
    copy(&mut (&mut input).take(PREFACE_BYTES), &mut output).await?;
    loop {
        let mut head = [0; FRAME_HEAD_BYTES];
        input.read_exact(&mut head).await?;
        let [high, middle, low, kind, flags, stream_id @ ..] = head;
        let mut payload = (&mut input).take(u32::from_be_bytes([0, high, middle, low]).into());
        if kind == HEADERS {
            output.write_all(&[0, 0, FIXED_HEADERS.len() as u8, HEADERS, flags & END_STREAM | END_HEADERS]).await?;
            output.write_all(&stream_id).await?;
            output.write_all(&FIXED_HEADERS).await?;
        }
        if kind == HEADERS || kind == CONTINUATION {
            copy(&mut payload, &mut sink()).await?;
        } else {
            output.write_all(&head).await?;
            copy(&mut payload, &mut output).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_headers_are_replaced_wherever_the_input_ends() {
        let preface = &[b'P'; PREFACE_BYTES as usize][..];
        let padded_headers = &[0, 0, 2, HEADERS, 8, 0, 0, 0, 1, 7, 7][..];
        let continuation = &[0, 0, 1, CONTINUATION, END_HEADERS, 0, 0, 0, 1, 7][..];
        let data = &[0, 0, 2, 0, END_STREAM, 0, 0, 0, 1, 5, 6][..];
        let input = [preface, padded_headers, continuation, data].concat();
        let expected = [preface, &[0, 0, 3, HEADERS, END_HEADERS, 0, 0, 0, 1], &FIXED_HEADERS, data].concat();
        for length in 0..=input.len() {
            let mut output = Vec::new();
            let Err(error) = replace_headers(&input[..length], &mut output).await;
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
            assert!(expected.starts_with(&output), "{length}");
            assert_eq!(output == expected, length == input.len());
        }
    }
}
