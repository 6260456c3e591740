//! Answers: JSON documents and pages of them.

use super::route::{HandlerResult, ParsedRequest, ResponseKind};
use crate::problem::Problem;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use sched_proto::v1::FailureKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Answers with a document, in one line.
pub(super) fn json_response<T: Serialize>(value: &T) -> Response {
    json_response_with_status(StatusCode::OK, value)
}

/// Answers with a document and a status.
pub(super) fn json_response_with_status<T: Serialize>(status: StatusCode, value: &T) -> Response {
    // Documents have only texts as keys, so they can always be written.
    (status, encoded_json_response(serde_json::to_vec(value).unwrap_or_default())).into_response()
}

/// Answers with a document that is written already.
pub(super) fn encoded_json_response(mut body: Vec<u8>) -> Response {
    body.push(b'\n');
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Adds the generation of an object as its `ETag`. An object that is gone has none.
pub(super) fn with_generation_etag(mut response: Response, generation: u64) -> Response {
    if generation > 0
        && let Ok(tag) = HeaderValue::try_from(format!("\"{generation}\""))
    {
        response.headers_mut().insert(header::ETAG, tag);
    }
    response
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

/// Answers with a page of documents, under the name that the route states. `cursor` is empty for the last one.
pub(super) fn page_response<T: Serialize>(
    input: &ParsedRequest,
    items: impl IntoIterator<Item = T>,
    cursor: &str,
) -> HandlerResult {
    let ResponseKind::Page(name, _) = input.route.output else {
        return Err(Problem::new(FailureKind::Internal, "the route has no pages"));
    };
    let items: Vec<T> = items.into_iter().collect();
    let next = (!cursor.is_empty()).then_some(cursor);
    let mut page = Map::new();
    page.insert(name.to_owned(), serde_json::to_value(items).unwrap_or_default());
    page.insert("next_cursor".to_owned(), next.map_or(Value::Null, Value::from));
    let mut response = json_response(&page);
    let link = next.and_then(|cursor| HeaderValue::try_from(next_page_link(input.parts.uri.query(), cursor)).ok());
    if let Some(link) = link {
        response.headers_mut().insert(header::LINK, link);
    }
    Ok(response)
}

/// Returns a link to the next page. It is relative, so that it works behind any path prefix.
fn next_page_link(query: Option<&str>, cursor: &str) -> String {
    let mut next = form_urlencoded::Serializer::new(String::new());
    let parameters = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
    next.extend_pairs(parameters.filter(|(name, _)| name != "cursor"));
    next.append_pair("cursor", cursor);
    format!("<?{}>; rel=\"next\"", next.finish())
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
