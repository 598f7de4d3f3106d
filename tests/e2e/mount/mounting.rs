//! Mounting and unmounting as an operator does: fstab, boot order, systemd, other namespaces.
//!
//! Each script runs in its own mount and PID namespaces, so its mounts and processes end with it.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::Command;

use pando_tests::needs;
use pando_tests::pando::{DEADLINE, binary, run, scratch, text};
use pando_tests::port::Port;

use crate::sharing::single_server::SingleServer;

const PRELUDE: &str = r#"
set -eu
# Copies of other tests' mounts would keep their processes alive.
for copy in $(findmnt -rn -t fuse.pando -o TARGET); do umount -ncil "$(printf %b "$copy")" || true; done
mount -n -t tmpfs none /run
# mount(8) looks for its helper in system directories alone.
mount -t tmpfs none /usr/local/sbin
touch /usr/local/sbin/pando
mount --bind "$PROGRAM" /usr/local/sbin/pando
PATH=/usr/local/sbin:$PATH
mkdir home mnt
export XDG_DATA_HOME=$PWD/home
trap 'set +e; tail said log; chattr -i mnt' EXIT
up() { pando up --data data --listen "$META" --daemon first; }
fails() { if "$@" > said 2>&1; then return 1; fi; }
eventually() { for _ in $(seq 400); do "$@" && return; sleep 0.1; done 2> /dev/null; return 1; }
# A process with a copy of all mounts, and with the given working directory.
container() { unshare -m sh -c "cd $1; exec sleep 600" & eventually grep -q sleep /proc/$!/comm; }
set -x
"#;

fn script(lines: &str) {
    needs::root();
    needs::pando();
    let (folder, port) = (scratch(), Port::free());
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--mount-proc", "--kill-child", "bash", "-c", &format!("{PRELUDE}{lines}")]);
    command.current_dir(folder.path()).env("PROGRAM", binary()).env("META", port.address());
    let output = run(command, 2 * DEADLINE);
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn mount_all_twice_finds_the_source_as_written() {
    script(
        r#"
        up; mkdir first/team
        echo "$META,$META/team $PWD/mnt fuse.pando defaults,noatime,no_cache,log=$PWD/log 0 0" > fstab
        mount -a -T fstab
        mount -a -T fstab
        test "$(findmnt -n -o SOURCE mnt)" = "$META,$META/team"
        mount -T fstab -o remount,ro "$PWD/mnt"
        fails touch mnt/file
        pando umount mnt
        fails mount -t fuse.pando "$META" mnt -o "local_cache=$PWD/fstab,log=$PWD/log"
        test "$(grep -c 'local cache' said)" = 1
        "#,
    );
}

#[test]
fn source_with_commas_passes_through_fusermount() {
    script(
        r#"
        # The device with the mode that distributions give it, in this namespace alone.
        mknod -m 666 /run/fuse c 10 229; mount --bind /run/fuse /dev/fuse
        chown -R 65534 .
        pando() { setpriv --reuid 65534 --regid 65534 --clear-groups pando "$@"; }
        up
        pando mount "$META,$META" mnt --daemon
        grep "^$META,$META $PWD/mnt " /proc/mounts
        pando umount mnt
        "#,
    );
}

#[test]
fn generic_options_are_accepted_and_the_last_one_counts() {
    script(
        r#"
        up
        pando mount "$META" mnt --daemon -o defaults,ro,noatime,noexec,rw
        touch mnt/file
        findmnt -n -o OPTIONS mnt | grep noexec
        fails pando mount "$META" other -o retry=5; grep -- --retry=5m said
        "#,
    );
}

#[test]
fn mounts_wait_for_servers_and_keep_writers_out_meanwhile() {
    script(
        r#"
        mkdir default probe
        pando mount "$META" flag --retry forever --daemon 2> flag.said & flag=$!
        pando mount "$META" limited --retry 1s & limited=$!
        pando mount "$META" stopped --retry 1h 2> stopped.said & stopped=$!
        mount -t fuse.pando "$META" default -o "log=$PWD/log" 2> default.said & default=$!
        echo "$META $PWD/mnt fuse.pando bg,retry=5,log=$PWD/log 0 0" > fstab
        mount -a -T fstab
        mount -a -T fstab 2> said; grep 'keeps trying' said
        if chattr +i probe; then chattr -i probe; fails touch mnt/early; fi
        for name in flag stopped default; do eventually grep 'trying again' $name.said; done
        fails wait $limited; test ! -e limited
        pando umount stopped; fails wait $stopped; test ! -e stopped
        up; touch first/file
        wait $flag; wait $default
        ls flag/file default/file
        eventually grep "ready at $PWD/mnt" log
        ls mnt/file
        pando umount mnt
        touch mnt/late
        "#,
    );
}

#[test]
fn umount_names_idle_copies_and_ends_the_process() {
    script(
        r#"
        up; echo kept > first/file
        container /
        pando umount first --timeout 20 2> said
        grep "mount namespace of sleep (process $!)" said
        up; grep kept first/file
        "#,
    );
}

#[test]
fn umount_does_not_disconnect_a_copy_in_use() {
    script(
        r#"
        up; container first
        fails pando umount first --timeout 20
        grep "busy: .* sleep (process $!)" said
        fails pando umount first --force --timeout 6
        grep "still serves sleep (process $!): .* of at most 6 s" said
        echo served > /proc/$!/cwd/file
        "#,
    );
}

#[test]
fn umount_of_a_bind_mount_or_a_copy_leaves_the_original_running() {
    script(
        r#"
        up; mount --bind first mnt
        pando umount mnt --timeout 20
        unshare -m pando umount first --timeout 20
        mountpoint first; touch first/file
        "#,
    );
}

#[test]
fn process_of_an_old_copy_does_not_unmount_its_successor() {
    script(
        r#"
        up
        for ending in old copy; do
            pando mount "$META" mnt > $ending.said & old=$!
            eventually grep ready $ending.said
            container /; copy=$!
            umount mnt
            pando mount "$META" mnt --daemon
            kill ${!ending}; wait $old
            pando umount mnt
        done
        "#,
    );
}

#[test]
fn umount_waits_for_the_right_process_in_another_pid_namespace() {
    script(
        r#"
        child_of() { grep -l "^PPid:.$1$" /proc/[0-9]*/status | tr -cd 0-9; }
        start() {
            unshare --pid --fork pando up --data data first > $1.said &
            eventually grep ready $1.said
            keeper=$(child_of $!); worker=$(child_of $keeper)
        }
        start worker
        kill -STOP $worker
        fails pando umount first --force --timeout 1
        grep "but process $worker " said
        kill -CONT $worker; wait $!

        # The worker has ended before, so the keeper is the only process to wait for.
        start keeper
        kill -STOP $keeper; eventually grep '^State:.T' /proc/$keeper/status
        kill -KILL $worker; eventually grep '^Threads:.1$' /proc/$worker/status
        eventually grep '^State:.Z' /proc/$worker/status
        fails pando umount first --force --timeout 1
        grep "but process $keeper " said
        "#,
    );
}

#[test]
fn umount_of_a_0_1_0_mount_does_not_wait_for_an_unrelated_process() {
    script(
        r#"
        mount -i -t fuse.pando -o fd=7,rootmode=40000,user_id=0,group_id=0 pando@1 mnt 7<> /dev/fuse
        pando umount mnt --timeout 5
        touch mnt/file
        "#,
    );
}

#[test]
fn busy_mount_does_not_list_the_umount_itself() {
    script(
        r#"
        up; cd first
        said=$(exec pando umount . 2>&1) || cd ..
        [[ $said == *"used by bash (process 1);"* ]]
        "#,
    );
}

#[test]
fn commands_in_hints_are_quoted_for_the_shell() {
    script(
        r#"
        pando up --data "it's data" 'my $mnt' --daemon > said
        eval "$(grep -o 'pando status[^`]*' said)"
        eval "$(grep -o 'pando umount[^`]*' said)"
        rmdir 'my $mnt'
        pando cert ca 'my ca' > said
        eval "$(grep -o 'pando cert node[^`]*' said)"
        "#,
    );
}

#[test]
fn server_and_mount_tell_systemd_when_they_are_ready() {
    needs::pando();
    let folder = scratch();
    let path = folder.path().join("notify").display().to_string();
    let addresses = [("", SocketAddr::from_pathname(&path)), ("@", SocketAddr::from_abstract_name(&path))];
    for (prefix, address) in addresses {
        let socket = UnixDatagram::bind_addr(&address.unwrap()).unwrap();
        socket.set_read_timeout(Some(DEADLINE / 3)).unwrap();
        let expect_ready = || {
            let mut message = [0; 256];
            socket.recv(&mut message).expect("a notification");
            assert!(message.starts_with(b"READY=1\n"));
        };
        let mut setup = SingleServer::start_with_store(None, vec![("NOTIFY_SOCKET".into(), format!("{prefix}{path}"))]);
        expect_ready();
        setup.add_mount(&[]);
        expect_ready();
    }
}
