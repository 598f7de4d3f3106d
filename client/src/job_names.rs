//! Finds the name of the job that a process belongs to, in the environment that it began with.
//!
//! Invariants: nothing of an environment is kept but that name. No caller waits long for another
//! process, which may itself wait for this mount.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use ahash::RandomState;
use pando_types::InodeId;
use pando_types::hash::fnv1a;
use pando_types::limits::JOB_NAME_BYTES_MAX;
use pando_types::uses::NamedJob;
use parking_lot::Mutex;

/// Launchers of large jobs set long variables, but not more than this.
const ENVIRONMENT_BYTES_MAX: u64 = 2 << 20;
/// Reading an environment needs a lock of that process's memory, which a page fault may hold.
const READ_TIME_MAX: Duration = Duration::from_secs(1);
/// No `exec` is faster, so a thread that calls again within this time is not checked.
const UNCHECKED_TIME: Duration = Duration::from_micros(200);
/// An `exec` of a program with the same name is noticed after this time.
const KNOWN_TIME_MAX: Duration = Duration::from_secs(10);
/// Each known thread takes a descriptor.
const THREADS_MAX: usize = 256;
/// Linux's TASK_COMM_LEN, with room for the line's end.
const COMMAND_BYTES: usize = 17;

/// False if `/proc` belongs to another PID namespace, where the same numbers mean other threads.
pub static IS_OWN_PROC: LazyLock<bool> = LazyLock::new(|| {
    std::fs::read_link("/proc/self").is_ok_and(|own| own.as_os_str() == std::process::id().to_string().as_str())
});

/// The jobs of the threads that have called lately.
#[derive(Default)]
pub(crate) struct ThreadJobs(Mutex<HashMap<u32, Arc<KnownThread>, RandomState>>);

struct KnownThread {
    job: Option<Arc<NamedJob>>,
    uid: u32,
    /// The file `comm`. A read fails once the thread has ended, and differs after an `exec`.
    command_file: File,
    command: [u8; COMMAND_BYTES],
    read_at: Instant,
    checked_at: Mutex<Instant>,
}

impl ThreadJobs {
    pub async fn of(&self, thread: u32, root: InodeId, uid: u32) -> Option<Arc<NamedJob>> {
        let known = self.0.lock().get(&thread).cloned();
        if let Some(known) = known.filter(|known| known.uid == uid && known.is_current()) {
            return known.job.clone();
        }
        if !*IS_OWN_PROC {
            return None;
        }
        let reading = tokio::task::spawn_blocking(move || KnownThread::read(thread, root, uid));
        let found = Box::pin(tokio::time::timeout(READ_TIME_MAX, reading)).await.ok()?.ok()??;
        let job = found.job.clone();
        let mut threads = self.0.lock();
        if threads.len() >= THREADS_MAX {
            let oldest = threads.iter().min_by_key(|(_, known)| *known.checked_at.lock()).map(|(oldest, _)| *oldest);
            threads.remove(&oldest?);
        }
        threads.insert(thread, Arc::new(found));
        job
    }
}

impl KnownThread {
    fn read(thread: u32, root: InodeId, uid: u32) -> Option<KnownThread> {
        let command_file = File::open(format!("/proc/{thread}/comm")).ok()?;
        let command = read_command(&command_file)?;
        let mut environment = Vec::with_capacity(8 << 10);
        // A process that may not be inspected has no job.
        let file = File::open(format!("/proc/{thread}/environ"));
        file.and_then(|file| file.take(ENVIRONMENT_BYTES_MAX).read_to_end(&mut environment)).ok();
        let value_of = |name: &str| {
            let mut entries = environment.split(|byte| *byte == 0);
            let value = entries.find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
            Some(String::from_utf8_lossy(value).into_owned())
        };
        let job = name_from(&value_of).map(|name| Arc::new(NamedJob { root, uid, name }));
        let read_at = Instant::now();
        Some(KnownThread { job, uid, command_file, command, read_at, checked_at: Mutex::new(read_at) })
    }

    fn is_current(&self) -> bool {
        let now = Instant::now();
        let mut checked_at = self.checked_at.lock();
        if now - *checked_at < UNCHECKED_TIME {
            return true;
        }
        let is_current = now - self.read_at < KNOWN_TIME_MAX && read_command(&self.command_file) == Some(self.command);
        if is_current {
            *checked_at = now;
        }
        is_current
    }
}

fn read_command(file: &File) -> Option<[u8; COMMAND_BYTES]> {
    let mut command = [0; COMMAND_BYTES];
    file.read_at(&mut command, 0).ok()?;
    Some(command)
}

/// The name of a job, by the first rule that its variables fit.
pub(crate) fn name_from(value_of: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    let given = |name: &str| value_of(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
    let name = if value_of("PANDO_JOB").is_some() {
        given("PANDO_JOB")?
    } else if let Some(id) = given("SLURM_JOB_ID") {
        given("SLURM_CLUSTER_NAME").map_or(format!("slurm:{id}"), |cluster| format!("slurm:{cluster}:{id}"))
    } else if let Some(id) = given("TORCHELASTIC_RUN_ID").filter(|id| id != "none") {
        format!("torchrun:{id}")
    } else {
        given("KUBERNETES_SERVICE_HOST")?;
        format!("k8s:{}", kubernetes_name(&given)?)
    };
    if name.len() <= JOB_NAME_BYTES_MAX {
        return Some(name);
    }
    let hash = format!("~{:016x}", fnv1a(name.as_bytes()));
    Some(format!("{}{hash}", &name[..name.floor_char_boundary(JOB_NAME_BYTES_MAX - hash.len())]))
}

/// The pods of a job have one address for their first rank, or names that differ in an index.
fn kubernetes_name(given: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    let is_name = |host: &String| host != "localhost" && host.parse::<std::net::IpAddr>().is_err();
    if let Some(host) = ["PET_MASTER_ADDR", "MASTER_ADDR"].into_iter().filter_map(given).find(is_name) {
        return host.split('.').next().map(str::to_owned);
    }
    let pod = given("HOSTNAME")?;
    let job = given("JOB_COMPLETION_INDEX").and_then(|index| pod.strip_suffix(&format!("-{index}")).map(str::to_owned));
    job.or(Some(pod))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name_of(variables: &str) -> Option<String> {
        let pairs = || variables.split(' ').filter_map(|pair| pair.split_once('='));
        name_from(&|name| pairs().find(|pair| pair.0 == name).map(|pair| pair.1.to_owned()))
    }

    #[test]
    fn job_has_the_same_name_on_each_node_of_its_launcher() {
        let pod = "KUBERNETES_SERVICE_HOST=10.0.0.1";
        for (variables, name) in [
            ("HOME=/root HOSTNAME=gpu-1", None),
            ("PANDO_JOB=tune SLURM_JOB_ID=7", Some("tune")),
            ("PANDO_JOB= SLURM_JOB_ID=7", None),
            ("SLURM_JOB_ID=7 TORCHELASTIC_RUN_ID=x", Some("slurm:7")),
            ("SLURM_JOB_ID=7 SLURM_CLUSTER_NAME=west", Some("slurm:west:7")),
            ("TORCHELASTIC_RUN_ID=x", Some("torchrun:x")),
            ("TORCHELASTIC_RUN_ID=none", None),
            (&format!("{pod} HOSTNAME=llm-worker-3 MASTER_ADDR=llm-master-0.ml.svc"), Some("k8s:llm-master-0")),
            (&format!("{pod} HOSTNAME=llm-12 JOB_COMPLETION_INDEX=12 MASTER_ADDR=127.0.0.1"), Some("k8s:llm")),
            (&format!("{pod} HOSTNAME=notebook-x7k2p"), Some("k8s:notebook-x7k2p")),
        ] {
            assert_eq!(name_of(variables).as_deref(), name, "{variables}");
        }
    }

    #[test]
    fn long_names_are_cut_and_stay_different() {
        let [one, other] = [1, 2].map(|end| name_of(&format!("PANDO_JOB={}{end}", "模".repeat(100))).unwrap());
        assert!(one != other && one.len() <= JOB_NAME_BYTES_MAX);
    }
}
