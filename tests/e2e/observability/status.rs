//! The operator's verbs on a cluster with dead, paused, cut off, drained and removed nodes.

use std::fs;
use std::process::Output;
use std::time::{Duration, Instant};

use pando_tests::cluster::Cluster;
use pando_tests::needs;
use pando_tests::pando::{DEADLINE, run, text, wait_for};
use pando_tests::port::Port;
use serde_json::{Value, json};

const SECOND: Duration = Duration::from_secs(1);
const NO_MAJORITY: &str = "node 1 is alive, nodes 2 and 3 do not answer, so shard 0 has no majority; start one of them";

/// Runs a command line in which `@1` to `@3` stand for the nodes' addresses.
fn pando(cluster: &Cluster, line: &str) -> Output {
    let line =
        (0..cluster.len()).fold(line.to_owned(), |line, at| line.replace(&format!("@{}", at + 1), cluster.address(at)));
    let mut command = cluster.command(None);
    command.args(line.split(' '));
    run(command, DEADLINE)
}

/// Asserts exit code, output and duration. Retries, because the machine may be busy.
#[track_caller]
fn expect(cluster: &Cluster, line: &str, code: i32, words: &str, time_max: Duration) -> Output {
    let first = Instant::now();
    loop {
        let begun = Instant::now();
        let output = pando(cluster, line);
        let (took, message) = (begun.elapsed(), text(&output));
        if output.status.code() == Some(code) && message.contains(words) && took < time_max {
            println!("pando {line}: {took:?}, {message}");
            return output;
        }
        assert!(first.elapsed() < 25 * SECOND, "pando {line}: {took:?}, {message}");
        std::thread::sleep(SECOND / 10);
    }
}

#[test]
fn status_without_a_majority_names_the_nodes_within_a_second() {
    needs::pando();
    let mut cluster = Cluster::start(3);
    let mount = cluster.mount();
    fs::create_dir(mount.join("below")).unwrap();
    expect(&cluster, "status --check mnt-0", 0, " ok\n", SECOND);
    cluster.pause(2);
    expect(&cluster, "status @2", 0, "2 of its 3 replicas, it is still available", SECOND);
    expect(&cluster, "status --check @3,@1", 3, "`pando node remove 3`", SECOND);
    cluster.pause(1);
    assert!(!text(&expect(&cluster, "status @1", 1, NO_MAJORITY, SECOND)).contains("node remove"));
    expect(&cluster, "fsck @1", 1, NO_MAJORITY, 10 * SECOND);

    cluster.kill(1);
    cluster.kill(2);
    for line in
        ["status @1", "status mnt-0/", "status mnt-0/below", "status --data data-0", "node list @1", "shard list @1"]
    {
        expect(&cluster, line, 1, NO_MAJORITY, SECOND);
    }
    expect(&cluster, "top --json mnt-0", 0, "open_files", SECOND);
    for line in ["gc @1", "node remove 3 @1"] {
        expect(&cluster, line, 1, NO_MAJORITY, 5 * SECOND);
    }
    let log = cluster.log(0);
    assert!(log.matches("cannot change the voters of a shard").count() < 6, "{log}");

    for has_map in [true, false] {
        cluster.kill(0);
        if !has_map {
            fs::remove_file(cluster.data(0).join("MAP")).unwrap();
        }
        cluster.start_node(0);
        let status: Value =
            serde_json::from_slice(&expect(&cluster, "status --json @1", 1, NO_MAJORITY, SECOND).stdout).unwrap();
        let found = json!([status["health"], status["inodes"], status["nodes"][0]["up"], status["nodes"][1]["up"]]);
        assert_eq!(found, json!(["unavailable", null, true, false]));
    }
    cluster.start_node(1);
    expect(&cluster, "status @1", 0, "it is still available", SECOND);
}

#[test]
fn status_of_a_cut_off_node_blames_the_network() {
    needs::pando();
    let cluster = Cluster::start_on_net(3);
    let net = cluster.net().unwrap();
    for other in [1, 2] {
        net.cut(0, other);
    }
    let message = text(&expect(&cluster, "status --check @1", 3, "node 1 is alive, but node", SECOND));
    assert!(!message.contains("node remove 1"), "{message}");
    // The operator's host can reach only node 1.
    for other in [1, 2] {
        net.cut(3, other);
    }
    expect(&cluster, "status @1", 1, NO_MAJORITY, SECOND);
    net.heal();
}

#[test]
fn drain_waits_and_removed_nodes_report_their_removal() {
    needs::pando();
    let mut cluster = Cluster::start(3);
    cluster.stop(2);
    expect(&cluster, "node remove 2 @1", 1, "start or remove node 3 first", DEADLINE);
    expect(&cluster, "node remove 3 @1", 0, "removed", DEADLINE);
    wait_for("two voters", DEADLINE, || (!cluster.status()?["problems"].to_string().contains("moving")).then_some(()));
    // The node starts if its peers answer too slowly, so try several times.
    let refusal = (0..5).find_map(|_| cluster.try_start_node(2).inspect(|()| cluster.kill(2)).err());
    assert!(refusal.expect("a refusal to start").contains("node 3 was removed from this cluster"));

    expect(&cluster, "node drain @1 1 --wait", 0, "node 1 is drained", DEADLINE);
    cluster.pause(0);
    expect(&cluster, "node remove @2 1", 0, "removed", DEADLINE);
    cluster.resume(0);
    expect(&cluster, "status --check @1", 3, "! node 1 was removed from this cluster", SECOND);
    wait_for("a line in the log", DEADLINE, || cluster.log(0).contains("not a member any more").then_some(()));
}

#[test]
fn status_gives_the_reason_of_a_node_that_runs_and_cannot_take_part() {
    needs::pando();
    let mut cluster = Cluster::start(3);
    // Without its disk the first node founds another cluster.
    cluster.kill(0);
    fs::remove_dir_all(cluster.data(0)).unwrap();
    cluster.start_node(0);
    let reason = "node 1 cannot take part: this node is of another cluster";
    assert!(!text(&expect(&cluster, "status @1,@2", 0, reason, SECOND)).contains("start it"));
}

#[test]
fn wrong_addresses_and_ids_are_refused_at_once() {
    needs::pando();
    let (cluster, closed) = (Cluster::start(1), Port::free());
    for verb in ["status", "fsck"] {
        expect(&cluster, &format!("{verb} {}", closed.address()), 1, "Connection refused", SECOND);
        expect(&cluster, &format!("{verb} ./objects"), 1, "neither HOST:PORT nor a mount", SECOND);
    }
    expect(&cluster, "node drain one @1", 2, "'one' is not an id", SECOND);
    expect(&cluster, "shard transfer @1 0 1", 0, "node 1 leads shard 0", DEADLINE);
    expect(&cluster, "node drain 1 @1 --wait", 1, "no node can take the replicas", DEADLINE);
    expect(&cluster, "status @1", 0, " 1 problem\n", SECOND);
    expect(&cluster, "fsck @1", 0, " 1 inode checked", DEADLINE);
}

#[test]
fn status_shows_the_level_and_the_versions_of_nodes_and_mounts() {
    needs::pando();
    let (mut cluster, version) = (Cluster::start(3), env!("CARGO_PKG_VERSION"));
    (0..2).for_each(|_| fs::write(cluster.mount().join("file"), "x").unwrap());
    // A new leader learns the versions from the mounts.
    let leader = cluster.leader();
    cluster.kill(leader);
    let mounts = json!([{ "version": version, "count": 2 }]);
    let status = wait_for("both mounts", DEADLINE, || cluster.status().filter(|status| status["mounts"] == mounts));
    let (level, alive) = (pando_client::FeatureLevel::NEWEST.0, &status["nodes"][(leader + 1) % 3]);
    assert!(status["level"] == level && alive["level_max"] == level && alive["version"] == version, "{status}");
    assert!(text(&cluster.verb(&["status"])).contains(&format!("2 of {version}")));
    let refusal = text(&cluster.verb(&["cluster", "upgrade"]));
    assert!(refusal.contains(&format!("because node {} does not report its version", leader + 1)), "{refusal}");
    cluster.start_node(leader);
    cluster.wait_healthy();
    assert!(text(&cluster.verb(&["cluster", "upgrade"])).contains(&format!("level is {level} already")));
}
