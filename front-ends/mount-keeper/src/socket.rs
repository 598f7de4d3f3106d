//! Starts the socket of a mount, through which the Python package reads batches, and verbs ask
//! the cluster.

use pando_client::Client;
use pando_client::path::User;
use pando_client_fuse::{Mounted, Squash};
use pando_mount_socket::MountSocket;

use crate::questions::{MountCredentials, QuestionService};

const LOG_TARGET: &str = "pando::mounting::socket";

/// The socket listens until the result is dropped. Without it programs use system calls, so a
/// failure is only a warning.
pub fn listen(
    client: Client,
    squash: Option<Squash>,
    credentials: MountCredentials,
    mounted: &Mounted,
) -> Option<MountSocket> {
    let user_map = move |user: User| match squash {
        Some(squash) if squash.everybody || user.is_root() => User::new(squash.uid, squash.gid),
        _ => user,
    };
    let failed = |error: &std::io::Error| {
        tracing::warn!(
            target: LOG_TARGET,
            %error,
            "cannot listen on the mount's socket; Python is slower, and commands may need --tls"
        );
    };
    let questions = QuestionService::new(client.clone(), credentials);
    let socket = MountSocket::listen(client, Box::new(user_map), Box::new(questions)).inspect_err(failed).ok()?;
    mounted.probe().offer_tickets(socket.ticket_issuer());
    Some(socket)
}
