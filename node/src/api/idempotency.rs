//! Identifies the caller who requests a change, and recognizes repeated requests.
//!
//! A client that gets no reply cannot know whether its change was made, so it repeats the request.
//! Both requests carry the same *request key*, which the client has chosen. The state machine
//! stores the reply to a command under its key, and answers a repetition with that *stored reply*
//! instead of making the change again.

use std::net::IpAddr;

use sched_core::access::Principal;
use sched_core::api_method::ApiMethod;
use sched_core::command::{Command, CommandWithOrigin, Reply, StoredReply};
use sched_core::ids::RequestKey;
use sched_core::tables::{Key, View, read_record};
use sched_core::task::trace::TraceContext;
use sched_core::{Rejection, hash};
use sched_proto::convert::from_wire;
use sched_proto::rpc::Rpc;
use sched_raft::ProposeError;

use super::ApiContext;
use crate::auth::{Caller, origin};
use crate::shared::StopOnFault;
use crate::status::ApiError;

/// The caller who requests a change, and the request key that makes the request safe to repeat.
#[derive(Clone, Debug)]
pub(crate) struct RequestContext {
    pub(crate) principal: Principal,
    address: Option<IpAddr>,
    trace: Option<TraceContext>,
    /// The request key. If a request has several steps, only the first step has the key.
    pub(crate) key: Option<RequestKey>,
    /// Hash of the request without its key. It detects a key that is reused for a different
    /// request.
    pub(crate) content: u64,
}

impl RequestContext {
    /// Creates the context for `request`, and moves the request key from that message into the
    /// context.
    ///
    /// # Errors
    /// Fails if the message has no valid request key.
    pub(crate) fn from_request(caller: &Caller, request: &mut impl Rpc) -> Result<Self, Rejection> {
        let key = from_wire::request_key(request.key_mut().and_then(Option::take))?;

        // A request key normally belongs to one token. The keys of an outbox are shared by the
        // whole namespace, and have the owner 0. Check here that the caller may use such a key,
        // because some handlers read the stored reply before `apply` has checked that.
        let is_shared_key = caller.principal.request_key_owner_id(&key) == 0;
        if is_shared_key
            && matches!(caller.principal, Principal::Token(_))
            && let RequestKey::Caller { namespace, .. } = &key
        {
            caller.access.check_method(ApiMethod::Enqueue, Some(namespace))?;
        }

        Ok(Self {
            key: Some(key),
            // Equal requests get the same hash, because their map fields are encoded in sorted
            // order.
            content: hash::content_hash(&request.encode_to_vec()),
            ..Self::without_key(caller)
        })
    }

    /// Returns a context without a request key. Its replies are not stored for retries.
    pub(crate) fn without_key(caller: &Caller) -> Self {
        Self {
            principal: caller.principal,
            address: caller.address,
            trace: caller.trace,
            key: None,
            content: 0,
        }
    }

    pub(crate) async fn propose(
        &self,
        api: &ApiContext,
        command: Command,
    ) -> Result<Reply, ProposeError> {
        let items = vec![self.to_proposal_item(command)];
        let mut replies = api.propose(origin::current(), items).await;
        replies.pop().unwrap_or(Err(ProposeError::Stopped))
    }

    /// Returns the stored reply to an earlier request with the same request key.
    pub(crate) fn stored_reply(&self, view: &impl View) -> Option<StoredReply> {
        let key = self.key.as_ref()?;
        let owner = self.principal.request_key_owner_id(key);
        read_record(view, &Key::request(key, owner)).or_stop()
    }

    /// Returns the reply to an earlier request with the same request key.
    ///
    /// # Errors
    /// Fails if the key was used for a different method or for a request with different content.
    pub(crate) fn reply_for_repeated_request(
        &self,
        view: &impl View,
        method: ApiMethod,
    ) -> Result<Option<Reply>, ApiError> {
        let Some(stored) = self.stored_reply(view) else {
            return Ok(None);
        };
        let reply = stored.into_matching_reply(method, self.content)?;
        Ok(Some(reply))
    }

    /// Wraps a command with the caller's identity and the request key, ready to be proposed.
    pub(crate) fn to_proposal_item(&self, command: Command) -> CommandWithOrigin {
        CommandWithOrigin {
            request: self.key.clone(),
            content: self.content,
            principal: self.principal,
            address: self.address,
            trace: self.trace,
            command,
        }
    }
}

#[cfg(test)]
mod tests {
    use sched_core::access::Access;
    use sched_core::tables::MemTables;
    use sched_proto::v1;

    use super::*;

    #[test]
    fn content_hash_ignores_the_request_key() {
        let principal = Principal::Key { epoch: 0 };
        let caller =
            Caller::from_access(Access::read(&MemTables::new(), principal).unwrap().unwrap());
        let read = |key: &str, kill| {
            let key = v1::request_key::Key::Caller(v1::CallerKey {
                namespace: String::new(),
                key: key.to_owned(),
            });
            let mut request = v1::DequeueRequest {
                request: Some(v1::RequestKey { key: Some(key) }),
                kill,
                ..v1::DequeueRequest::default()
            };
            RequestContext::from_request(&caller, &mut request).unwrap().content
        };

        assert_eq!(read("a", true), read("b", true));
        assert_ne!(read("a", true), read("a", false));
        assert!(RequestContext::from_request(&caller, &mut v1::DequeueRequest::default()).is_err());
    }
}
