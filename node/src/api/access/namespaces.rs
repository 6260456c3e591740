//! API methods that set, delete and list the rules of namespaces.

use sched_core::access::Namespace;
use sched_core::access::account::Usage;
use sched_core::api_method::ApiMethod;
use sched_core::command::AccessChange;
use sched_core::limits::NAMESPACES_MAX;
use sched_core::tables::{Key, keys, read_record};
use sched_proto::convert::access::{namespace_to_wire, rules_from_wire, rules_to_wire};
use sched_proto::v1;

use crate::api::CallerApi;
use crate::shared::StopOnFault;
use crate::state;
use crate::status::ApiError;

pub(super) async fn set(
    api: &CallerApi,
    mut request: v1::SetNamespaceRequest,
) -> Result<v1::Namespace, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let rules = rules_from_wire(request.rules.unwrap_or_default())?;

    let set = AccessChange::SetNamespace {
        namespace: request.name.clone(),
        rules: Box::new(rules.clone()),
        generation: request.generation,
    };
    context.propose(api, set.into()).await?;

    let key = Key::Namespace(&request.name);
    let namespace: Option<Namespace> = read_record(&api.replica.view(), &key).or_stop();
    // Reply with generation 0 if another request has deleted the namespace in the meantime.
    Ok(v1::Namespace {
        name: request.name,
        rules: Some(rules_to_wire(&rules)),
        generation: namespace.map_or(0, |namespace| namespace.generation),
        ..v1::Namespace::default()
    })
}

pub(super) async fn delete(
    api: &CallerApi,
    mut request: v1::DeleteNamespaceRequest,
) -> Result<v1::DeleteNamespaceReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    context.propose(api, AccessChange::DeleteNamespace { namespace: request.name }.into()).await?;
    Ok(v1::DeleteNamespaceReply {})
}

pub(super) async fn list(
    api: &CallerApi,
    _: v1::ListNamespacesRequest,
) -> Result<v1::ListNamespacesReply, ApiError> {
    let (view, _) = api.read(ApiMethod::ListNamespaces).await?;
    let limit = NAMESPACES_MAX as usize;
    let records = keys::Namespace::prefix().records::<Namespace>(&view, limit).or_stop();

    let disks = state::read_counters_and_flags(&view).or_stop().disks;

    let mut namespaces = Vec::new();
    for (key, namespace) in records {
        let name = keys::Namespace::decode(&key).unwrap_or_default();
        let usage = Usage::read(&view, name, disks).or_stop();
        namespaces.push(v1::Namespace {
            used_bytes: Some(usage.used_bytes()),
            quota_bytes: usage.own_quota.or(disks.default_quota),
            ..namespace_to_wire(name, &namespace)
        });
    }
    Ok(v1::ListNamespacesReply { namespaces })
}
