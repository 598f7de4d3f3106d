//! Tests of waiting for turns, in virtual time.

use pando_types::project::{Project, QosPolicy};

use super::*;

const OWNER: ProjectId = ProjectId(7);
const WORK: Work<'_> = Work::Other(20);

fn limited_table() -> Arc<Projects> {
    let project = Project { qos: QosPolicy { ops: Some(10), ..QosPolicy::default() }, ..Project::default() };
    Arc::new(Projects { version: 1, rows: BTreeMap::from([(OWNER, project)]), ..Projects::default() })
}

fn enter(scheduler: &Scheduler, may_wait: bool) -> Turn<'_> {
    let class = Class { owner: OWNER, urgency: Urgency::Foreground };
    scheduler.enter(&limited_table(), (class, SessionId(1)), WORK, may_wait, Instant::now())
}

fn grant_one(scheduler: &Scheduler) {
    scheduler.accept(OWNER, &OperationsGrant { limit: 10, operations: 1, delay_us: 0 });
    scheduler.tick(&limited_table());
}

#[tokio::test(start_paused = true)]
async fn request_above_its_limit_is_held_back_after_a_second_and_counted() {
    let (scheduler, begun) = (Scheduler::new(Arc::default()), Instant::now());
    let error = enter(&scheduler, true).wait().await.unwrap_err();
    assert!(error.is_held_back() && error.detail.contains("limited to 10 operations/s"), "{error:?}");
    assert_eq!(begun.elapsed(), WAIT_MAX);
    assert_eq!(scheduler.totals()[&OWNER], Activity { operations: 0, waited_us: 1_000_000, held_back: 1 });
    assert!(enter(&scheduler, false).has_started(), "work that others need does not wait");
}

#[tokio::test(start_paused = true)]
async fn dropped_request_gives_its_place_to_the_next() {
    let scheduler = Scheduler::new(Arc::default());
    let (first, mut second) = (enter(&scheduler, true), enter(&scheduler, true));
    drop(first);
    grant_one(&scheduler);
    second.wait().await.unwrap();
    assert_eq!(scheduler.totals()[&OWNER].operations, 1);
}

#[tokio::test(start_paused = true)]
async fn slow_listing_raises_the_cost_of_its_owners_listings_and_of_nothing_else() {
    let (scheduler, table) = (Scheduler::new(Arc::default()), limited_table());
    let query = Query::ReadDir(pando_types::request::ReadDir { after: None, plus: false, limit: 10 });
    let list = |owner| {
        let class = Class { owner, urgency: Urgency::Foreground };
        scheduler.enter(&table, (class, SessionId(1)), Work::Read(&query), false, Instant::now())
    };
    let (before, slow) = (list(ProjectId::NONE).charge.cost, Duration::from_millis(5));
    list(OWNER).charge_listing(slow);
    assert_eq!((list(OWNER).charge.cost, list(ProjectId::NONE).charge.cost), (slow, before));
}
