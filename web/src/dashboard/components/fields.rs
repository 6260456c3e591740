//! Fields of queries and forms.

use axum::http::Uri;

/// Pairs of name and value, in order. A name can occur several times.
#[derive(Clone, Default, Debug)]
pub(crate) struct Fields(Vec<(String, String)>);

impl Fields {
    /// Reads a query, or the body of a form.
    pub(crate) fn parse(encoded: &[u8]) -> Self {
        Self(form_urlencoded::parse(encoded).into_owned().collect())
    }

    /// Reads the query of a URL.
    pub(crate) fn from_query(uri: &Uri) -> Self {
        Self::parse(uri.query().unwrap_or_default().as_bytes())
    }

    /// Returns the first value of a field, trimmed; an empty string if the field is absent.
    pub(crate) fn get(&self, name: &str) -> &str {
        let pair = self.0.iter().find(|(key, _)| key == name);
        pair.map_or("", |(_, text)| text.trim())
    }

    /// Whether a field has a value that is not blank.
    pub(crate) fn has(&self, name: &str) -> bool {
        !self.get(name).is_empty()
    }

    /// Returns the first value of a field, unless it is blank.
    pub(crate) fn optional(&self, name: &str) -> Option<String> {
        self.has(name).then(|| self.get(name).to_owned())
    }

    /// Returns all values of a field.
    pub(crate) fn get_all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.iter().filter(move |(key, _)| *key == name).map(|(_, text)| text)
    }

    /// Returns a copy in which a field has a new value. An empty value removes the field.
    pub(crate) fn with(&self, name: &str, text: &str) -> Self {
        let mut fields = self.clone();
        fields.0.retain(|(key, _)| key != name);
        if !text.is_empty() {
            fields.0.push((name.to_owned(), text.to_owned()));
        }
        fields
    }

    /// Returns the pairs.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, text)| (name.as_str(), text.as_str()))
    }

    /// Encodes the fields as a query string, omitting empty values.
    pub(crate) fn to_query(&self) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(self.iter().filter(|(_, text)| !text.is_empty()));
        query.finish()
    }

    /// Returns a URL that consists of `path` and these fields as its query string.
    pub(crate) fn to_url(&self, path: &str) -> String {
        let query = self.to_query();
        if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_keep_the_other_fields() {
        let fields = Fields::parse(b"q=a+b%26&item=1&item=2&empty=");
        assert_eq!(fields.get("q"), "a b&");
        assert_eq!(fields.get_all("item").collect::<Vec<_>>(), ["1", "2"]);
        assert_eq!((fields.get("none"), fields.get("empty")), ("", ""));
        assert_eq!(fields.with("item", "3").to_url("tasks"), "tasks?q=a+b%26&item=3");
        assert_eq!(fields.with("item", "").with("q", "").to_url("tasks"), "tasks");
    }
}
