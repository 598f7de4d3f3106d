//! Gives up the data that was staged on a lost machine, for `pando gc --give-up`.

use std::time::{Duration, Instant};

use super::AdminConnection;
use crate::output::escape;

/// How long to watch for a live mount, which registers its staged data again within 2 s.
const WATCH_TIME: Duration = Duration::from_secs(5);

/// Unregisters the staged data at `location`. Fails if its mount turns out to be alive.
pub async fn give_up(connection: &AdminConnection, location: &str) -> anyhow::Result<()> {
    let staged = connection.watch(connection.meta.staged()).await?;
    let is_meant = |at: &str| escape::line(at) == escape::line(location);
    let without_id = |at: &str| at.rsplit_once('#').is_some_and(|(place, _)| is_meant(place));
    let lost: Vec<_> = staged.iter().filter(|(_, at)| is_meant(at)).cloned().collect();
    // The id is needed: a new disk can be at the place of a lost one.
    if let Some((_, at)) = staged.iter().find(|(_, at)| lost.is_empty() && without_id(at)) {
        anyhow::bail!("give the location with its id, as in {}", escape::line(at));
    }
    anyhow::ensure!(!lost.is_empty(), "no data is staged on {location}; `pando status` lists the locations");
    for (session, place) in lost {
        connection.watch(connection.meta.give_up_staged(session, &place)).await?;
    }
    let until = Instant::now() + WATCH_TIME;
    while Instant::now() < until {
        tokio::time::sleep(WATCH_TIME / 10).await;
        let staged = connection.watch(connection.meta.staged()).await?;
        let is_back = staged.iter().any(|(_, at)| escape::line(at) == escape::line(location));
        anyhow::ensure!(!is_back, "the mount that uses {location} is alive and uploading; nothing was given up");
    }
    Ok(())
}
