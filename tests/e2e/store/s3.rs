//! Programs on a mount whose store is a local S3 server, and failures of that server.

use std::fs::{self, File};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use pando_tests::bytes::seeded;
use pando_tests::needs;
use pando_tests::pando::{DEADLINE, Options, Pando, run, scratch, wait_for};
use pando_tests::port::Port;
use pando_tests::tree::{self, Detail};
use pando_tests::{s3_mock, spawn, sys, tools};

use crate::failures::faults;
use crate::posix::programs;
use crate::{assert_errno, assert_same_bytes};

const KEY: &str = "AKPANDOTESTKEY";
pub const SECRET: &str = "very-secret-pando-test";

/// An S3 server that stores its objects in a folder.
pub struct S3Server {
    child: Option<Child>,
    port: Port,
    folder: tempfile::TempDir,
}

impl S3Server {
    pub fn start() -> S3Server {
        let folder = scratch();
        fs::create_dir(folder.path().join("bucket")).unwrap();
        let mut server = S3Server { child: None, port: Port::free(), folder };
        server.resume();
        server
    }

    fn resume(&mut self) {
        let mut command = Command::new(tools::find("s3s-fs"));
        command.args(["--host", "127.0.0.1", "--access-key", KEY, "--secret-key", SECRET]);
        command.arg("--port").arg(self.port().to_string()).arg(self.folder.path());
        let log = File::options().append(true).create(true).open(self.folder.path().with_extension("log")).unwrap();
        command.stdout(log.try_clone().unwrap()).stderr(log).stdin(Stdio::null()).env("RUST_LOG", "warn");
        self.child = Some(spawn::spawn(command, libc::SIGKILL).expect("s3s-fs starts"));
        let address = self.port.address();
        wait_for("the S3 server", Duration::from_secs(10), || TcpStream::connect(&address).ok());
    }

    fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    pub fn port(&self) -> u16 {
        self.port.number()
    }

    /// The environment variables with credentials for this server.
    pub fn envs(secret: &str) -> Vec<(String, String)> {
        s3_mock::variables(&[("AWS_ACCESS_KEY_ID", KEY), ("AWS_SECRET_ACCESS_KEY", secret)])
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.port.address())
    }

    /// The folder of its bucket.
    pub fn bucket(&self) -> PathBuf {
        self.folder.path().join("bucket")
    }

    /// The options of a `pando up` that uses this server.
    pub fn options(&self, secret: &str) -> Options {
        let endpoint = self.endpoint();
        let args = ["--object-store", "s3://bucket", "--s3-endpoint", &endpoint].map(Into::into).to_vec();
        Options { args, envs: S3Server::envs(secret), ..Options::default() }
    }

    fn objects(&self) -> usize {
        faults::segments_below(&self.bucket()).len()
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        self.stop();
        let _ = fs::remove_file(self.folder.path().with_extension("log"));
    }
}

#[test]
fn tar_sqlite_and_large_files_work_over_s3() {
    needs::pando();
    let server = S3Server::start();
    let mut pando = Pando::up_with(server.options(SECRET));
    let (dir, local) = (pando.path("work"), scratch());
    fs::create_dir(&dir).unwrap();
    programs::tar_agrees(&dir, local.path(), 500);
    programs::sqlite_agrees(&dir, local.path(), 60);
    fs::write(dir.join("kept"), seeded(1, 20 << 20)).unwrap();
    programs::large_agrees(&dir, 64 << 20);
    assert!(server.objects() > 0, "nothing was stored in the bucket");
    assert!(faults::segments(&pando).is_empty(), "segments in the local folder");
    let before = tree::read(&dir, Detail::All);
    pando.restart();
    tree::assert_same(&tree::read(&dir, Detail::All), &before);
    pando.fsck();
    let message = pando.log();
    let arguments = fs::read(format!("/proc/{}/cmdline", pando.pid().unwrap())).unwrap();
    assert!(!message.contains(SECRET) && !String::from_utf8_lossy(&arguments).contains(SECRET), "a secret was shown");
    fs::remove_dir_all(&dir).unwrap();
    wait_for("an empty bucket", DEADLINE, || {
        pando.json("gc");
        (server.objects() == 0).then_some(())
    });
}

#[test]
fn wrong_s3_credentials_and_bucket_are_reported() {
    needs::pando();
    let server = S3Server::start();
    let pando = Pando::prepare(server.options("wrong-secret-pando"));
    let message = faults::assert_one_line_error(&run(pando.command(), DEADLINE), 1);
    assert!(message.to_lowercase().contains("credential") || message.contains("AWS_"), "{message}");
    assert!(!message.contains("wrong-secret-pando"), "{message}");
    assert!(!sys::is_mounted(pando.mount()));
    let mut absent = server.options(SECRET);
    absent.args[1] = "s3://absent".into();
    let pando = Pando::prepare(absent);
    let message = faults::assert_one_line_error(&run(pando.command(), DEADLINE), 1);
    assert!(message.contains("absent"), "{message}");
}

/// Creates or replaces a file, and also reports an error of close.
fn put(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    sys::close(file)
}

#[test]
fn store_outage_gives_eio_and_keeps_the_old_content() {
    needs::pando();
    let mut server = S3Server::start();
    let mut options = server.options(SECRET);
    options.envs.push(pando_tests::pando::outage_timeout());
    let mut pando = Pando::up_with(options);
    let paths: Vec<PathBuf> = ["packed", "large"].iter().map(|name| pando.path(name)).collect();
    put(&paths[0], &seeded(1, 100_000)).unwrap();
    put(&paths[1], &seeded(1, 9 << 20)).unwrap();
    server.stop();
    std::thread::scope(|scope| {
        // The three failing writes run concurrently, because each waits for all retries.
        scope.spawn(|| assert_errno(put(&paths[0], &seeded(2, 700_000)), libc::EIO));
        scope.spawn(|| assert_errno(put(&paths[1], &seeded(2, 9 << 20)), libc::EIO));
        scope.spawn(|| {
            let file = File::create(pando.path("fsync")).unwrap();
            let written = file.write_all_at(&seeded(2, 600_000), 0);
            assert_errno(written.and_then(|()| file.sync_all()), libc::EIO);
        });
        // Inline files and renames do not need the store.
        let start = std::time::Instant::now();
        put(&pando.path("inline"), b"in the inode").unwrap();
        fs::rename(pando.path("inline"), pando.path("renamed")).unwrap();
        assert!(start.elapsed() < Duration::from_secs(5), "waited for the store: {:?}", start.elapsed());
    });
    put(&pando.path("logged"), &seeded(4, 100_000)).unwrap();
    server.resume();
    pando.restart();
    assert_same_bytes(&fs::read(&paths[0]).unwrap(), &seeded(1, 100_000));
    assert_same_bytes(&fs::read(&paths[1]).unwrap(), &seeded(1, 9 << 20));
    assert_eq!(fs::read(pando.path("renamed")).unwrap(), b"in the inode");
    assert_same_bytes(&fs::read(pando.path("logged")).unwrap(), &seeded(4, 100_000));
    put(&paths[0], &seeded(3, 100_000)).unwrap();
    assert_same_bytes(&fs::read(&paths[0]).unwrap(), &seeded(3, 100_000));
    pando.fsck();
}

#[test]
fn write_survives_a_short_store_outage() {
    needs::pando();
    let mut server = S3Server::start();
    let pando = Pando::up_with(server.options(SECRET));
    server.stop();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| put(&pando.path("file"), &seeded(1, 5 << 20)));
        std::thread::sleep(Duration::from_millis(700));
        server.resume();
        writer.join().unwrap().unwrap();
    });
    assert_same_bytes(&fs::read(pando.path("file")).unwrap(), &seeded(1, 5 << 20));
}
