//! Responses: JSON documents, and pages of lists.

use axum::http::header;
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::route::{HandlerResult, ParsedRequest, ResponseKind};
use crate::error::HttpError;

/// Responds with a value as one line of JSON.
pub(super) fn json_response<T: Serialize>(value: &T) -> Response {
    // All keys of these documents are strings, so serializing cannot fail.
    encoded_json_response(serde_json::to_vec(value).unwrap_or_default())
}

/// Responds with JSON that is already serialized.
pub(super) fn encoded_json_response(mut body: Vec<u8>) -> Response {
    body.push(b'\n');
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Sets the `ETag` header to an object's generation (version number). Sets no header for generation
/// 0, which means that the object no longer exists.
pub(super) fn with_generation_etag(response: Response, generation: u64) -> Response {
    if generation == 0 {
        return response;
    }
    let etag = format!("\"{generation}\"");
    ([(header::ETAG, etag)], response).into_response()
}

/// The page of a list that a request asks for.
#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
pub(super) struct Page {
    /// Maximum number of entries: at most 1000; 100 by default
    #[schemars(range(max = 1000))]
    pub(super) limit: u32,
    /// The `next_cursor` of the previous page
    pub(super) cursor: String,
}

/// The cursor of a last page, or of a list that is sent whole. The node's replies use the empty
/// string in the same way.
pub(super) const NO_NEXT_PAGE: &str = "";

/// Responds with one page of a list, under the JSON key that the route declares. `cursor` is where
/// the next page begins, or [`NO_NEXT_PAGE`].
pub(super) fn page_response<T: Serialize>(
    input: &ParsedRequest,
    items: Vec<T>,
    cursor: &str,
) -> HandlerResult {
    let ResponseKind::Page(name, _) = input.route.output else {
        return Err(HttpError::internal("the route has no pages"));
    };

    let next_cursor = if cursor.is_empty() { None } else { Some(cursor) };
    let page = serde_json::json!({
        name: serde_json::to_value(items).unwrap_or_default(),
        "next_cursor": next_cursor,
    });

    let query = input.parts.uri.query();
    let link = next_cursor.map(|cursor| [(header::LINK, next_page_link(query, cursor))]);
    Ok((link, json_response(&page)).into_response())
}

/// Returns a link to the next page. It is relative, so that it works behind any path prefix.
fn next_page_link(query: Option<&str>, cursor: &str) -> String {
    let parameters = form_urlencoded::parse(query.unwrap_or_default().as_bytes());

    let mut next_query = form_urlencoded::Serializer::new(String::new());
    next_query.extend_pairs(parameters.filter(|(name, _)| name != "cursor"));
    next_query.append_pair("cursor", cursor);
    format!("<?{}>; rel=\"next\"", next_query.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_page_has_the_same_filter() {
        let expected = "<?state=failed&label=a%3Db%3Ec&cursor=7>; rel=\"next\"";
        assert_eq!(next_page_link(Some("state=failed&cursor=3&label=a%3Db>c"), "7"), expected);
        assert_eq!(next_page_link(None, "7"), "<?cursor=7>; rel=\"next\"");
    }
}
