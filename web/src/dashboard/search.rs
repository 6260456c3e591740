//! Search queries for tasks: `backup team=ops namespace:shop worker:w1`.

use std::collections::BTreeMap;

/// A search, taken apart. All parts must match.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Search {
    /// Part of a name.
    pub(super) text: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) namespace: Option<String>,
    pub(super) worker: String,
}

impl Search {
    /// Reads a search. Every text is valid.
    pub(super) fn parse(text: &str) -> Self {
        let mut search = Self::default();
        let mut words = Vec::new();
        for word in text.split_whitespace() {
            if let Some(namespace) = word.strip_prefix("namespace:") {
                search.namespace = Some(namespace.to_owned());
            } else if let Some(worker) = word.strip_prefix("worker:") {
                search.worker = worker.to_owned();
            } else if let Some((label, value)) = word.split_once('=').filter(|(label, _)| !label.is_empty()) {
                search.labels.insert(label.to_owned(), value.to_owned());
            } else {
                words.push(word);
            }
        }
        search.text = words.join(" ");
        search
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_splits_into_text_labels_namespace_and_worker() {
        let search = Search::parse("  nightly  backup team=ops a= namespace:shop worker:w1 =x ");
        let labels = [("team", "ops"), ("a", "")].map(|(label, value)| (label.to_owned(), value.to_owned()));
        let expected = Search {
            text: "nightly backup =x".to_owned(),
            labels: labels.into(),
            namespace: Some("shop".to_owned()),
            worker: "w1".to_owned(),
        };
        assert_eq!(search, expected);
        assert_eq!(Search::parse(""), Search::default());
    }
}
