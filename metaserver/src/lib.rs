//! A metadata server node: glue and policy between rpc, Raft, the engine and the object store.
//!
//! Not here: what a command does (engine), consensus (raft), file bytes (clients and the store).
//! Invariants: a change is answered only after its log entry is durable and applied; a read sees every change answered
//! before it; effects outside the state are performed by the leader alone.

mod clock;
mod cluster;
mod compare;
pub mod config;
mod crowds;
pub mod data_dir;
mod fragments;
mod gc;
mod intents;
mod lease;
mod load;
mod locks;
mod node;
mod open_files;
mod peers;
mod placement;
mod propose;
mod read;
mod recall;
mod replicas;
mod report;
mod room;
mod schedules;
mod server;
mod service;
mod sessions;
mod shard;
mod snapshots;
mod sweep;
mod tasks;
mod token_file;

pub use clock::Clock;
pub use config::{Config, ConfigError};
pub use data_dir::DataDirError;
pub use node::{Node, Parts, Place};
pub use peers::Transport;
pub use room::Room;
pub use server::{Server, ServerError};
pub use service::Service;
pub use shard::ShardError;
