//! Handles `ResetClock`, which sets the state machine's time back after a wrong clock has moved it
//! far ahead.
//!
//! The state machine's time comes from the leader's clock, and otherwise only moves forward. So it
//! stays ahead even after the wrong clock has been corrected.

use super::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::error::Rejection;
use crate::history::minute::start_of_minute;
use crate::tables::{Key, Table};
use crate::time::Timestamp;

/// Sets the state machine's time back to `to`.
pub(crate) fn reset(ctx: &mut ApplyContext<'_>, to: Timestamp) -> Result<Reply, HandlerError> {
    let from = ctx.now();
    if to >= from {
        let advice = format!("expected an earlier time, not {to}");
        let rejection = Rejection::wrong_state("the time of the state", from.to_string(), advice);
        return Err(rejection.into());
    }

    ctx.meta.now = to;
    ctx.meta.burst = None;
    ctx.meta.lost_until = ctx.meta.lost_until.map(|until| until.min(to));

    // Delete the totals of minutes that now lie in the future. They would later be mistaken for
    // real history.
    let minute_start = start_of_minute(to);
    let (first, end) = Key::minutes_range(minute_start, Timestamp::MAX);
    ctx.staged.delete_range(Table::Meta, first, end);
    ctx.meta.minute_began = minute_start;

    // Clear the recorded time zone version, which makes the leader recompute all next run times.
    ctx.meta.zone_data.clear();
    Ok(Reply::Done)
}
