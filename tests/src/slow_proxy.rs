//! A TCP proxy that adds latency to each answer and limits the total bandwidth.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

/// The maximum number of bytes that are forwarded at a time.
const STEP_BYTES: usize = 32 << 10;

/// Forwards connections to a local port until the process ends.
#[derive(Debug)]
pub struct Way {
    port: u16,
    passed_bytes: AtomicU64,
    latency: Duration,
    bytes_per_second: u64,
    /// The time at which the transfer of all accepted bytes is complete.
    free: Mutex<Instant>,
}

impl Way {
    /// Starts a proxy for a local port.
    pub fn open(port: u16, latency: Duration, bytes_per_second: u64) -> Arc<Way> {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let begin = listener.local_addr().expect("it is bound").port();
        let (passed_bytes, free) = (AtomicU64::new(0), Mutex::new(Instant::now()));
        let opened = Arc::new(Way { port: begin, passed_bytes, latency, bytes_per_second, free });
        let way = opened.clone();
        spawn(move || {
            for from in listener.incoming().flatten() {
                let Ok(to) = TcpStream::connect(("127.0.0.1", port)) else { continue };
                way.join(&from, &to).expect("sockets can be shared");
            }
        });
        opened
    }

    /// The port on which the proxy listens.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The number of bytes forwarded so far, in both directions.
    pub fn passed_bytes(&self) -> u64 {
        self.passed_bytes.load(Ordering::Relaxed)
    }

    fn join(self: &Arc<Self>, client: &TcpStream, server: &TcpStream) -> std::io::Result<()> {
        let asked = Arc::new(AtomicBool::new(false));
        for (from, to, answers) in [(client, server, false), (server, client, true)] {
            let (way, mut from, mut to, asked) = (self.clone(), from.try_clone()?, to.try_clone()?, asked.clone());
            spawn(move || {
                let mut buffer = vec![0; STEP_BYTES];
                while let Ok(count @ 1..) = from.read(&mut buffer) {
                    if !answers {
                        asked.store(true, Ordering::Relaxed);
                    } else if asked.swap(false, Ordering::Relaxed) {
                        sleep(way.latency);
                    }
                    way.pass(count as u64);
                    if to.write_all(&buffer[..count]).is_err() {
                        break;
                    }
                }
                let _ = (to.shutdown(Shutdown::Both), from.shutdown(Shutdown::Both));
            });
        }
        Ok(())
    }

    fn pass(&self, bytes: u64) {
        self.passed_bytes.fetch_add(bytes, Ordering::Relaxed);
        let through = {
            let mut free = self.free.lock().expect("nobody panics with it");
            *free = (*free).max(Instant::now()) + Duration::from_micros(bytes * 1_000_000 / self.bytes_per_second);
            *free
        };
        sleep(through.saturating_duration_since(Instant::now()));
    }
}
