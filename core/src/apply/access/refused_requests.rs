//! Records rejected requests in the audit log. The leader counts the rejections, and reports the
//! totals once a minute.

use crate::access::Refusal;
use crate::api_method::ApiMethod;
use crate::apply::authorize::load_access;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::limits;

pub(super) fn record_refusals(
    ctx: &mut ApplyContext<'_>,
    refusals: &[Refusal],
) -> Result<Reply, HandlerError> {
    // The leader reports up to `REFUSAL_RECORDS_PER_MINUTE_MAX` entries for individual callers. It
    // combines all other callers into one extra entry for each API method.
    let refusals_max = limits::REFUSAL_RECORDS_PER_MINUTE_MAX + ApiMethod::ALL.len();

    for refusal in refusals.iter().take(refusals_max) {
        let access = refusal.principal.map(|principal| load_access(ctx, principal));
        let caller = match access {
            Some(Ok(access)) => Some(access),
            Some(Err(HandlerError::Fault(fault))) => return Err(fault.into()),
            // Leave the name empty, because the request was unauthenticated or its token has been
            // revoked since.
            Some(Err(HandlerError::Reject(_))) | None => None,
        };
        ctx.lines.add_refused(refusal, caller.as_deref());
    }
    Ok(Reply::Done)
}
