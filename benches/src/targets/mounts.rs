//! Targets whose mount is a process of its own: Pando with its server, and the memory file system.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Result, anyhow};
use pando_tests::pando::{binary, start_ready};
use pando_tests::port::Port;
use pando_tests::sys;

use super::{Target, background, drop_inodes, drop_page_cache, end, until};
use crate::memory_fs;

/// A process that serves a mount point. Dropping it frees both.
struct MountProcess(Child, PathBuf);

impl Drop for MountProcess {
    fn drop(&mut self) {
        end(&mut self.0);
        while sys::is_mounted(&self.1) && sys::detach(&self.1).is_ok() {}
    }
}

/// `pando server` and `pando mount`.
pub struct ServedMount {
    name: &'static str,
    flags: &'static [&'static str],
    root: PathBuf,
    mount: PathBuf,
    port: Port,
    server: Child,
    client: Option<MountProcess>,
}

impl ServedMount {
    pub fn start(work: &Path, name: &'static str, flags: &'static [&'static str]) -> Result<ServedMount> {
        let (root, port) = (std::path::absolute(work.join(name))?, Port::free());
        fs::create_dir_all(root.join("objects"))?;
        let (data, store) = (root.join("data"), format!("file://{}", root.join("objects").display()));
        let config = format!("data = {data:?}\nlisten = {:?}\nobject_store = {store:?}\n", port.address());
        fs::write(root.join("server.toml"), config)?;
        let mut command = Command::new(binary());
        command.arg("server").arg("--config").arg(root.join("server.toml"));
        let server =
            start_ready(command, &root.join("server.out"), &root.join("server.log")).map_err(|e| anyhow!(e))?;
        let mut served = ServedMount { name, flags, mount: root.join("mnt"), root, port, server, client: None };
        served.restart_client()?;
        Ok(served)
    }

    fn mount_at(&self, point: &Path, flags: &[&str]) -> Result<MountProcess> {
        let mut command = Command::new(binary());
        command.arg("mount").arg(self.port.address()).arg(point).args(flags).current_dir(&self.root);
        let started = start_ready(command, &point.with_extension("out"), &point.with_extension("log"));
        Ok(MountProcess(started.map_err(|e| anyhow!(e))?, point.to_owned()))
    }

    pub fn server_pid(&self) -> u32 {
        self.server.id()
    }

    pub fn client_pid(&self) -> Option<u32> {
        self.client.as_ref().map(|client| pando_tests::sys::worker_of(client.0.id()))
    }
}

impl Target for ServedMount {
    fn name(&self) -> &'static str {
        self.name
    }

    fn folder(&self) -> &Path {
        &self.mount
    }

    fn make_cold(&mut self) -> Result<()> {
        self.restart_client().and_then(|()| drop_page_cache())
    }

    fn restart_client(&mut self) -> Result<()> {
        self.client = None;
        self.client = Some(self.mount_at(&self.mount, self.flags)?);
        Ok(())
    }

    fn with_local_cache(&mut self, work: &mut dyn FnMut(&Path) -> Result<()>) -> Result<()> {
        let cached = self.mount_at(&self.root.join("cached"), &["-o", "ro", "--local-cache", "cache"])?;
        work(&cached.1)?;
        drop(cached);
        Ok(fs::remove_dir_all(self.root.join("cache"))?)
    }
}

impl Drop for ServedMount {
    fn drop(&mut self) {
        self.client = None;
        end(&mut self.server);
    }
}

/// See `memory_fs.rs`. Its files live in its client, so only the kernel's caches can be emptied.
pub struct MemoryMount {
    name: &'static str,
    process: MountProcess,
}

impl MemoryMount {
    pub fn start(work: &Path, name: &'static str) -> Result<MemoryMount> {
        let (point, mut command) = (work.join(name), Command::new(std::env::current_exe()?));
        fs::create_dir(&point)?;
        command.arg(memory_fs::SERVE).arg(name).arg(&point);
        let process = MountProcess(background(command, &point.with_extension("log"))?, point);
        until("the memory file system", Duration::from_secs(20), || sys::is_mounted(&process.1))?;
        Ok(MemoryMount { name, process })
    }
}

impl Target for MemoryMount {
    fn name(&self) -> &'static str {
        self.name
    }

    fn folder(&self) -> &Path {
        &self.process.1
    }

    fn make_cold(&mut self) -> Result<()> {
        drop_page_cache()
    }

    fn restart_client(&mut self) -> Result<()> {
        drop_inodes()
    }
}
