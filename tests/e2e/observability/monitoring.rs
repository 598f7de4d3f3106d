//! `--http`, the log of slow operations, and `pando top`.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use pando_tests::cluster::Cluster;
use pando_tests::pando::{DEADLINE, Options, Pando, binary, run, wait_for};
use pando_tests::port::Port;
use pando_tests::route::UPLOADED_BYTES;

fn send(port: &Port, request: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(port.address()).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    (answer[9..12].parse().unwrap(), answer.split_once("\r\n\r\n").unwrap().1.to_owned())
}

pub fn get(port: &Port, path: &str) -> (u16, String) {
    send(port, &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n"))
}

pub fn value(metrics: &str, series: &str) -> f64 {
    let found = metrics.lines().find_map(|line| line.strip_prefix("pando_")?.strip_prefix(series)?.strip_prefix(' '));
    found.unwrap_or_else(|| panic!("no {series} in {metrics}")).parse().unwrap()
}

fn wait_ready(port: &Port, status: u16) {
    wait_for(&format!("/readyz answers {status}"), DEADLINE, || (get(port, "/readyz").0 == status).then_some(()));
}

fn up(args: &[&str]) -> Pando {
    Pando::up_with(Options { args: args.iter().map(Into::into).collect(), ..Options::default() })
}

#[test]
fn metrics_count_the_work_and_are_documented() {
    let (port, cache) = (Port::free(), tempfile::tempdir().unwrap());
    let cache = cache.path().to_str().unwrap();
    let pando = up(&["--http", &port.address(), "--no-cache", "--local-cache", cache, "--outage-timeout", "5s"]);
    (0..20).for_each(|n| fs::create_dir(pando.path(format!("secret-{n}"))).unwrap());
    fs::write(pando.path("secret"), vec![7; 3 << 20]).unwrap();
    let metrics = wait_for("a read hits the local cache", DEADLINE, || {
        fs::read(pando.path("secret")).unwrap();
        Some(get(&port, "/metrics").1).filter(|metrics| value(metrics, "local_cache_hits_total") > 0.0)
    });
    assert_eq!(value(&metrics, "operation_seconds_count{operation=\"create\"}"), 21.0);
    assert_eq!(value(&metrics, "written_bytes_total"), f64::from(3 << 20));
    for series in [
        "local_cache_misses_total",
        "store_call_seconds_count{operation=\"put\"}",
        "metadata_call_seconds_count{operation=\"change\"}",
        "server_request_seconds_count{operation=\"change\"}",
        "server_leading_replicas",
    ] {
        assert!(value(&metrics, series) > 0.0, "{series}");
    }
    assert!(!metrics.contains("secret"));

    let page = include_str!("../../../docs/operate/monitoring.md");
    for name in metrics.lines().filter_map(|line| line.strip_prefix("# TYPE pando_")?.split(' ').next()) {
        assert!(page.contains(&format!("`{name}`")), "docs/operate/monitoring.md lacks {name}");
    }

    let mut top = Command::new(binary());
    top.args(["top", "--json"]).arg(pando.mount());
    let top: serde_json::Value = serde_json::from_slice(&run(top, DEADLINE).stdout).unwrap();
    assert_eq!(top["operation_seconds_count{operation=\"create\"}"], 21);
    assert!(top["host_stalled_milliseconds"].is_u64() && top["written_bytes_total"] == 3 << 20, "{top}");

    let (objects, away) = (pando.data().join("objects"), pando.data().join("away"));
    fs::rename(&objects, &away).unwrap();
    let mut file = File::create(pando.path("unstored")).unwrap();
    assert!(file.write_all(&vec![7; UPLOADED_BYTES]).and_then(|()| file.sync_all()).is_err());
    fs::rename(&away, &objects).unwrap();
    for series in ["store_errors_total", "io_errors_total"] {
        assert!(value(&get(&port, "/metrics").1, series) > value(&metrics, series), "{series}");
    }
}

#[test]
fn probes_are_answered_beside_idle_connections_and_bad_requests() {
    let port = Port::free();
    let _pando = up(&["--http", &port.address()]);
    let idle: Vec<_> = (0..100).map(|_| TcpStream::connect(port.address()).unwrap()).collect();
    assert_eq!(get(&port, "/healthz").0, 200);
    idle[0].set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    assert_eq!((&idle[0]).read(&mut [0]).unwrap(), 0, "the oldest connection is closed");
    assert_eq!(get(&port, "/").0, 404);
    assert_eq!(send(&port, "POST /metrics HTTP/1.0\r\n\r\n").0, 405);
    assert_eq!(send(&port, "hello\r\n\r\n").0, 400);

    let args = vec!["--http".into(), port.address().into()];
    let refused = Pando::prepare(Options { args, ..Options::default() }).try_start().unwrap_err();
    assert!(refused.contains("give --http another address"), "{refused}");
}

#[test]
fn without_a_majority_server_and_mount_are_healthy_but_not_ready() {
    let (mut cluster, ports) = (Cluster::start(3), [Port::free(), Port::free()]);
    cluster.stop(0);
    cluster.envs = vec![("PANDO_HTTP", ports[0].address())];
    cluster.start_node(0);
    cluster.envs = vec![("PANDO_HTTP", ports[1].address())];
    cluster.mount();
    ports.iter().for_each(|port| wait_ready(port, 200));
    [1, 2].into_iter().for_each(|node| cluster.pause(node));
    for port in &ports {
        wait_ready(port, 503);
        assert_eq!((get(port, "/healthz").0, get(port, "/metrics").0), (200, 200));
    }
    let leaderless = || value(&get(&ports[0], "/metrics").1, "server_leaderless_replicas");
    wait_for("a log line about the outage", DEADLINE, || cluster.log(0).contains("reaches no leader").then_some(()));
    assert_eq!(leaderless(), 1.0);
    [1, 2].into_iter().for_each(|node| cluster.resume(node));
    wait_for("the gauge falls", DEADLINE, || (leaderless() == 0.0).then_some(()));
    ports.iter().for_each(|port| wait_ready(port, 200));
}

#[test]
fn slow_operation_lines_of_mount_and_server_name_the_wait_and_the_same_op() {
    let pando = up(&["--slow-operation", "1us"]);
    // On a busy machine an answer can be there before its caller waits for it.
    for number in 0..3 {
        fs::write(pando.path(format!("f{number}")), vec![7; UPLOADED_BYTES]).unwrap();
    }
    for number in 0..8 {
        std::thread::sleep(Duration::from_millis(50));
        fs::create_dir(pando.path(format!("d{number}"))).unwrap();
    }
    let line = |parts: &[&str]| {
        let has_all = |line: &&str| parts.iter().all(|part| line.contains(part));
        wait_for(&format!("a line with {parts:?}"), DEADLINE, || pando.log().lines().find(has_all).map(String::from))
    };
    let create = line(&["slow create took", " metadata ", ", op "]);
    line(&["slow change took", " log ", &create[create.find(", op ").unwrap()..]]);
    line(&["slow close took", " store "]);
}

#[test]
fn waiting_for_a_file_lock_does_not_count_as_latency() {
    let port = Port::free();
    let pando = up(&["--http", &port.address()]);
    let (holder, waiter) = (File::create(pando.path("f")).unwrap(), File::open(pando.path("f")).unwrap());
    let seconds = || value(&get(&port, "/metrics").1, "operation_seconds_sum{operation=\"lock\"}");
    holder.lock().unwrap();
    let waiting = std::thread::spawn(move || waiter.lock().and_then(|()| waiter.unlock()));
    std::thread::sleep(Duration::from_secs(3));
    let before = seconds();
    holder.unlock().unwrap();
    waiting.join().unwrap().unwrap();
    assert!(seconds() - before < 2.0);
}
