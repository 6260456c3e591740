//! Caches rendered pages for one second, so that a page is rendered only once for many viewers.
//!
//! A change in the cluster makes all browsers reload their page at the same moment. The *change
//! counter* (`DashboardState::changes`) increases with each such notification. A cache entry is
//! *fresh* if it is less than a second old and the counter has not increased since its rendering
//! began. The first viewer who finds no fresh entry creates one and renders the page. Later viewers
//! wait for that entry, and share its page or its error.
//!
//! The counter lags behind the cluster by up to three seconds. So an action of a viewer ends the
//! freshness of all entries, or the next update of that viewer's page could seem to undo it.
//!
//! If a page cannot be rendered because of overload, rendering is not retried for each viewer.
//! Instead, all viewers get the last successfully rendered page, with a note about its age. For
//! that purpose, each entry inherits the last good page from the entry that it replaces.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use askama::Template;
use axum::http::StatusCode;
use parking_lot::Mutex;
use sched_proto::v1::FailureKind;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::format::{Html, format_duration};
use crate::error::HttpError;

/// How long a rendered page is served from the cache.
const CACHED_PAGE_AGE_MAX: Duration = Duration::from_secs(1);

/// Maximum number of cached pages.
const PAGES_MAX: usize = 256;

/// Cache size at which outdated pages are evicted. An outdated page is served only while the node
/// is too busy to render it again.
const OLD_PAGES_MAX: usize = 32;

type RenderResult = Result<Arc<PageContent>, HttpError>;

/// Rendered pages, keyed by URL, time zone and the viewer's rights.
#[derive(Default)]
pub(crate) struct PageCache {
    entries: Mutex<HashMap<String, Arc<Entry>>>,
    /// How long the newest page took to render.
    last_render_time: Mutex<Duration>,
    /// Whether a page was rendered from data that no quorum had confirmed as current.
    has_unconfirmed_render: AtomicBool,
}

/// One rendering of a page, which may still be in progress.
struct Entry {
    began: Instant,
    /// Value of the change counter when rendering began.
    change: u64,
    /// Whether a viewer has changed something since rendering began.
    is_expired: AtomicBool,
    page: OnceCell<RenderResult>,
    /// The previous successfully rendered version of this page, and the time at which its rendering
    /// began.
    last_good_page: Option<(Instant, Arc<PageContent>)>,
}

impl Entry {
    /// Returns the newest successfully rendered version of the page. A page with `retry_after_s`
    /// does not count, because it is only an older page with a warning about overload.
    fn newest_good_page(&self) -> Option<(Instant, Arc<PageContent>)> {
        match self.page.get() {
            Some(Ok(content)) if content.retry_after_s.is_none() => {
                Some((self.began, content.clone()))
            }
            _ => self.last_good_page.clone(),
        }
    }

    /// Returns the last successfully rendered page, with a warning about its age. If there is no
    /// such page, returns `error`.
    fn fall_back_to_stale_page(&self, error: HttpError) -> RenderResult {
        let Some((began, content)) = &self.last_good_page else {
            return Err(error);
        };

        let age_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let age = format_duration(age_ms);
        let mut warning = format!("Too many requests at the moment. This page is {age} old.");
        if !content.warning.is_empty() {
            warning = format!("{warning} {}", content.warning);
        }

        Ok(Arc::new(PageContent {
            warning,
            retry_after_s: error.retry_after_s(),
            ..PageContent::clone(content)
        }))
    }
}

impl PageCache {
    /// Returns a page that is at least as recent as `change`, which is a value of the cluster's
    /// change counter. If another caller has already rendered such a page, or is rendering it now,
    /// that page is reused.
    pub(crate) async fn get_or_render(
        &self,
        key: String,
        change: u64,
        render: impl Future<Output = RenderResult>,
    ) -> RenderResult {
        let entry = self.entry(key, change);
        let page = entry.page.get_or_init(|| self.render_entry(&entry, render)).await;
        page.clone()
    }

    /// Renders the page of an entry, and records how long that took. If the node is overloaded,
    /// falls back to the entry's last good page.
    async fn render_entry(
        &self,
        entry: &Entry,
        render: impl Future<Output = RenderResult>,
    ) -> RenderResult {
        match render.await {
            // Do not record the render time of a rejected request. Rejections are fast, and a short
            // recorded time would make viewers reload more often.
            Err(error) if error.has_kind(FailureKind::Overloaded) => {
                entry.fall_back_to_stale_page(error)
            }
            result => {
                *self.last_render_time.lock() = entry.began.elapsed();
                result
            }
        }
    }

    /// Returns the cached entry for `key` if it is fresh, and otherwise a new one. The new entry is
    /// cached unless the cache is full.
    fn entry(&self, key: String, change: u64) -> Arc<Entry> {
        let is_fresh = |entry: &Arc<Entry>| {
            let is_recent = entry.change >= change && entry.began.elapsed() < CACHED_PAGE_AGE_MAX;
            is_recent && !entry.is_expired.load(Ordering::Relaxed)
        };

        let mut entries = self.entries.lock();
        let cached = entries.get(&key);
        if let Some(entry) = cached
            && is_fresh(entry)
        {
            return entry.clone();
        }
        let last_good_page = cached.and_then(|entry| entry.newest_good_page());

        if entries.len() >= OLD_PAGES_MAX {
            entries.retain(|_, entry| is_fresh(entry));
        }

        let entry = Arc::new(Entry {
            began: Instant::now(),
            change,
            is_expired: AtomicBool::new(false),
            page: OnceCell::new(),
            last_good_page,
        });
        if entries.len() < PAGES_MAX {
            entries.insert(key, entry.clone());
        }
        entry
    }

    /// Has each page rendered again for its next viewer. Until then it still serves under overload.
    pub(crate) fn expire_all(&self) {
        for entry in self.entries.lock().values() {
            entry.is_expired.store(true, Ordering::Relaxed);
        }
    }

    /// Returns how long the most recent page took to render.
    pub(crate) fn last_render_time(&self) -> Duration {
        *self.last_render_time.lock()
    }

    /// Records that a page was rendered from data that no quorum had confirmed as current.
    pub(crate) fn record_unconfirmed_render(&self) {
        self.has_unconfirmed_render.store(true, Ordering::Relaxed);
    }

    /// Returns whether a page was rendered without a quorum since the last call.
    pub(crate) fn take_rendered_without_quorum_flag(&self) -> bool {
        self.has_unconfirmed_render.swap(false, Ordering::Relaxed)
    }
}

/// The rendered content of a page, without the layout and the forms' CSRF tokens, which differ
/// between viewers.
#[derive(Clone, Default, Debug)]
pub(crate) struct PageContent {
    pub(crate) status: StatusCode,
    pub(crate) title: String,
    pub(crate) html: Html,
    /// Warning about the whole page.
    pub(crate) warning: String,
    /// Seconds after which the browser should retry. Set if the page could not be rendered now.
    pub(crate) retry_after_s: Option<u64>,
}

impl PageContent {
    /// Renders the content of a page.
    ///
    /// # Errors
    /// Fails if the template cannot be rendered, which should never happen.
    pub(crate) fn new(title: &str, template: &impl Template) -> Result<Self, HttpError> {
        let html = Html(render_template(template)?);
        Ok(Self { title: title.to_owned(), html, ..Self::default() })
    }
}

/// Renders a template.
pub(crate) fn render_template(template: &impl Template) -> Result<String, HttpError> {
    template
        .render()
        .map_err(|error| HttpError::internal(format!("a page was not rendered: {error}")))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use futures::future::{join_all, ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn viewers_share_a_page_until_something_changes() {
        let renders = PageCache::default();
        let count = AtomicU32::new(0);
        let get = |key: &str, change| {
            renders.get_or_render(key.to_owned(), change, async {
                tokio::task::yield_now().await;
                count.fetch_add(1, Ordering::Relaxed);
                Ok(Arc::default())
            })
        };

        join_all((0..20).map(|_| get("now", 1))).await;
        assert_eq!(count.load(Ordering::Relaxed), 1);

        for (key, change, expected) in [("tasks", 1, 2), ("now", 2, 3), ("now", 2, 3)] {
            get(key, change).await.unwrap();
            assert_eq!(count.load(Ordering::Relaxed), expected);
        }

        tokio::time::advance(CACHED_PAGE_AGE_MAX).await;
        get("now", 2).await.unwrap();
        assert_eq!(count.load(Ordering::Relaxed), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn overload_serves_last_good_page_with_its_age() {
        let renders = PageCache::default();
        let get =
            |change, rendered| renders.get_or_render("now".to_owned(), change, ready(rendered));
        let overloaded = || Err(HttpError::new(FailureKind::Overloaded, "too many requests"));
        assert!(get(1, overloaded()).await.is_err());

        let good = PageContent { html: Html("rows".to_owned()), ..PageContent::default() };
        get(2, Ok(Arc::new(good))).await.unwrap();
        for (change, age) in [(3, "5 s"), (4, "10 s")] {
            tokio::time::advance(Duration::from_secs(5)).await;
            let page = get(change, overloaded()).await.unwrap();
            assert_eq!((page.html.0.as_str(), page.retry_after_s), ("rows", Some(1)));
            let expected = format!("Too many requests at the moment. This page is {age} old.");
            assert_eq!(page.warning, expected);
        }
    }
}
