//! The table of all routes. A test checks that each gRPC method either has a route or is listed as
//! an exception, with a reason.

use std::sync::LazyLock;

use super::route::Route;
use super::{
    access, alerts, cluster, jobs, openapi, output, poll, queues, runs, steps, tasks, watch,
};

/// Returns all routes.
pub(super) fn routes() -> &'static [Route] {
    static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
        let parts = [
            tasks::routes,
            runs::routes,
            jobs::routes,
            steps::routes,
            output::routes,
            queues::routes,
            watch::routes,
            cluster::routes,
            access::routes,
            alerts::routes,
            poll::routes,
            openapi::openapi_routes,
        ];
        parts.into_iter().flat_map(|routes| routes()).collect()
    });
    &ROUTES
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use sched_core::api_method::ApiMethod;

    use super::*;

    /// Methods without a route, each with the reason.
    const METHODS_WITHOUT_ROUTE: [(ApiMethod, &str); 13] = [
        (ApiMethod::Timeline, "it feeds a page of the dashboard; programs read /tasks/{task}/next"),
        (ApiMethod::Minutes, "it feeds the charts of the dashboard; programs read /metrics"),
        (ApiMethod::Update, "PUT and PATCH of a task take If-Match"),
        (ApiMethod::Login, "`schedcli login` keeps the personal token where it is safe"),
        (ApiMethod::Logout, "`/logout` of the dashboard makes it, which is not part of this API"),
        (ApiMethod::Metrics, "it is a page of its own, /metrics"),
        (ApiMethod::Backup, "`schedcli cluster backup` verifies that the file is complete"),
        (ApiMethod::Upgrade, "`schedcli cluster upgrade` belongs to the installation of a release"),
        (ApiMethod::Connect, "workers use POST /v1/poll"),
        (ApiMethod::Enter, "only nodes join"),
        (ApiMethod::SignOn, "only nodes sign people on"),
        (ApiMethod::Report, "only nodes report"),
        (ApiMethod::Internal, "only the leader itself does it"),
    ];

    #[test]
    fn every_grpc_call_has_a_route_or_is_exempt() {
        let mut covered: BTreeSet<ApiMethod> =
            routes().iter().flat_map(|route| route.api_methods).copied().collect();
        for (method, reason) in METHODS_WITHOUT_ROUTE {
            assert!(
                covered.insert(method),
                "{method:?} has a route, and a reason to have none: {reason}"
            );
        }
        let missing: Vec<_> =
            ApiMethod::ALL.iter().filter(|method| !covered.contains(method)).collect();
        assert!(missing.is_empty(), "add routes, or reasons here: {missing:?}");
    }

    #[test]
    fn routes_that_only_read_use_get() {
        for route in routes() {
            assert_eq!(
                route.is_mutating(),
                route.api_methods.iter().any(|method| method.changes_state()),
                "{} {}",
                route.method,
                route.path
            );
        }
    }

    #[test]
    fn namespace_route_accepts_the_backlog_limit() {
        let route = routes()
            .iter()
            .find(|route| route.api_methods.contains(&ApiMethod::SetNamespace))
            .unwrap();
        assert!(route.fields.fields.contains_key("backlog_bytes_max"));
    }

    #[test]
    fn no_path_has_two_parameters() {
        for route in routes() {
            assert!(route.path.matches('{').count() <= 1, "{}", route.path);
        }
    }

    #[test]
    fn each_parameter_has_a_help_text() {
        for route in routes() {
            for (name, field) in route.query.fields.iter().chain(&route.fields.fields) {
                let help = field["description"].as_str().unwrap_or_default();
                assert!(!help.ends_with('.') && !help.is_empty(), "{} {name}: {help}", route.path);
            }
        }
    }
}
