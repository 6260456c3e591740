//! Writes refused calls to the audit log, which the leader has counted for a minute.

use crate::access::Refusal;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::call::Call;
use crate::command::Reply;
use crate::limits;

pub(super) fn record_refusals(ctx: &mut ApplyContext<'_>, refusals: &[Refusal]) -> Result<Reply, HandlerError> {
    // A report has a limited number of lines for distinct callers, plus one line per kind of call for all further callers.
    let most = limits::REFUSAL_RECORDS_PER_MINUTE_MAX + Call::ALL.len();
    for refusal in refusals.iter().take(most) {
        let name = match refusal.principal.map(|principal| ctx.load_access(principal)) {
            Some(Ok(access)) => access.name.clone(),
            Some(Err(HandlerError::Fault(fault))) => return Err(fault.into()),
            // The token was revoked meanwhile, or there was none.
            Some(Err(HandlerError::Reject(_))) | None => String::new(),
        };
        ctx.lines.add_refused(refusal, name);
    }
    Ok(Reply::Done)
}
