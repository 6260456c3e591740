//! Sorts lists by a column. Only the items in a single reply from the node are sorted, so the cost
//! does not grow with the number of tasks.
//!
//! A list is paged on two levels. The parameter `cursor` selects a reply of the node, which can
//! hold more items than a page. The parameter `skip` selects a page within that reply, after
//! sorting.

use super::fields::Fields;
use super::format::{Html, link};

/// Number of table rows on one page.
pub(crate) const ROWS_PER_PAGE: u32 = 50;

/// Returns a link that continues a list at `cursor`, or nothing at the end of the list.
pub(crate) fn cursor_link(query: &Fields, path: &str, cursor: &str, text: &str) -> Html {
    if cursor.is_empty() {
        return Html::default();
    }

    let url = query.with("cursor", cursor).to_url(path);
    Html(link(&url, text))
}

/// The sort order and page that a URL's query asks for, such as `sort=-last&skip=50`.
pub(crate) struct Sorting {
    path: &'static str,
    query: Fields,
    /// The column to sort by; empty to keep the order of the node's reply.
    pub(crate) column: String,
    is_descending: bool,
}

impl Sorting {
    pub(crate) fn new(path: &'static str, query: &Fields) -> Self {
        let sort = query.get("sort");
        Self {
            path,
            query: query.clone(),
            column: sort.trim_start_matches('-').to_owned(),
            is_descending: sort.starts_with('-'),
        }
    }

    /// Returns a sortable column header as HTML. `first_sort` is the `sort` value that the first
    /// click selects, such as `-last`. Each further click reverses the order.
    pub(crate) fn head(&self, first_sort: &str, label: &str) -> Html {
        let column = first_sort.trim_start_matches('-');
        let (order, next_sort) = if self.column != column {
            ("none", first_sort.to_owned())
        } else if self.is_descending {
            ("descending", column.to_owned())
        } else {
            ("ascending", format!("-{column}"))
        };

        let query = self.query.with("sort", &next_sort).with("skip", "").with("cursor", "");
        let sort_link = link(&query.to_url(self.path), label);
        Html(format!("<th aria-sort=\"{order}\">{sort_link}</th>"))
    }

    /// Returns the URL for the first, unsorted page of the list, with the filter `field` set to
    /// `value`.
    pub(crate) fn tab_url(&self, field: &str, value: &str) -> String {
        let first_page =
            self.query.with("cursor", "").with("skip", "").with("reason", "").with("sort", "");
        first_page.with(field, value).to_url(self.path)
    }

    /// Sorts `items` by `key`. Items whose key is `None` come last, in both ascending and
    /// descending order.
    pub(crate) fn sort<T, K: Ord>(&self, items: &mut [T], key: impl Fn(&T) -> Option<K>) {
        items.sort_by(|a, b| match (key(a), key(b)) {
            (Some(a), Some(b)) if self.is_descending => b.cmp(&a),
            (Some(a), Some(b)) => a.cmp(&b),
            (a, b) => a.is_none().cmp(&b.is_none()),
        });
    }

    /// Returns the items for the requested page, and HTML links to the previous and next page.
    /// After the last of `items`, the next link uses `cursor` to fetch more from the node.
    pub(crate) fn page<'a, T>(&self, items: &'a [T], cursor: &str) -> (&'a [T], Html) {
        let rows = ROWS_PER_PAGE as usize;
        let first = self.query.get("skip").parse().unwrap_or(0).min(items.len());
        let end = items.len().min(first + rows);

        let page_url = |skip: usize| self.query.with("skip", &skip.to_string()).to_url(self.path);
        let mut links = String::new();
        if first > 0 {
            let previous_url = page_url(first.saturating_sub(rows));
            links += &link(&previous_url, "Previous page");
        }
        if end < items.len() {
            links += &link(&page_url(end), "Next page");
        } else {
            // A short page with a cursor means that the node stopped scanning before it had found
            // enough matches.
            let label = if items.len() < rows { "Continue the search" } else { "Next page" };
            let query = self.query.with("skip", "");
            let Html(next_link) = cursor_link(&query, self.path, cursor, label);
            links += &next_link;
        }

        (&items[first..end], Html(links))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_sorted_across_pages_and_missing_values_come_last() {
        let mut items: Vec<Option<u32>> = [None].into_iter().chain((0..52).map(Some)).collect();
        let mut page = |query: &str| {
            let sorting = Sorting::new("tasks", &Fields::parse(query.as_bytes()));
            sorting.sort(&mut items, |item| *item);
            sorting.page(&items, "").0.to_vec()
        };
        assert_eq!(page("sort=-last&skip=50"), [Some(1), Some(0), None]);
        assert_eq!(page("sort=last&skip=50"), [Some(50), Some(51), None]);
        assert_eq!(page("skip=18446744073709551615"), []);
    }
}
