//! Orders tasks that depend on each other. The cluster accepts a task only if its *upstream* tasks,
//! the ones that it depends on, exist.

use std::collections::BTreeMap;

use sched_core::ids::TaskRef;
use sched_core::schedule::Schedule;
use sched_core::task::TaskSpec;

/// Returns the upstream tasks that `spec` names in `after`, `after_each` or `needs`.
pub(super) fn prerequisites(spec: &TaskSpec) -> Vec<TaskRef> {
    if let Schedule::After { parents, .. } = &spec.schedule {
        return parents.clone();
    }
    let needs = spec.policy.pairs().filter(|(policy, _)| *policy == "needs");
    needs.map(|(_, name)| TaskRef::parse(name, &spec.namespace)).collect()
}

/// Returns the indexes of the tasks, sorted so that each task comes after its upstream tasks. Apart
/// from that, the tasks keep their order.
///
/// # Errors
/// Fails if tasks depend on each other in a cycle. The error holds the indexes of those tasks.
pub(super) fn sort_upstream_first(specs: &[&TaskSpec]) -> Result<Vec<usize>, Vec<usize>> {
    let mut index_by_name = BTreeMap::new();
    for (index, spec) in specs.iter().enumerate() {
        if let Some(name) = spec.name.as_deref() {
            index_by_name.insert((spec.namespace.as_str(), name), index);
        }
    }

    let mut order = Vec::with_capacity(specs.len());
    let mut is_done = vec![false; specs.len()];
    // This mark is never cleared, so it is only meaningful for a task that is not done.
    let mut is_on_path = vec![false; specs.len()];

    // Explicit stack for a depth-first search, because recursion could overflow on a long chain.
    // Each entry holds a task and its unvisited upstream tasks.
    let mut path: Vec<(usize, Vec<usize>)> = Vec::new();
    for (start, spec) in specs.iter().enumerate() {
        if is_done[start] {
            continue;
        }
        is_on_path[start] = true;
        path.push((start, upstream_indexes(spec, &index_by_name)));

        while let Some((index, unvisited)) = path.last_mut() {
            let index = *index;
            match unvisited.pop() {
                // All upstream tasks are in `order`, so this task can follow.
                None => {
                    path.pop();
                    is_done[index] = true;
                    order.push(index);
                }
                Some(upstream) if is_done[upstream] => {}
                // The path has led back to one of its own tasks: a cycle.
                Some(upstream) if is_on_path[upstream] => {
                    let indexes = path.iter().map(|(index, _)| *index);
                    return Err(indexes.skip_while(|index| *index != upstream).collect());
                }
                Some(upstream) => {
                    is_on_path[upstream] = true;
                    path.push((upstream, upstream_indexes(specs[upstream], &index_by_name)));
                }
            }
        }
    }
    Ok(order)
}

/// Looks up the upstream tasks of `spec` by namespace and name. Returns their indexes in reverse,
/// because the search pops them from the end.
fn upstream_indexes(spec: &TaskSpec, index_by_name: &BTreeMap<(&str, &str), usize>) -> Vec<usize> {
    let mut indexes = Vec::new();
    for upstream in prerequisites(spec).iter().rev() {
        if let TaskRef::Name { namespace, name } = upstream
            && let Some(index) = index_by_name.get(&(namespace.as_str(), name.as_str()))
        {
            indexes.push(*index);
        }
    }
    indexes
}

#[cfg(test)]
mod tests {
    use sched_core::schedule::RequiredOutcome;
    use sched_core::task::EncodedAction;

    use super::*;

    /// Reads `b:a` as a task `b` that follows `a`.
    fn order(tasks: &str) -> Result<String, String> {
        let spec = |text: &str| {
            let (name, parents) = text.split_once(':').unwrap_or((text, ""));
            let parent = |name: &str| TaskRef::Name {
                namespace: "default".to_owned(),
                name: name.to_owned(),
            };
            let schedule = match parents {
                "" => Schedule::Manual,
                parents => Schedule::After {
                    parents: parents.split(',').map(parent).collect(),
                    on: RequiredOutcome::Success,
                    each: true,
                },
            };
            TaskSpec {
                name: Some(name.to_owned()),
                ..TaskSpec::new(schedule, EncodedAction::default())
            }
        };
        let specs: Vec<TaskSpec> = tasks.split(' ').map(spec).collect();

        let names = |places: Vec<usize>| {
            let names = places.into_iter().filter_map(|place| specs[place].name.clone());
            names.collect::<Vec<String>>().join(" ")
        };
        sort_upstream_first(&specs.iter().collect::<Vec<_>>()).map(names).map_err(names)
    }

    #[test]
    fn sort_puts_parents_first_and_keeps_other_order() {
        for (tasks, expected) in [
            ("a b c", "a b c"),
            ("a b:a c", "a b c"),
            ("b:a x a", "a b x"),
            ("d:b,c b:a c:a a", "a b c d"),
            ("b:elsewhere a", "b a"),
        ] {
            assert_eq!(order(tasks).as_deref(), Ok(expected), "{tasks}");
        }
    }

    #[test]
    fn dependency_cycle_is_reported_with_its_tasks() {
        for (tasks, circle) in [("a:a", "a"), ("x:a a:b b:c c:a", "a b c")] {
            assert_eq!(order(tasks), Err(circle.to_owned()), "{tasks}");
        }
    }

    #[test]
    fn long_chain_does_not_overflow_the_stack() {
        const LENGTH: usize = 100_000;
        let chain: Vec<String> = (0..LENGTH).map(|n| format!("{n}x:{}x", n + 1)).collect();
        let order = order(&chain.join(" ")).expect("no circle");
        assert!(order.ends_with(" 1x 0x"), "the first task follows all others");
    }
}
