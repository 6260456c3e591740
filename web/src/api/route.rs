//! Defines an API route, and parses an HTTP request into the input for the route's handler.
//!
//! A [`Route`] declares what a request may contain: its query parameters, its kind of body, and
//! whether it takes preconditions. [`Route::handle_request`] takes every request through these
//! steps:
//!
//! 1. Read or generate the idempotency key ([`super::key`]), unless the request is a GET.
//! 2. Authenticate the caller. This comes before the body is read, so that a stranger cannot make
//!    the node hold or parse one.
//! 3. Read the path parameter, the query and the precondition. A *precondition* is an `If-Match` or
//!    `If-None-Match` header. It refers to the object's *generation*, a version number that
//!    responses carry as `ETag`.
//! 4. Read the body. Parsed values can take far more memory than their text, so an estimate is
//!    reserved before parsing. A body of an `Unparsed` kind stays bytes, for the handler to parse.
//! 5. Call the handler with the [`ParsedRequest`], and add the headers that all responses share.

use std::error::Error;
use std::sync::Arc;

use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::extract::{FromRequestParts, RawPathParams, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use http_body_util::LengthLimitError;
use parking_lot::Mutex;
use sched_core::access::Principal;
use sched_core::api_method::ApiMethod;
use sched_core::ids::{RunId, TaskRef};
use sched_core::text::truncate_for_message;
use sched_core::{Rejection, Timestamp};
use sched_document::Document;
use sched_document::request::RequestScope;
use sched_proto::convert::to_wire;
use sched_proto::limits::MESSAGE_BYTES_MAX;
use sched_proto::metadata::LEADER_ADDRESS_KEY;
use sched_proto::rpc::UnaryRpc;
use sched_proto::v1;
use schemars::{JsonSchema, SchemaGenerator};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tokio::sync::OwnedSemaphorePermit;

use super::key::{IDEMPOTENCY_KEY, IdempotencyKey};
use super::schema::Schema;
use crate::backend::{
    BODY_MEMORY_BYTES_MAX, Backend, InProcessTransport, run_blocking_with_result,
};
use crate::error::HttpError;

/// Upper estimate of the memory for one parsed JSON or YAML value, not counting the contents of
/// strings.
const PARSED_VALUE_BYTES_MAX: usize = 320;

/// Estimate of the memory that each byte of a body takes, in addition to that of the values.
const MEMORY_PER_BODY_BYTE: usize = 4;

/// JSON bodies up to this size are parsed on the current thread, which is faster than waking
/// another thread.
const INLINE_PARSE_BYTES_MAX: usize = 4096;

/// Like [`INLINE_PARSE_BYTES_MAX`], but for a body that is deserialized directly into a struct.
/// That is much faster, so the limit is higher.
pub(super) const INLINE_STRUCT_BYTES_MAX: usize = 64 * 1024;

/// Result of a handler.
pub(super) type HandlerResult = Result<Response, HttpError>;

/// Produces the response to a parsed request.
type Handler = Box<dyn Fn(ParsedRequest) -> HandlerFuture + Send + Sync>;
type HandlerFuture = BoxFuture<'static, HandlerResult>;

/// Returns the schema of a body.
type SchemaFn = fn(&mut SchemaGenerator) -> schemars::Schema;

/// Declares a route that has a handler function. The arguments are, in order: the HTTP method, the
/// path, the gRPC methods that the handler uses, the handler, the response type, and a summary. The
/// handler's name may be followed by a list of structs, as in `(query: A, body: B)`. These structs
/// are parsed from the request and passed to the handler.
macro_rules! route {
    (
        $method:ident $path:literal [$($api_method:ident),*]
        $handler:ident $(($($source:ident: $request:ty),+))? => $response:ty,
        $summary:literal
    ) => {
        Route::new(
            axum::http::Method::$method,
            $path,
            &[$(sched_core::api_method::ApiMethod::$api_method),*],
            $summary,
        )
        .with_handler::<$response>(|input| {
            Box::pin(async move { $handler(&input $($(, input.$source::<$request>()?)+)?).await })
        })
        $($(.$source::<$request>())+)?
    };
}
pub(super) use route;

/// Name of the namespace parameter, which many routes share.
const NAMESPACE: &str = "namespace";

/// Help text for the `namespace` parameter on routes that use it to resolve the names in a request.
pub(super) const NAMESPACE_OF_NAMES: &str = "Namespace of names; `default` by default";

/// Help text for the `namespace` parameter on routes that use it to filter a list.
pub(super) const NAMESPACE_FILTER: &str = "Only this namespace";

/// Help text for the `namespace` parameter on routes that use it either to filter a list or to
/// resolve the name in the `task` parameter.
pub(super) const NAMESPACE_OF_TASKS: &str =
    "Only this namespace; with a name in `task`, the namespace of that name";

/// The declaration of a route. It is used to build the router, to generate the OpenAPI document,
/// and to validate requests.
pub(super) struct Route {
    pub(super) method: Method,
    /// Path without the prefix `/v1`.
    pub(super) path: &'static str,
    /// The gRPC methods that the route uses.
    pub(super) api_methods: &'static [ApiMethod],
    pub(super) summary: &'static str,

    /// Schema of the query parameters.
    pub(super) query: Schema,
    /// Schema of the body's fields, if the body is parsed into a request struct.
    pub(super) fields: Schema,
    pub(super) body: BodyKind,
    /// Whether the route supports `If-Match`, which is compared with the stored object's generation
    /// (version number).
    pub(super) has_preconditions: bool,

    pub(super) output: ResponseKind,
    pub(super) handler: Handler,
}

/// Content of a request's body.
#[derive(Clone, Debug)]
pub(super) enum BodyKind {
    Nothing,
    /// A JSON object with the fields of a request struct.
    Fields,
    /// A JSON object that the handler parses itself. No memory is reserved for parsing, because the
    /// resulting struct has a bounded size.
    Unparsed,
    /// A list of such objects, with at least one.
    UnparsedList {
        items_max: usize,
    },
    /// One task document.
    Task,
    /// A list of task documents.
    Tasks,
    /// A list of task documents that may be empty.
    TaskSet,
    /// A merge patch of a task document.
    Patch,
    /// Settings and their values.
    Settings,
}

/// Content of a response.
#[derive(Clone, Copy)]
pub(super) enum ResponseKind {
    /// A single JSON document.
    One(SchemaFn),
    /// One page of a list of documents. The string is the JSON key under which the list appears.
    Page(&'static str, SchemaFn),
    /// Text with this content type.
    Text(&'static str),
}

impl Route {
    /// Creates a route without a body. It has no query parameters, except `namespace` if the path
    /// contains `{task}`.
    pub(super) fn new(
        method: Method,
        path: &'static str,
        api_methods: &'static [ApiMethod],
        summary: &'static str,
    ) -> Self {
        let route = Self {
            method,
            path,
            api_methods,
            summary,
            query: Schema::default(),
            fields: Schema::default(),
            body: BodyKind::Nothing,
            has_preconditions: false,
            output: ResponseKind::One(SchemaGenerator::subschema_for::<()>),
            // A placeholder, until `with_handler` sets the handler and the type of its response.
            handler: Box::new(|_| {
                Box::pin(async { Ok(StatusCode::NOT_IMPLEMENTED.into_response()) })
            }),
        };

        if path.contains("{task}") {
            route.with_namespace_parameter(NAMESPACE_OF_NAMES)
        } else {
            route
        }
    }

    /// Sets the handler, which responds with a document of the type `T`.
    pub(super) fn with_handler<T: JsonSchema>(
        self,
        handler: impl Fn(ParsedRequest) -> HandlerFuture + Send + Sync + 'static,
    ) -> Self {
        Self {
            handler: Box::new(handler),
            output: ResponseKind::One(SchemaGenerator::subschema_for::<T>),
            ..self
        }
    }

    /// Adds the fields of the struct `T` as query parameters. Skips fields that are already path
    /// parameters.
    pub(super) fn query<T: JsonSchema>(mut self) -> Self {
        self.query.add::<T>();
        self.query.fields.retain(|name, _| !self.path.contains(&format!("{{{name}}}")));
        self
    }

    /// Adds the parameter `namespace`.
    pub(super) fn with_namespace_parameter(mut self, help: &str) -> Self {
        let field = serde_json::json!({ "type": "string", "description": help });
        self.query.fields.insert(NAMESPACE.to_owned(), field);
        self
    }

    /// Declares that the body is a JSON object with the fields of the struct `T`.
    pub(super) fn body<T: JsonSchema>(mut self) -> Self {
        self.fields.add::<T>();
        self.with_body_kind(BodyKind::Fields)
    }

    pub(super) fn with_body_kind(self, body: BodyKind) -> Self {
        Self { body, ..self }
    }

    pub(super) fn with_preconditions(self) -> Self {
        Self { has_preconditions: true, ..self }
    }

    /// Declares the response to be a page of a list, with the items under the JSON key `name`.
    pub(super) fn with_paged_response(mut self, name: &'static str) -> Self {
        if let ResponseKind::One(schema) = self.output {
            self.output = ResponseKind::Page(name, schema);
        }
        self
    }

    /// Declares the response to be text instead of JSON.
    pub(super) fn with_text_response(self, content_type: &'static str) -> Self {
        Self { output: ResponseKind::Text(content_type), ..self }
    }

    /// Whether the route changes state.
    pub(super) fn is_mutating(&self) -> bool {
        self.method != Method::GET
    }

    /// Whether a path belongs to this route. A name in braces matches any non-empty segment.
    pub(super) fn matches_path(&self, path: &str) -> bool {
        let patterns = self.path.split('/');
        let segments = path.split('/');
        if patterns.clone().count() != segments.clone().count() {
            return false;
        }

        patterns.zip(segments).all(|(pattern, segment)| {
            if pattern.starts_with('{') { !segment.is_empty() } else { pattern == segment }
        })
    }

    /// Parses a request, runs the handler, and adds the headers that all responses share.
    pub(super) async fn handle_request(
        &'static self,
        node: Arc<dyn Backend>,
        request: Request,
    ) -> Response {
        let now = node.now();
        let key = if self.is_mutating() {
            match IdempotencyKey::from_headers(request.headers(), now) {
                Ok(key) => Some(key),
                Err(error) => return error.into_response(),
            }
        } else {
            None
        };
        let key_header = key
            .as_ref()
            .and_then(IdempotencyKey::to_header_value)
            .map(|value| [(IDEMPOTENCY_KEY, value)]);

        let response = match self.parse_request(node.clone(), request, key, now).await {
            Ok(input) => (self.handler)(input).await,
            Err(error) => Err(error),
        };

        let leader_header = node
            .leader_address()
            .and_then(|address| HeaderValue::try_from(address).ok())
            .map(|value| [(LEADER_ADDRESS_KEY, value)]);
        let fixed_headers =
            [(header::CACHE_CONTROL, "no-store"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
        (key_header, leader_header, fixed_headers, response).into_response()
    }

    /// Authenticates the caller, and then reads the path, query, preconditions and body.
    async fn parse_request(
        &'static self,
        node: Arc<dyn Backend>,
        request: Request,
        key: Option<IdempotencyKey>,
        now: Timestamp,
    ) -> Result<ParsedRequest, HttpError> {
        let (mut parts, body) = request.into_parts();
        let access = node.authenticate(&parts, self.api_methods).await?;

        let path_params = RawPathParams::from_request_parts(&mut parts, &())
            .await
            .map_err(|error| HttpError::malformed("path", error.to_string()))?;
        let path_param =
            path_params.iter().next().map(|(_, text)| text.to_owned()).unwrap_or_default();
        let query = self.query.read_query(parts.uri.query().unwrap_or_default())?;
        let condition = Precondition::from_request(&parts, self.has_preconditions)?;

        let mut input = ParsedRequest {
            node: node.clone(),
            path_param,
            route: self,
            query,
            fields: Map::new(),
            documents: Mutex::default(),
            unparsed: Mutex::default(),
            key: key.unwrap_or(IdempotencyKey::Given(String::new())),
            condition,
            principal: access.principal,
            now,
            parts,
            memory: None,
        };

        match self.body {
            BodyKind::Nothing if body.is_end_stream() => Ok(input),
            BodyKind::Unparsed | BodyKind::UnparsedList { .. } => {
                let bytes = read_body(&input.parts, body).await?;
                input.unparsed = Mutex::new(bytes);
                Ok(input)
            }
            _ => {
                let bytes = read_body(&input.parts, body).await?;
                input.with_parsed_body(&*node, bytes).await
            }
        }
    }
}

/// Estimates the memory for a body and the values parsed from it. Rejects the body if that is more
/// than one request may take.
fn estimate_body_memory(body: &[u8], is_json: bool) -> Result<usize, HttpError> {
    // Estimate the number of values by counting the bytes that can come before a value, such as `[`
    // and `,`. In YAML, these bytes also include `-`, `?`, CR, and the last bytes of the Unicode
    // line breaks NEL, LS and PS.
    let marks: &[u8] = if is_json { b"{[,\n" } else { b"{[,\n\r-?\x85\xa8\xa9" };
    let value_count = body.iter().filter(|byte| marks.contains(byte)).count();
    let memory = MEMORY_PER_BODY_BYTE * body.len() + PARSED_VALUE_BYTES_MAX * value_count;

    if memory > BODY_MEMORY_BYTES_MAX {
        let message = format!(
            "has about {value_count} values and lines, which is too many; send several requests"
        );
        return Err(body_too_large_error(message));
    }
    Ok(memory)
}

/// Reads a request body. The node's server limits how long this may take and how much memory it may
/// use.
async fn read_body(parts: &Parts, body: Body) -> Result<Bytes, HttpError> {
    let too_large = || {
        body_too_large_error(format!(
            "is larger than {MESSAGE_BYTES_MAX} bytes; send several requests, or smaller values"
        ))
    };

    if content_length(parts).is_some_and(|length| length > MESSAGE_BYTES_MAX) {
        return Err(too_large());
    }

    to_bytes(body, MESSAGE_BYTES_MAX).await.map_err(|error| match error.source() {
        Some(source) if source.is::<LengthLimitError>() => too_large(),
        _ => HttpError::malformed("body", format!("did not arrive: {error}"))
            .with_status(StatusCode::REQUEST_TIMEOUT),
    })
}

fn body_too_large_error(message: String) -> HttpError {
    HttpError::malformed("body", message).with_status(StatusCode::PAYLOAD_TOO_LARGE)
}

/// Returns the value of `Content-Length`, if the header is present and valid.
fn content_length(parts: &Parts) -> Option<usize> {
    let value = parts.headers.get(header::CONTENT_LENGTH)?;
    value.to_str().ok()?.parse().ok()
}

/// Returns the request's content type, without parameters such as `charset`. Defaults to JSON if
/// the header is missing.
fn content_type(parts: &Parts) -> &str {
    let Some(value) = parts.headers.get(header::CONTENT_TYPE) else {
        return "application/json";
    };
    let text = value.to_str().unwrap_or_default();
    text.split(';').next().unwrap_or_default().trim()
}

fn is_json(kind: &str) -> bool {
    kind.eq_ignore_ascii_case("application/json") || kind.to_ascii_lowercase().ends_with("+json")
}

fn content_type_error(kind: &str, expected: &str) -> HttpError {
    let message = format!(
        "{:?} is not accepted; expected {expected}, for example with `curl --json`",
        truncate_for_message(kind)
    );
    HttpError::malformed("Content-Type", message).with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE)
}

fn check_json_type(parts: &Parts) -> Result<(), HttpError> {
    match content_type(parts) {
        kind if is_json(kind) => Ok(()),
        kind => Err(content_type_error(kind, "application/json")),
    }
}

/// Converts the error of a body: invalid JSON is malformed, and a wrong field is a rejection.
fn parse_error(error: sched_document::ParseError) -> HttpError {
    if error.is_malformed {
        return HttpError::malformed("body", format!("is not JSON: {}", error.problem));
    }
    let field = if error.field.is_empty() { "body" } else { &error.field };
    Rejection::invalid(field, error.problem).into()
}

fn parse_json_object(parts: &Parts, bytes: &[u8]) -> Result<Map<String, Value>, HttpError> {
    check_json_type(parts)?;
    match serde_json::from_slice(bytes) {
        Ok(Value::Object(fields)) => Ok(fields),
        Ok(_) => {
            let message = "is not a JSON object; expected for example {}";
            Err(Rejection::invalid("body", message).into())
        }
        Err(error) => Err(HttpError::malformed("body", format!("is not JSON: {error}"))),
    }
}

/// Reads task documents, as JSON or YAML.
fn parse_documents(parts: &Parts, bytes: &[u8]) -> Result<Vec<Document>, HttpError> {
    let kind = content_type(parts);
    if is_json(kind) {
        return sched_document::parse(bytes).map_err(parse_error);
    }
    if !["application/yaml", "application/x-yaml", "text/yaml"].contains(&kind) {
        return Err(content_type_error(kind, "application/json or application/yaml"));
    }

    let text = std::str::from_utf8(bytes)
        .map_err(|error| HttpError::malformed("body", error.to_string()))?;
    sched_document::read_without_aliases("body.yaml", text)
        .map_err(|message| Rejection::invalid("body", message).into())
}

/// A condition that the stored object must meet for a change to be applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Precondition {
    None,
    /// `If-Match: "7"`: the object must have this generation (version number).
    Generation(u64),
    /// `If-Match: *`: the object must exist.
    Exists,
    /// `If-None-Match: *`: the object must not exist.
    Absent,
}

impl Precondition {
    /// Reads the headers `If-Match` and `If-None-Match`. A GET request ignores them, and any other
    /// request is rejected unless its route supports them.
    fn from_request(parts: &Parts, is_supported: bool) -> Result<Self, HttpError> {
        let if_match = parts.headers.get(header::IF_MATCH).map(header_text);
        let if_none_match = parts.headers.get(header::IF_NONE_MATCH).map(header_text);

        let has_condition = if_match.is_some() || if_none_match.is_some();
        if parts.method == Method::GET || !has_condition {
            return Ok(Self::None);
        }
        if !is_supported {
            return Err(HttpError::malformed("If-Match", "this request compares no generations"));
        }

        match (if_match, if_none_match) {
            (Some("*"), None) => Ok(Self::Exists),
            (None, Some("*")) => Ok(Self::Absent),
            (Some(etag), None) => match etag.trim_matches('"').parse::<u64>() {
                // Reject 0, because generations begin at 1.
                Ok(generation) if generation > 0 => Ok(Self::Generation(generation)),
                _ => {
                    let message = "expected the ETag of an answer, for example \"7\", or *";
                    Err(Rejection::invalid("If-Match", message).into())
                }
            },
            _ => Err(Rejection::invalid("If-None-Match", "expected *, without If-Match").into()),
        }
    }

    /// Returns the generation (version number) that the stored object must have. The value 0 means
    /// that the object must not exist.
    ///
    /// # Errors
    /// Fails for `If-Match: *`, because that condition cannot be expressed as a generation.
    pub(super) fn generation(self) -> Result<Option<u64>, HttpError> {
        match self {
            Self::None => Ok(None),
            Self::Generation(generation) => Ok(Some(generation)),
            Self::Absent => Ok(Some(0)),
            Self::Exists => {
                let message =
                    "* is not accepted here; expected the ETag of an answer, for example \"7\"";
                Err(Rejection::invalid("If-Match", message).into())
            }
        }
    }
}

/// Returns a header's value without surrounding spaces, or an empty string if it is not ASCII text.
fn header_text(value: &HeaderValue) -> &str {
    value.to_str().unwrap_or_default().trim()
}

/// A request whose parameters and body were read.
pub(super) struct ParsedRequest {
    pub(super) node: Arc<dyn Backend>,
    pub(super) parts: Parts,
    /// Value of the route's path parameter, such as a task name. A route has at most one path
    /// parameter. The string is empty if the route has none.
    pub(super) path_param: String,
    pub(super) route: &'static Route,
    pub(super) query: Map<String, Value>,

    /// The body, if it is a JSON object.
    pub(super) fields: Map<String, Value>,
    /// The body, if it consists of task documents.
    documents: Mutex<Vec<Document>>,
    /// The body, if the handler parses it itself.
    unparsed: Mutex<Bytes>,

    /// Idempotency key; empty for requests that only read.
    pub(super) key: IdempotencyKey,
    pub(super) condition: Precondition,
    /// The caller.
    pub(super) principal: Principal,
    /// Arrival time of the request, by this node's clock.
    pub(super) now: Timestamp,
    /// Keeps the memory for the parsed body reserved until the request is dropped.
    memory: Option<OwnedSemaphorePermit>,
}

impl ParsedRequest {
    /// Reserves memory for the body, and parses it. Only small JSON is parsed on this thread.
    async fn with_parsed_body(
        mut self,
        node: &dyn Backend,
        bytes: Bytes,
    ) -> Result<Self, HttpError> {
        let is_json = is_json(content_type(&self.parts));
        let memory = estimate_body_memory(&bytes, is_json)?;

        // Reserve memory only if the route takes a body. Other routes parse nothing, and a request
        // that waits for a long time would withhold the memory from other requests.
        if !matches!(self.route.body, BodyKind::Nothing) {
            self.memory = Some(node.reserve_memory(memory)?);
        }

        let is_quick = is_json && bytes.len() <= INLINE_PARSE_BYTES_MAX;
        let caller = self.principal;
        let parse = move || -> Result<Self, HttpError> {
            self.parse_body(&bytes)?;
            Ok(self)
        };
        if is_quick { parse() } else { run_blocking_with_result(node, caller, parse).await? }
    }

    /// Parses the body into `fields` or `documents`, depending on the kind of body that the route
    /// expects.
    fn parse_body(&mut self, bytes: &[u8]) -> Result<(), HttpError> {
        let is_empty = bytes.trim_ascii().is_empty();

        match self.route.body {
            BodyKind::Nothing => {
                // Many clients send `{}` with every POST. Compare the bytes, because no memory is
                // reserved for parsing this body.
                let visible_bytes = bytes.iter().filter(|byte| !byte.is_ascii_whitespace());
                if !is_empty && !visible_bytes.eq(b"{}") {
                    return Err(HttpError::malformed("body", "this request has no body"));
                }
            }
            BodyKind::Unparsed | BodyKind::UnparsedList { .. } => {}

            BodyKind::Fields => {
                // Treat an empty body as `{}`, so that a client that sets no fields can omit it.
                let object =
                    if is_empty { Map::new() } else { parse_json_object(&self.parts, bytes)? };
                self.fields = self.route.fields.check(object)?;
            }
            BodyKind::Patch | BodyKind::Settings => {
                self.fields = parse_json_object(&self.parts, bytes)?;
            }

            // Only a task set may be the empty list.
            BodyKind::TaskSet if serde_json::from_slice::<[(); 0]>(bytes).is_ok() => {}
            BodyKind::Task if is_json(content_type(&self.parts)) => {
                let document = sched_document::parse_one(bytes).map_err(parse_error)?;
                self.documents = Mutex::new(vec![document]);
            }
            BodyKind::Task | BodyKind::Tasks | BodyKind::TaskSet => {
                let documents = parse_documents(&self.parts, bytes)?;
                self.documents = Mutex::new(documents);
            }
        }
        Ok(())
    }

    /// Deserializes the query parameters into a struct that `Route::query` has declared.
    pub(super) fn query<T: DeserializeOwned>(&self) -> Result<T, HttpError> {
        self.route.query.deserialize(&self.query)
    }

    /// Deserializes the body's fields into a struct that `Route::body` has declared.
    pub(super) fn body<T: DeserializeOwned>(&self) -> Result<T, HttpError> {
        self.route.fields.deserialize(&self.fields)
    }

    /// Parses a body of the kind [`BodyKind::Unparsed`] or [`BodyKind::UnparsedList`]. The bytes
    /// are moved out of the request, so this works only once.
    pub(super) async fn take_body<T: Send + 'static>(
        &self,
        parse: fn(&[u8]) -> Result<T, sched_document::ParseError>,
    ) -> Result<T, HttpError> {
        check_json_type(&self.parts)?;

        let bytes = std::mem::take(&mut *self.unparsed.lock());
        let parsed = if bytes.len() <= INLINE_STRUCT_BYTES_MAX {
            parse(&bytes)
        } else {
            self.offload(move || parse(&bytes)).await?
        };
        parsed.map_err(parse_error)
    }

    /// Moves the body's task documents out of the request. A second call returns none.
    pub(super) fn take_documents(&self) -> Vec<Document> {
        std::mem::take(&mut self.documents.lock())
    }

    /// Runs expensive work, such as parsing a large body, on another thread.
    pub(super) async fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, HttpError> {
        run_blocking_with_result(&*self.node, self.principal, work).await
    }

    /// Sends a gRPC request. If the message needs a request key for deduplication and does not have
    /// one yet, the HTTP request's idempotency key is used, in the namespace `default`.
    pub(super) async fn call_grpc<R: UnaryRpc>(&self, request: R) -> Result<R::Reply, HttpError> {
        let default_namespace = "";
        let request = request.with_request_key(|| self.key.to_request_key(default_namespace));
        self.transport().unary(request).await
    }

    pub(super) fn transport(&self) -> InProcessTransport {
        InProcessTransport::new(&self.node, &self.parts)
    }

    /// Returns the task that the path names, in its gRPC form.
    pub(super) fn path_task(&self) -> v1::TaskRef {
        to_wire::task_ref(&self.task_ref_from_path())
    }

    /// Parses the run id in the URL path, for example `42:3`.
    pub(super) fn path_run(&self) -> Result<v1::RunId, HttpError> {
        match self.path_param.parse::<RunId>() {
            Ok(run) => Ok(to_wire::run_id(run)),
            Err(error) => Err(Rejection::invalid("run", error.to_string()).into()),
        }
    }

    /// Returns the namespace in which the request's names are resolved: the `namespace` query
    /// parameter, or else `default`.
    pub(super) fn namespace(&self) -> &str {
        self.request_scope().namespace.unwrap_or("default")
    }

    /// Returns the namespace and the current time, against which names and relative times are
    /// resolved.
    pub(super) fn request_scope(&self) -> RequestScope<'_> {
        RequestScope {
            namespace: self.query.get(NAMESPACE).and_then(Value::as_str),
            now: self.now,
            zone: None,
        }
    }

    /// Returns the task that the URL path refers to. A value that consists of digits is a task id,
    /// and any other value is a task name.
    pub(super) fn task_ref_from_path(&self) -> TaskRef {
        TaskRef::parse(&self.path_param, self.namespace())
    }
}

/// Parses a number that was sent as a string.
pub(super) fn parse_number(name: &str, text: &str) -> Result<u64, HttpError> {
    text.parse().map_err(|_| {
        let message = format!("{:?} is not a number, for example 7", truncate_for_message(text));
        Rejection::invalid(name, message).into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(method: Method, headers: &[(&str, &str)]) -> Parts {
        let mut request = Request::builder().method(method);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(Body::empty()).unwrap().into_parts().0
    }

    #[test]
    fn body_memory_estimate_counts_every_value_separator() {
        for (item, is_json) in
            [("1,", true), ("-\n", false), ("a:\r", false), ("- ", false), ("a:\u{2028}", false)]
        {
            let memory = estimate_body_memory(item.repeat(10).as_bytes(), is_json).unwrap();
            assert!(memory >= 10 * PARSED_VALUE_BYTES_MAX, "{item:?}: {memory}");
        }
    }

    #[test]
    fn if_match_headers_parse_to_generations() {
        let read = |headers: &[(&str, &str)]| {
            Precondition::from_request(&parts(Method::PUT, headers), true)
        };

        assert_eq!(read(&[]).unwrap(), Precondition::None);
        assert_eq!(read(&[("if-match", "\"7\"")]).unwrap(), Precondition::Generation(7));
        assert_eq!(read(&[("if-match", "*")]).unwrap(), Precondition::Exists);
        assert_eq!(read(&[("if-none-match", "*")]).unwrap(), Precondition::Absent);

        for wrong in [
            &[("if-match", "W/\"7\"")][..],
            // It would stand for an object that does not exist.
            &[("if-match", "\"0\"")],
            &[("if-none-match", "\"7\"")],
            &[("if-match", "\"7\""), ("if-none-match", "*")],
        ] {
            let status = read(wrong).unwrap_err().status;
            assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY, "{wrong:?}");
        }

        assert_eq!(Precondition::Absent.generation().unwrap(), Some(0));
        assert!(Precondition::Exists.generation().is_err());

        let put = parts(Method::PUT, &[("if-match", "\"7\"")]);
        assert!(Precondition::from_request(&put, false).is_err());
    }

    #[test]
    fn body_requires_json_or_yaml_content_type() {
        let read = |kind: Option<&str>, text: &str| {
            let headers = kind.map(|kind| ("content-type", kind));
            parse_documents(&parts(Method::POST, headers.as_slice()), text.as_bytes())
                .map(|documents| documents.len())
        };

        let json = r#"{"action":{"sample":"ok"}}"#;
        for kind in [
            None,
            Some("application/json"),
            Some("Application/JSON; charset=utf-8"),
            Some("application/x+json"),
        ] {
            assert_eq!(read(kind, json).unwrap(), 1, "{kind:?}");
        }
        assert_eq!(read(Some("application/yaml"), "action: {sample: ok}").unwrap(), 1);

        for kind in ["text/plain", "application/x-www-form-urlencoded", ""] {
            assert_eq!(read(Some(kind), json).unwrap_err().status.as_u16(), 415, "{kind}");
        }

        let repeated = read(Some("application/yaml"), "- &a {action: {sample: ok}}\n- *a");
        assert_eq!(repeated.unwrap_err().status.as_u16(), 422);
        assert_eq!(read(None, "{").unwrap_err().status.as_u16(), 400);
        let error = read(None, r#"{"policy":{"tries":"x"}}"#).unwrap_err();
        assert_eq!((error.status.as_u16(), error.failure.field.as_str()), (422, "policy.tries"));
    }
}
