//! Lists the concurrency groups whose capacity is currently in use.

use super::CallerApi;
use super::lists::{Page, page_size};
use super::tasks::task_lists::{decode_cursor, encode_cursor};
use crate::shared::StopOnFault;
use sched_core::StorageFault;
use sched_core::access::Access;
use sched_core::call::Call;
use sched_core::tables::{GroupCapacity, Table, View, decode_record, keys};
use sched_proto::v1::{Group, ListGroupsReply, ListGroupsRequest};
use tonic::Status;

/// Handles `ListGroups`.
pub(crate) async fn list(api: &CallerApi, call: ListGroupsRequest) -> Result<ListGroupsReply, Status> {
    let limit = page_size(call.limit)?;
    let (_, after) = decode_cursor(&call.cursor)?;
    let (view, access) = api.read(Call::ListGroups).await?;
    Ok(read_page(&view, &access, after, limit).or_stop())
}

/// Returns a page of the groups whose keys follow `after`. For the first page, `after` is empty.
fn read_page(
    view: &impl View,
    access: &Access,
    mut after: Vec<u8>,
    limit: usize,
) -> Result<ListGroupsReply, StorageFault> {
    // Scan only the caller's namespaces. A wider scan would leak names from other namespaces, because the reply's cursor contains the last
    // key that was read.
    let ranges = match access.rights.all_namespaces().names() {
        Some(names) => names.iter().map(|name| keys::Group::with(name).all()).collect(),
        None => vec![keys::Group::all()],
    };
    let (mut page, mut cursor) = (Page::new(limit), String::new());
    'ranges: for (first, to) in ranges {
        let from = first.max([after.as_slice(), &[0]].concat());
        if from >= to {
            continue;
        }
        for (key, value) in view.scan(Table::Groups, &from, &to, limit + 1)? {
            if page.is_full() {
                cursor = encode_cursor(&(0, after));
                break 'ranges;
            }
            page.count_read();
            let capacity: GroupCapacity = decode_record(Table::Groups, &key, &value)?;
            let (namespace, name) = keys::Group::decode(&key).unwrap_or_default();
            if access.can_access_namespace(namespace) {
                page.push(Group {
                    namespace: namespace.to_owned(),
                    name: name.to_owned(),
                    taken: capacity.taken,
                    blocked: capacity.blocked,
                });
            }
            after = key;
        }
    }
    Ok(ListGroupsReply { groups: page.items, cursor })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::lists::tests::{access, apply, submit};
    use sched_core::access::AllowList;
    use sched_core::schedule::Schedule;
    use sched_core::tables::MemTables;
    use sched_core::task::{EncodedAction, PolicySpec, TaskSpec};

    #[test]
    fn groups_are_listed_page_by_page() {
        let mut tables = MemTables::new();
        let groups = [("office", "a"), ("shop", "a"), ("shop", "b"), ("shop", "c"), ("work", "a")];
        for (index, (namespace, group)) in (1..).zip(groups) {
            let spec = TaskSpec {
                namespace: namespace.to_owned(),
                policy: PolicySpec::parse([("group", format!("{group}:1"))]).unwrap(),
                ..TaskSpec::new(Schedule::Now, EncodedAction::default())
            };
            apply(&mut tables, index, 1, submit(spec));
        }
        let shop = access(AllowList::from_names(["shop"]));
        let (mut pages, mut cursor) = (Vec::new(), String::new());
        loop {
            let (_, after) = decode_cursor(&cursor).unwrap();
            let page = read_page(&tables, &shop, after, 2).unwrap();
            let names = page.groups.into_iter().map(|group| group.name);
            pages.push(names.collect::<Vec<_>>().concat());
            if page.cursor.is_empty() {
                break;
            }
            cursor = page.cursor;
        }
        assert_eq!(pages, ["ab", "c"]);
    }
}
