//! The one table of allowed imports: between crates, and between the rooms of each crate.

use std::fmt;

/// One crate of the workspace.
pub struct Layer {
    pub folder: &'static str,
    /// The names of the crates that it may import, or `all`.
    pub imports: &'static str,
    /// Its rooms, top floor first. A room may import only rooms on lower floors.
    pub floors: &'static [&'static str],
}

pub const LAYERS: &[Layer] = &[
    Layer {
        folder: "cli",
        imports: "client client-fuse csi dashboard insight metaserver metrics mount-keeper mount-socket process s3-gateway tasks virtio-fs workflows",
        floors: &[
            "command_line",
            "verbs",
            "cluster",
            "mount_flags project_flags server_flags",
            "backup_flags group_flags tls",
            "monitor",
            "output",
            "data_directory limits mount_attribute runtime",
        ],
    },
    Layer {
        folder: "front-ends/s3-gateway",
        imports: "client metrics tasks types",
        floors: &[
            "server",
            "api wire",
            "access",
            "store",
            "tenants xml_body",
            "headers key",
            "record",
            "checksum config error limits",
        ],
    },
    Layer {
        folder: "front-ends/csi",
        imports: "client client-fuse mount-keeper process types workflows",
        floors: &[
            "controller node registration",
            "capability identity node_mounts",
            "bind grpc mount_spec operations",
            "limits messages socket_file",
        ],
    },
    Layer {
        folder: "front-ends/mount-keeper",
        imports: "client client-fuse insight mount-socket process workflows",
        floors: &[
            "remount replace serve unmount",
            "worker",
            "abandoned",
            "copies keeper retry socket",
            "daemon processes questions ready target",
            "fstab keeper_link limits reservation rights settings staging",
        ],
    },
    Layer {
        folder: "front-ends/dashboard",
        imports: "",
        floors: &["routes", "panels", "changes history", "limits source"],
    },
    Layer {
        folder: "front-ends/virtio-fs",
        imports: "client client-fuse",
        floors: &["daemon device", "backend", "relay", "chain ledger link", "error wire", "limits"],
    },
    Layer {
        folder: "front-ends/python",
        imports: "client mount-socket tasks types",
        floors: &[
            "session system_calls",
            "batches checkpoints",
            "cluster_files",
            "cluster mounted",
            "mount_point outage_log threads transport",
            "buffers convert signals",
            "limits",
        ],
    },
    Layer {
        folder: "front-ends/mount-socket",
        imports: "client tasks types",
        floors: &["listener", "connection session", "messages peer ticket window", "limits"],
    },
    Layer {
        folder: "client-fuse",
        imports: "client metrics tasks types vfs",
        floors: &[
            "guest",
            "mount",
            "take_over",
            "adapter mount_point",
            "busy_poll gate held_requests host_memory mount_table passthrough reply warnings",
            "resident_buffers unanswered",
            "features",
            "convert error fusermount limits mount_options notifier",
            "kernel_size",
            "calling_process waiting_threads",
        ],
    },
    Layer {
        folder: "services/vfs",
        imports: "client metrics tasks types",
        floors: &[
            "fs",
            "handles listed_directories pando_attributes",
            "kernel_cache",
            "calling_program",
            "handle_openers inodes interrupts page_cache",
            "aliases calling_thread executing_files local_copies",
            "config directory_names limits lock_ledger open_reply",
        ],
    },
    Layer {
        folder: "front-ends/insight",
        imports: "client types",
        floors: &[
            "ask chart mcp reading worker",
            "looks",
            "place search",
            "runner sql",
            "tables",
            "files locate",
            "tree",
            "client_file layouts names samples",
            "connection endpoint formats reports",
            "job",
            "error limits schema text",
        ],
    },
    Layer {
        folder: "services/workflows",
        imports: "client types",
        floors: &[
            "cleanup",
            "extract remove restore trash",
            "clone",
            "clone_directory diff du schedule",
            "checkpoint damaged damaged_copies flush import project snapshot space tenants volume warm",
            "mount_path mount_status",
            "error file_walk",
            "attributes certificates clone_watch limits outage",
        ],
    },
    Layer {
        folder: "services/process",
        imports: "tasks types",
        floors: &["signals", "log systemd", "output", "limits process"],
    },
    Layer {
        folder: "client",
        imports: "metaclient metrics rpc segments tasks types",
        floors: &[
            "path",
            "user_client",
            "user_view",
            "client",
            "recalls",
            "file_locks",
            "namespace",
            "file",
            "segments",
            "group job_names use_counters",
            "cache",
            "access checkpoint",
            "protection",
            "detached folder_lock folder_version interruptible joined_calls memory permission unnoted",
        ],
    },
    Layer {
        folder: "lib/metaclient",
        imports: "metrics rpc tasks types",
        floors: &[
            "meta",
            "calls",
            "recall_loop watchdog",
            "connection",
            "copies report retry",
            "cluster_choice leases precondition recall_handler sent_commit snapshot_inodes",
            "change_record clock fragments held_back holdings known_servers link_rounds previous_session project_presence reply router session snapshot_access",
            "passed_replies",
            "avoided_servers mount_state outages",
            "boot_clock",
        ],
    },
    Layer {
        folder: "metaserver",
        imports: "engine metrics raft rpc segments tasks types",
        floors: &[
            "server",
            "service",
            "access_keys backup scrub",
            "damage incarnation scan store_check store_move tenants upgrade",
            "projects",
            "cross_shard status",
            "admission collect placement qos",
            "node",
            "leader",
            "backup_upload",
            "replica",
            "backup_store scheduler",
            "cluster",
            "tasks",
        ],
    },
    Layer {
        folder: "lib/rpc",
        imports: "tasks types",
        floors: &[
            "detours pool",
            "member_link",
            "server",
            "frame local transport",
            "deadline error fault handler hello socket_owner time_scale tls",
        ],
    },
    Layer {
        folder: "raft",
        imports: "tasks types",
        floors: &[
            "host",
            "group",
            "transport",
            "applier",
            "image",
            "mark",
            "log",
            "options",
            "error suspension",
            "limits machine raft_types tasks",
            "runtime",
        ],
    },
    Layer {
        folder: "lib/engine",
        imports: "types",
        floors: &[
            "engine",
            "ops",
            "digest fsck merge txn",
            "read",
            "intent_locks",
            "keys",
            "error",
            "access effect kv",
        ],
    },
    Layer {
        folder: "lib/segments",
        imports: "metrics tasks types",
        floors: &["store", "error writer", "faults format", "crc"],
    },
    Layer {
        folder: "lib/metrics",
        imports: "tasks types",
        floors: &["series workers", "operation page", "slow_log timings", "wait"],
    },
    Layer {
        folder: "lib/tasks",
        imports: "",
        floors: &[
            "inline_task lazy_task supervisor",
            "worker",
            "process",
            "registry",
            "address_cache blocking burst_reader faults health machine_sizes outage_waits",
            "panics run_queue worker_kind",
            "suspension",
        ],
    },
    Layer {
        folder: "lib/types",
        imports: "",
        floors: &[
            "request",
            "command",
            "interim",
            "access_key cache_group caller damage foreign fragments holdings intent kept_files manifest mount_summary note snapshot uses worker_report",
            "acl name project report",
            "withdrawn",
            "backup error pando_attributes range_set status",
            "attr comparison extent file_lock shard_map",
            "codec placement reach slot_blocks staging",
            "format",
            "backup_settings epoch hash ids input level limits problem",
        ],
    },
    Layer { folder: "tests/tidy", imports: "", floors: &[] },
    Layer {
        folder: "benches",
        imports: "all",
        floors: &[
            "bin floors",
            "engine",
            "peers tree_growth",
            "data growth qos snapshots",
            "cluster load",
            "report targets",
            "machine memory_fs options",
        ],
    },
    Layer {
        folder: "tests",
        imports: "all",
        floors: &["cluster", "history net pando tree", "needs", "bytes port route slow_proxy spawn sys tools"],
    },
];

/// Third-party crates, each with the only crates that may depend on it.
pub const FENCES: &[(&str, &[&str])] = &[
    ("openraft", &["raft"]),
    ("rocksdb", &["engine", "raft"]),
    ("pyo3", &["python"]),
    ("fuser", &["client-fuse", "benches"]),
    ("vhost", &["virtio-fs"]),
    ("virtio-queue", &["virtio-fs"]),
    ("vm-memory", &["virtio-fs"]),
    ("object_store", &["segments"]),
    ("rusqlite", &["insight"]),
    ("rmcp", &["insight"]),
    ("rustls", &["insight", "rpc", "segments"]),
    ("tokio-rustls", &["rpc", "s3-gateway", "segments"]),
    ("s3s", &["s3-gateway"]),
    ("tonic", &["csi"]),
    ("prost", &["csi"]),
    ("prometheus-client", &["metrics"]),
    ("rcgen", &["rpc", "segments", "workflows"]),
    ("clap", &["cli"]),
    ("anyhow", &["cli", "csi", "mount-keeper", "process", "benches"]),
];

/// Crates whose code is a function of its input: no clock, no randomness, no network, no runtime.
pub const PURE: &[&str] = &["types", "engine"];

impl Layer {
    /// The last part of its folder.
    pub fn name(&self) -> &'static str {
        self.folder.rsplit('/').next().unwrap()
    }

    /// The folder that holds its rooms, with a final slash.
    pub fn source_folder(&self) -> String {
        if self.folder == "tests" { "tests/harness/src/".into() } else { format!("{}/src/", self.folder) }
    }

    pub fn may_import(&self, name: &str) -> bool {
        self.imports == "all" || self.imports.split(' ').any(|import| import == name)
    }

    /// The number of a room's floor, counted from the bottom.
    pub fn floor_of(&self, room: &str) -> Option<usize> {
        self.floors.iter().rev().position(|floor| floor.split(' ').any(|name| name == room))
    }
}

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} -> {}\n    {}", self.folder, self.imports, self.floors.join(" > "))
    }
}
