//! Decides whether a caller may send a command. The leader asks before the command enters the log.
//!
//! Not here: file permissions, which the kernel or the client checks, and certificate roles (rpc).
//! Invariant: the result depends only on the request, so a retry gets the same result.

use pando_types::Errno;
use pando_types::caller::Caller;
use pando_types::command::CommandFacts;

/// Fails with EPERM if an ordinary user sends a command that only root may send.
pub fn authorize(caller: &Caller, facts: &CommandFacts<'_>) -> Result<(), Errno> {
    let is_ordinary_user = caller.user.as_ref().is_some_and(|user| !user.is_root());
    if facts.needs_root && is_ordinary_user { Err(Errno::EPERM) } else { Ok(()) }
}
