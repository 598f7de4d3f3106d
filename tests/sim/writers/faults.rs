//! The faults that writers meet. Most begin within milliseconds of a commit.

use std::time::Duration;

use pando_segments::StoreOperation;
use pando_types::project::{Limit, ProjectChange, Quota};
use tokio::time::{sleep, timeout};

use super::job::Job;
use super::link::LinkState;
use super::machine::Machine;
use crate::net::Rates;
use crate::world::address;
use crate::{faults, projects};

#[derive(Debug, Clone, Copy)]
pub enum Fault {
    Link(LinkState),
    Freeze,
    ServersDown,
    StoreDown,
    Replacement,
    Crash,
    /// It loses the write buffers.
    CrashLoop,
    /// The successor comes when the session may have expired.
    LateSuccessor,
    Reboot,
    /// A machine that could not upload comes back with an empty staging disk.
    LostDisk,
    /// The same, after another machine has lost its disk with some of the second copies.
    LostPartner,
    FullQuota,
    /// All machines are frozen for longer than the servers remember a closed session.
    HoursOfSilence,
    /// A replacement while the store is down.
    ReplacementInMemory,
    /// A machine is cut off, and then everything is away for a day.
    DayOfSilence,
    /// One link to a server is broken, in one direction or in both.
    BrokenLink,
    /// The disk of a leader is slow, or hangs.
    SlowDisk,
}

impl Fault {
    pub const OUTAGES: &[Fault] = &[
        Fault::Link(LinkState::Down),
        Fault::Link(LinkState::Down),
        Fault::Link(LinkState::LosesAnswers),
        Fault::Link(LinkState::DelaysChanges),
        Fault::Freeze,
        Fault::ServersDown,
        Fault::StoreDown,
        Fault::Replacement,
    ];
    pub const METADATA_OUTAGES: &[Fault] =
        &[Fault::Link(LinkState::Down), Fault::Link(LinkState::LosesAnswers), Fault::Freeze, Fault::ServersDown];
    /// With these, the servers stay in reach of a mount that loses data.
    pub const REPORTED: &[Fault] =
        &[Fault::Crash, Fault::CrashLoop, Fault::CrashLoop, Fault::StoreDown, Fault::FullQuota, Fault::Replacement];
    /// These may take data that is not acknowledged yet.
    pub const LOSSES: &[Fault] = &[
        Fault::Crash,
        Fault::Crash,
        Fault::CrashLoop,
        Fault::CrashLoop,
        Fault::LateSuccessor,
        Fault::Reboot,
        Fault::FullQuota,
        Fault::ReplacementInMemory,
    ];
}

/// Returns when all faults are repaired.
pub async fn inject(job: &Job) {
    let world = &job.world;
    let random = &world.random;
    if random.one_in(2) {
        world.net.set(Rates { lost: random.below(10), repeated: 0, late: random.below(30) });
    }
    for _ in 0..job.scenario.rounds {
        job.pause().await;
        let machine = random.pick(&job.machines);
        if !random.one_in(5) {
            timeout(Duration::from_secs(10), machine.link.commit_leaves.notified()).await.ok();
            sleep(Duration::from_millis(random.below(8))).await;
        }
        let fault = *random.pick(&job.scenario.faults);
        world.record(&"fault", &(fault, &machine.name));
        apply(job, machine, fault).await;
        world.record(&"fault", &"repaired");
    }
    world.net.set(Rates::default());
}

async fn apply(job: &Job, machine: &Machine, fault: Fault) {
    let world = &job.world;
    match fault {
        Fault::Link(state) => {
            machine.link.set(state);
            outage(job).await;
            machine.link.set(LinkState::Up);
        }
        Fault::Freeze => {
            machine.set_frozen(true);
            outage(job).await;
            machine.set_frozen(false);
        }
        Fault::ServersDown => {
            world.nodes().into_iter().for_each(|node| world.crash(node));
            sleep(outage_time(job)).await;
            faults::repair_all(world).await;
        }
        Fault::StoreDown => {
            store_outage(job, machine).await;
            machine.store_faults.clear();
        }
        Fault::Replacement => machine.replace().await,
        Fault::Crash => machine.crash(Duration::ZERO).await,
        Fault::CrashLoop => machine.crash_in_a_loop().await,
        Fault::LateSuccessor => machine.crash(outage_time(job)).await,
        Fault::Reboot => machine.reboot(false).await,
        Fault::LostDisk => {
            store_outage(job, machine).await;
            machine.reboot(true).await;
        }
        Fault::LostPartner => {
            store_outage(job, machine).await;
            world.random.pick(&job.machines).reboot(true).await;
            job.pause().await;
            machine.reboot(true).await;
        }
        Fault::FullQuota => {
            let directory = *world.random.pick(&job.directories);
            let bytes = Limit { hard: Some(1), ..Limit::default() };
            projects::change(world, directory, ProjectChange::Quota(Quota { bytes, ..Quota::default() })).await;
            sleep(Duration::from_secs(10)).await;
            projects::change(world, directory, ProjectChange::Quota(Quota::default())).await;
        }
        Fault::ReplacementInMemory => {
            store_outage(job, machine).await;
            machine.replace_in_memory().await;
            machine.store_faults.clear();
        }
        Fault::DayOfSilence => day_of_silence(job, machine).await,
        Fault::BrokenLink => break_link(job, machine).await,
        Fault::SlowDisk => slow_disk(job, machine).await,
        Fault::HoursOfSilence => {
            let all = || job.machines.iter().chain([&job.observer]);
            machine.link.set(LinkState::LosesAnswers);
            sleep(Duration::from_secs(10)).await;
            all().for_each(|machine| machine.set_frozen(true));
            sleep(Duration::from_secs(2 * 3600)).await;
            all().for_each(|machine| machine.set_frozen(false));
            machine.link.set(LinkState::Up);
        }
    }
}

async fn day_of_silence(job: &Job, machine: &Machine) {
    let all = || job.machines.iter().chain([&job.observer]);
    machine.link.set(LinkState::Down);
    sleep(Duration::from_secs(60)).await;
    job.world.nodes().into_iter().for_each(|node| job.world.crash(node));
    // The retries of a whole day would take minutes.
    for _ in 0..24 {
        sleep(Duration::from_secs(20)).await;
        all().for_each(|machine| machine.set_frozen(true));
        sleep(Duration::from_secs(3600)).await;
        all().for_each(|machine| machine.set_frozen(false));
    }
    faults::repair_all(&job.world).await;
    // The servers search for leaked segments meanwhile.
    sleep(Duration::from_secs(200)).await;
    machine.link.set(LinkState::Up);
}

async fn break_link(job: &Job, machine: &Machine) {
    let world = &job.world;
    let leader = world.leader(world.random.pick(&world.map().await.shards).id).await;
    let others = world.nodes().into_iter().filter(|node| *node != leader).map(address);
    let other = world.random.pick(&Vec::from_iter(others.chain([machine.name.clone()]))).clone();
    // The time limit is for this fault alone.
    world.net.set(Rates::default());
    let directions = world.random.below(3);
    if directions != 0 {
        world.net.cut(&other, &address(leader));
    }
    if directions != 1 {
        world.net.cut(&address(leader), &other);
    }
    super::pauses::require_progress(job, machine).await;
    world.net.heal();
    sleep(Duration::from_secs(5)).await;
}

async fn slow_disk(job: &Job, machine: &Machine) {
    let world = &job.world;
    let shard = world.random.pick(&world.map().await.shards).id;
    let leader = world.leader(shard).await;
    world.net.set(Rates::default());
    let delay = *world.random.pick(&[Duration::from_secs(1), Duration::from_secs(8), Duration::MAX]);
    world.disk(leader).set_delay(delay);
    super::pauses::require_progress(job, machine).await;
    super::pauses::require_progress(job, machine).await;
    world.disk(leader).set_delay(Duration::ZERO);
    sleep(Duration::from_secs(5)).await;
}

async fn store_outage(job: &Job, machine: &Machine) {
    for operation in [StoreOperation::Put, StoreOperation::Get] {
        machine.store_faults.inject(operation, pando_segments::Fault::Refuse, u32::MAX);
    }
    outage(job).await;
}

/// Mostly longer than a call's deadline and than a session.
fn outage_time(job: &Job) -> Duration {
    let random = &job.world.random;
    Duration::from_secs(if random.one_in(4) { random.between(1, 30) } else { random.between(31, 70) })
}

/// Meanwhile the shards may change, and the servers may repack files and collect garbage.
async fn outage(job: &Job) {
    let random = &job.world.random;
    let time = outage_time(job);
    let before = time * random.below(11) as u32 / 10;
    sleep(before).await;
    if random.one_in(3) {
        faults::reshape(&job.world).await;
    }
    if random.one_in(3) {
        let meta = job.observer.client().meta().clone();
        if job.scenario.may_lose && random.one_in(2) {
            meta.forget_silent_clients().await.ok();
        }
        meta.collect(Duration::from_secs(10)).await.ok();
    }
    sleep(time - before).await;
}
