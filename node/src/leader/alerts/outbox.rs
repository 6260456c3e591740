//! Queue for outgoing requests: notifications, and monitoring pings about runs.
//!
//! Each namespace may use only a [share](crate::shared::shares) of the limits on waiting and
//! in-flight requests. Cluster alarms are sent first and need no share. If a request hangs, it
//! delays only the requests that have the same namespace and the same host.

use std::collections::{BTreeMap, VecDeque};

use reqwest::Url;

use crate::shared::shares::{Permit, QuotaKey, Shares};

/// The limits that a namespace has while no other namespace uses the outbox.
#[derive(Clone, Copy)]
pub(crate) struct OutboxLimits {
    pub(crate) waiting: usize,
    pub(crate) in_flight: usize,
    pub(crate) in_flight_per_host: usize,
}

/// Sender and receiver of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    /// The sending namespace; `None` for an alarm of the cluster.
    namespace: Option<QuotaKey>,
    /// Quota key for the target host and port. It includes the namespace, so that namespaces that
    /// use the same chat service have separate limits.
    host: QuotaKey,
}

impl Route {
    /// Returns the route from a namespace to a URL. For a cluster alarm, `namespace` is empty. All
    /// mail addresses are treated as the same host, because every mail goes through the same relay.
    pub(crate) fn new(namespace: &str, url: &str) -> Self {
        let origin = match Url::parse(url) {
            Ok(url) => url.origin().ascii_serialization(),
            Err(_) => String::new(),
        };
        let host = QuotaKey::from_name(&format!("{namespace} {origin}"));

        let is_alarm = namespace.is_empty();
        let namespace = if is_alarm { None } else { Some(QuotaKey::from_name(namespace)) };
        Self { namespace, host }
    }
}

/// The permits of a request in flight: one for its host and, unless it is an alarm, one for its
/// namespace.
pub(crate) type InFlight = (Permit, Option<Permit>);

/// A request that waits in the outbox.
struct WaitingRequest<T> {
    host: QuotaKey,
    request: T,
    /// Counts against the namespace's share of waiting requests. An alarm needs no permit.
    _permit: Option<Permit>,
}

/// One namespace's waiting requests, oldest first.
type Line<T> = VecDeque<WaitingRequest<T>>;

/// Holds the waiting requests and counts the requests in flight.
pub(crate) struct Outbox<T> {
    limits: OutboxLimits,
    lines: BTreeMap<Option<QuotaKey>, Line<T>>,
    waiting: Shares,
    in_flight: Shares,
    hosts: Shares,
}

impl<T> Outbox<T> {
    pub(crate) fn new(limits: OutboxLimits) -> Self {
        Self {
            limits,
            lines: BTreeMap::new(),
            waiting: Shares::default(),
            in_flight: Shares::default(),
            hosts: Shares::default(),
        }
    }

    /// Queues a request. If the request's namespace has used up its share of the outbox, removes
    /// and returns that namespace's oldest request.
    pub(crate) fn push(&mut self, route: Route, request: T) -> Option<T> {
        let line = self.lines.entry(route.namespace).or_default();
        let has_room = match route.namespace {
            Some(namespace) => self.waiting.has_room_for(namespace, self.limits.waiting),
            None => line.len() < self.limits.waiting,
        };
        let dropped = if has_room { None } else { line.pop_front() };

        let permit = route.namespace.map(|namespace| self.waiting.take(namespace));
        line.push_back(WaitingRequest { host: route.host, request, _permit: permit });
        dropped.map(|dropped| dropped.request)
    }

    /// Removes and returns the next request that is due and within the in-flight limits. The
    /// request counts as in flight until the caller drops the returned permits.
    pub(crate) fn take(&mut self, is_due: impl Fn(&T) -> bool) -> Option<(T, InFlight)> {
        // Choose the namespace with the lowest standing. Alarms have no standing, so they go first.
        let first_due = |namespace: &Option<QuotaKey>| {
            let (index, _) = self.sendable_in(*namespace).find(|(_, request)| is_due(request))?;
            let standing = namespace.map(|namespace| self.in_flight.standing(namespace));
            Some((standing, *namespace, index))
        };
        let (_, namespace, index) = self.lines.keys().filter_map(first_due).min()?;

        let line = self.lines.get_mut(&namespace)?;
        let WaitingRequest { host, request, .. } = line.remove(index)?;
        if line.is_empty() {
            self.lines.remove(&namespace);
        }

        let namespace_permit = namespace.map(|namespace| self.in_flight.take(namespace));
        let host_permit = self.hosts.take(host);
        Some((request, (host_permit, namespace_permit)))
    }

    /// Returns the requests that could be sent now without exceeding the in-flight limits,
    /// including requests that are not due yet.
    pub(crate) fn sendable(&self) -> impl Iterator<Item = &T> {
        self.lines
            .keys()
            .flat_map(|namespace| self.sendable_in(*namespace))
            .map(|(_, request)| request)
    }

    /// Returns a namespace's requests that can be sent now without exceeding the outbox's limits,
    /// each with its position in the namespace's queue.
    fn sendable_in(&self, namespace: Option<QuotaKey>) -> impl Iterator<Item = (usize, &T)> {
        let has_room = namespace
            .is_none_or(|namespace| self.in_flight.has_room_for(namespace, self.limits.in_flight));
        let line = if has_room { self.lines.get(&namespace) } else { None };

        // Remember the last host that was at its limit. This saves lookups, because most requests
        // in a long queue wait for the same host.
        let mut full_host = None;
        line.into_iter().flatten().enumerate().filter_map(move |(index, waiting)| {
            let is_host_full = full_host == Some(waiting.host)
                || self.hosts.held_by(waiting.host) >= self.limits.in_flight_per_host;
            if is_host_full {
                full_host = Some(waiting.host);
                return None;
            }
            Some((index, &waiting.request))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an outbox of these requests, which are numbered from 0, and the numbers that it has
    /// dropped.
    fn outbox_of(requests: &[(&str, &str)]) -> (Outbox<usize>, Vec<usize>) {
        let mut outbox =
            Outbox::new(OutboxLimits { waiting: 8, in_flight: 4, in_flight_per_host: 2 });
        let routes = requests.iter().map(|(namespace, url)| Route::new(namespace, url));
        let numbered = routes.enumerate();
        let dropped = numbered.filter_map(|(n, route)| outbox.push(route, n)).collect();
        (outbox, dropped)
    }

    fn take_all(outbox: &mut Outbox<usize>) -> (Vec<usize>, Vec<InFlight>) {
        std::iter::from_fn(|| outbox.take(|_| true)).unzip()
    }

    #[test]
    fn hanging_host_delays_only_the_requests_of_one_namespace_to_it() {
        let urls = ["http://x/1", "http://X:80/2", "http://u@x/?3", "http://y"];
        let (mut outbox, _) = outbox_of(&urls.map(|url| ("a", url)));
        let (taken, mut permits) = take_all(&mut outbox);
        assert_eq!(taken, [0, 1, 3]);
        outbox.push(Route::new("b", "http://x/1"), 4);
        assert_eq!(take_all(&mut outbox).0, [4]);
        drop(permits.remove(0));
        assert_eq!(take_all(&mut outbox).0, [2]);
    }

    #[test]
    fn alarms_come_first_and_also_when_all_places_are_taken() {
        let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", ""];
        let (mut outbox, _) = outbox_of(&names.map(|namespace| (namespace, "http://x")));
        let (taken, _permits) = take_all(&mut outbox);
        assert_eq!((taken[0], taken.len()), (9, 9));
        outbox.push(Route::new("", "http://x"), 10);
        assert_eq!(take_all(&mut outbox).0, [10]);
    }

    #[test]
    fn flood_drops_only_its_own_oldest_requests() {
        let requests = [&[("", ""), ("b", "")][..], &[("a", ""); 10], &[("b", "")]].concat();
        assert_eq!(outbox_of(&requests).1, [2, 3]);
    }

    #[test]
    fn request_that_is_not_due_delays_no_other() {
        let (mut outbox, _) = outbox_of(&[("a", ""); 2]);
        assert_eq!(outbox.take(|n| *n > 0).map(|(n, _)| n), Some(1));
        assert_eq!(outbox.sendable().collect::<Vec<_>>(), [&0]);
    }
}
