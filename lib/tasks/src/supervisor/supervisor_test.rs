//! The supervisor with its real limits, in virtual time.

use std::future::{pending, ready};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::health::{BLOCKED_TIME_MAX, FAILING_TIME_MIN, WorkerCondition};

const SECOND: Duration = Duration::from_secs(1);
const WEEK: Duration = Duration::from_secs(7 * 86_400);

fn conditions(group: &WorkerGroup) -> Vec<WorkerCondition> {
    group.supervisor().problems().into_iter().map(|problem| problem.condition).collect()
}

fn result(is_good: bool) -> impl Future<Output = Result<(), &'static str>> {
    ready(if is_good { Ok(()) } else { Err("no store") })
}

#[tokio::test(start_paused = true)]
async fn each_kind_is_failing_after_a_minute_and_recovers_without_new_work() {
    for &kind in WorkerKind::ALL {
        let group = Supervisor::default().group();
        let is_good = Arc::new(AtomicBool::new(false));
        let seen = is_good.clone();
        group.start(kind, |worker| async move { worker.repeat(WEEK, || result(seen.load(Ordering::Relaxed))).await });
        sleep(WEEK + FAILING_TIME_MIN - SECOND).await;
        assert_eq!(conditions(&group), [], "{kind}");
        sleep(2 * SECOND).await;
        assert_eq!(conditions(&group), [WorkerCondition::Failing("no store".into())], "{kind}");
        is_good.store(true, Ordering::Relaxed);
        sleep(FAILING_TIME_MIN).await;
        assert_eq!(conditions(&group), [], "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_kind_is_stalled_in_a_blocked_round_but_not_while_it_waits_for_work() {
    for &kind in WorkerKind::ALL {
        let group = Supervisor::default().group();
        group.start(kind, |worker| async move { worker.repeat(WEEK, pending::<Result<(), String>>).await });
        sleep(WEEK + kind.round_time_max().min(BLOCKED_TIME_MAX) - SECOND).await;
        assert_eq!(conditions(&group), [], "{kind}");
        sleep(2 * SECOND).await;
        assert_eq!(conditions(&group), [WorkerCondition::Stalled], "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn busy_round_is_stalled_at_its_limit_unless_it_makes_progress() {
    for (makes_progress, expected) in [(false, vec![WorkerCondition::Stalled]), (true, vec![])] {
        let group = Supervisor::default().group();
        group.start(WorkerKind::Repack, |worker| async move {
            let endless = async {
                loop {
                    sleep(BLOCKED_TIME_MAX / 2).await;
                    if makes_progress {
                        worker.note_progress();
                    }
                }
            };
            worker.infallible_round(endless).await
        });
        sleep(WorkerKind::Repack.round_time_max() - SECOND).await;
        assert_eq!(conditions(&group), []);
        sleep(2 * SECOND).await;
        assert_eq!(conditions(&group), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn backoff_doubles_up_to_its_limit_and_ends_with_a_good_round() {
    let worker = Supervisor::default().worker(WorkerKind::Repack);
    let mut pauses = Vec::new();
    for is_good in [false, false, false, false, true, false] {
        worker.round(result(is_good)).await;
        let begun = Instant::now();
        worker.pause(SECOND).await;
        pauses.push(begun.elapsed().as_secs());
    }
    assert_eq!(pauses, [15, 30, 60, 60, 1, 15]);
    assert_eq!(WorkerKind::Repack.pause_after(u32::MAX), 60 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn cancelled_round_is_no_problem() {
    let supervisor = Supervisor::default();
    let worker = supervisor.worker(WorkerKind::Scrub);
    timeout(SECOND, worker.infallible_round(pending::<()>())).await.unwrap_err();
    sleep(WEEK).await;
    assert_eq!(supervisor.problems(), []);
}

#[tokio::test(start_paused = true)]
async fn many_shards_give_one_problem_which_ends_with_their_owners() {
    let supervisor = Supervisor::default();
    let groups = Vec::from_iter((7..17).map(|shard| supervisor.for_shard(shard).group()));
    for group in &groups {
        group.start(WorkerKind::Repack, |worker| async move { worker.retry(|| result(false)).await });
        sleep(100 * SECOND).await;
    }
    let sentences = Vec::from_iter(supervisor.problems().iter().map(WorkerProblem::to_string));
    assert_eq!(sentences, ["the background worker repack of shard 7 has been failing for 1000 s (no store)"]);
    drop(groups);
    sleep(SECOND).await;
    assert!(supervisor.registry.kinds().is_empty());
}

#[tokio::test]
async fn first_panic_is_kept_by_its_own_supervisor() {
    let supervisor = Supervisor::default();
    let other = Supervisor::default();
    for number in [1, 2] {
        supervisor.spawn("upload", async move { panic!("overflow\n{number}") }).await.unwrap_err();
    }
    assert_eq!(supervisor.first_panic(), Some(r#"the background task upload has panicked: "overflow\n1""#));
    assert_eq!(other.first_panic(), None);
}

#[tokio::test]
async fn group_forgets_finished_tasks() {
    let group = Supervisor::default().group();
    for _ in 0..1000 {
        group.spawn("short", ready(()));
        tokio::task::yield_now().await;
    }
    assert!(group.tasks.lock().len() < 10);
}

#[tokio::test(start_paused = true)]
async fn suspended_task_goes_on_only_after_it_is_resumed() {
    let supervisor = Supervisor::default();
    let task = supervisor.spawn("upload", tokio::time::sleep(Duration::from_secs(2)));
    tokio::time::sleep(Duration::from_secs(1)).await;
    supervisor.set_suspended(true);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!task.is_finished());
    supervisor.set_suspended(false);
    task.await.unwrap();
}
