//! Plain routes. A plain route builds one gRPC request, sends it, and responds with the reply.
//!
//! Such a route has no handler. Its entry in the route table names the request type, says where
//! each field comes from, and ends with the kind of response:
//!
//! ```text
//! plain!(
//!     PUT "/channels/{channel}" SetChannelRequest { name: path, format: body },
//!     "Sets a channel"
//! )
//! .document()
//! ```
//!
//! Types and descriptions of the parameters come from the `.proto` files. A field that the entry
//! does not name cannot be set over HTTP. Routes that send several requests, stream, or read task
//! documents have handlers.

use axum::http::Method;
use sched_core::Rejection;
use sched_document::request::RequestScope;
use sched_proto::rpc::{PagedRpc, UnaryRpc};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::response::{NO_NEXT_PAGE, Page, json_response, page_response, with_generation_etag};
use super::route::{BodyKind, HandlerResult, NAMESPACE_OF_NAMES, ParsedRequest, Route};
use crate::error::HttpError;

/// Starts to define a plain route, which sends a single gRPC request. In each `field: source` pair,
/// `source` names the [`PlainRoute`] method that reads the field from the HTTP request.
macro_rules! plain {
    (
        $method:ident $path:tt $request:ident
        $({ $($field:ident $(.$inner:ident)?: $source:ident),+ })?,
        $summary:expr
    ) => {
        super::plain::PlainRoute::<sched_proto::v1::$request>::new(
            axum::http::Method::$method,
            $path,
            $summary,
        )
        $($(.$source(super::plain::Field {
            path: concat!(stringify!($field) $(, ".", stringify!($inner))?),
            place: |request: &mut sched_proto::v1::$request| {
                &mut request.$field $(.get_or_insert_default().$inner)?
            },
        }))+)?
    };
}
pub(super) use plain;

/// A field of the request `R`.
pub(super) struct Field<R, T> {
    /// Dotted path of the field in the request, such as `rules.http`.
    pub(super) path: &'static str,
    /// Returns the field within a request.
    pub(super) place: fn(&mut R) -> &mut T,
}

impl<R: UnaryRpc, T> Field<R, T> {
    /// Returns the last part of the path, which is the field's name over HTTP.
    fn name(&self) -> &'static str {
        self.path.rsplit('.').next().unwrap_or_default()
    }

    /// Returns the field's comment in the `.proto` file, without its final period.
    fn help(&self) -> &'static str {
        let entry = R::FIELD_COMMENTS.iter().find(|(path, _)| *path == self.path);
        entry.map_or("", |(_, comment)| comment.trim_end_matches('.'))
    }
}

/// Creates the initial gRPC request. The route's `Step` functions then fill in the request's
/// fields.
type Start<R> = Box<dyn Fn(&ParsedRequest) -> Result<R, HttpError> + Send + Sync>;

/// Fills in a part of the gRPC request from the HTTP request.
type Step<R> = Box<dyn Fn(&ParsedRequest, &mut R) -> Result<(), HttpError> + Send + Sync>;

/// Builds the gRPC request for a task from options of type `T`. The command line uses the same
/// option types.
type ToMessage<T, R> = fn(&T, &str, &RequestScope<'_>) -> Result<R, Rejection>;

/// Builder for a route that sends a single gRPC request of the type `R`. The last builder step
/// chooses the HTTP response and returns the finished route.
pub(super) struct PlainRoute<R> {
    route: Route,
    start: Start<R>,
    steps: Vec<Step<R>>,
}

/// The name of a deleted object.
#[derive(Serialize, JsonSchema)]
struct DeletedObject {
    /// Name or id of the deleted object, as given in the URL path.
    deleted: String,
}

/// Methods that say where the fields of the gRPC request come from.
impl<R: UnaryRpc> PlainRoute<R> {
    pub(super) fn new(method: Method, path: &'static str, summary: &'static str) -> Self {
        Self {
            route: Route::new(method, path, const { &[R::METHOD] }, summary),
            start: Box::new(|_| Ok(R::default())),
            steps: Vec::new(),
        }
    }

    fn step(
        mut self,
        step: impl Fn(&ParsedRequest, &mut R) -> Result<(), HttpError> + Send + Sync + 'static,
    ) -> Self {
        self.steps.push(Box::new(step));
        self
    }

    /// Adds a step that stores the result of `read` in the field that `place` returns.
    fn set<T: 'static>(
        self,
        place: fn(&mut R) -> &mut T,
        read: impl Fn(&ParsedRequest) -> Result<T, HttpError> + Send + Sync + 'static,
    ) -> Self {
        self.step(move |input, request| {
            let value = read(input)?;
            *place(request) = value;
            Ok(())
        })
    }

    /// Sets the function that creates the gRPC request. The fields listed in `plain!` are filled in
    /// afterwards.
    pub(super) fn request(
        mut self,
        read: impl Fn(&ParsedRequest) -> Result<R, HttpError> + Send + Sync + 'static,
    ) -> Self {
        self.start = Box::new(read);
        self
    }

    /// Creates the gRPC request by parsing the query string as a `T` and passing it to `convert`.
    pub(super) fn query_struct<T: DeserializeOwned + JsonSchema>(
        mut self,
        convert: impl Fn(&ParsedRequest, T) -> Result<R, HttpError> + Send + Sync + 'static,
    ) -> Self {
        self.route = self.route.query::<T>();
        self.request(move |input| convert(input, input.query()?))
    }

    /// Creates the gRPC request by parsing the HTTP body as a `T` and passing it to `convert`.
    pub(super) fn body_struct<T: DeserializeOwned + JsonSchema>(
        mut self,
        convert: impl Fn(&ParsedRequest, T) -> Result<R, HttpError> + Send + Sync + 'static,
    ) -> Self {
        self.route = self.route.body::<T>();
        self.request(move |input| convert(input, input.body()?))
    }

    /// Creates the gRPC request for the task named in the URL path. The options `T` are read from
    /// the body for a POST, and from the query string otherwise.
    pub(super) fn task_options<T: DeserializeOwned + JsonSchema + 'static>(
        self,
        to_message: ToMessage<T, R>,
    ) -> Self {
        let convert = move |input: &ParsedRequest, options: T| {
            Ok(to_message(&options, &input.path_param, &input.request_scope())?)
        };

        if self.route.method == Method::POST {
            self.body_struct(convert)
        } else {
            self.query_struct(convert)
        }
    }

    /// Sets the field to the path parameter.
    pub(super) fn path(self, field: Field<R, String>) -> Self {
        self.set(field.place, |input| Ok(input.path_param.clone()))
    }

    /// Sets the field to the task that the path names.
    pub(super) fn path_task(self, field: Field<R, Option<v1::TaskRef>>) -> Self {
        self.set(field.place, |input| Ok(Some(input.path_task())))
    }

    /// Sets the field to the run that the path names.
    pub(super) fn path_run(self, field: Field<R, Option<v1::RunId>>) -> Self {
        self.set(field.place, |input| input.path_run().map(Some))
    }

    /// Sets the field to the query parameter `namespace`, or else to `default`.
    pub(super) fn namespace(mut self, field: Field<R, String>) -> Self {
        self.route = self.route.with_namespace_parameter(NAMESPACE_OF_NAMES);
        self.set(field.place, |input| Ok(input.namespace().to_owned()))
    }

    /// Sets the field to the generation that `If-Match` or `If-None-Match` requires.
    pub(super) fn if_match(mut self, field: Field<R, Option<u64>>) -> Self {
        self.route.has_preconditions = true;
        self.set(field.place, |input| input.condition.generation())
    }

    /// Sets the field to the query parameter of the same name.
    pub(super) fn query<T: DeserializeOwned + JsonSchema + Default + 'static>(
        mut self,
        field: Field<R, T>,
    ) -> Self {
        self.route.query.add_field::<T>(field.name(), field.help());
        self.set(field.place, move |input| {
            input.route.query.deserialize_field(&input.query, field.name())
        })
    }

    /// Sets the field to the body's field of the same name.
    pub(super) fn body<T: DeserializeOwned + JsonSchema + Default + 'static>(
        mut self,
        field: Field<R, T>,
    ) -> Self {
        self.route.body = BodyKind::Fields;
        self.route.fields.add_field::<T>(field.name(), field.help());
        self.set(field.place, move |input| {
            input.route.fields.deserialize_field(&input.fields, field.name())
        })
    }

    /// Like [`Self::body`], but rejects a body that lacks the field.
    pub(super) fn required_body<T: DeserializeOwned + JsonSchema + Default + 'static>(
        mut self,
        field: Field<R, T>,
    ) -> Self {
        self.route.fields.required.push(field.name().to_owned());
        self.body(field)
    }
}

/// Methods that complete the route by choosing its response.
impl<R: UnaryRpc> PlainRoute<R> {
    /// Completes the route with a function that turns the reply into a response. `T` describes that
    /// response in OpenAPI.
    pub(super) fn respond<T: JsonSchema>(
        self,
        respond: impl Fn(&ParsedRequest, R::Reply) -> HandlerResult + Copy + Send + Sync + 'static,
    ) -> Route {
        let Self { route, start, steps } = self;
        route.with_handler::<T>(move |input| {
            let request = build_request(&start, &steps, &input);
            Box::pin(async move {
                let reply = input.call_grpc(request?).await?;
                respond(&input, reply)
            })
        })
    }

    /// Responds with the JSON document that `view` builds from the HTTP request and the gRPC reply.
    pub(super) fn view<T: Serialize + JsonSchema + 'static>(
        self,
        view: fn(&ParsedRequest, R::Reply) -> T,
    ) -> Route {
        self.respond::<T>(move |input, reply| Ok(json_response(&view(input, reply))))
    }

    /// Uses the unchanged gRPC reply as the body of the HTTP response.
    pub(super) fn document(self) -> Route
    where
        R::Reply: Serialize + JsonSchema,
    {
        self.view(|_, reply| reply)
    }

    /// Responds with the reply, and sets the `ETag` header to the object's generation (version
    /// number).
    pub(super) fn versioned(self, generation: fn(&R::Reply) -> u64) -> Route
    where
        R::Reply: Serialize + JsonSchema,
    {
        self.respond::<R::Reply>(move |_, reply| {
            let response = json_response(&reply);
            Ok(with_generation_etag(response, generation(&reply)))
        })
    }

    /// Responds with the name of the deleted object.
    pub(super) fn deleted(self) -> Route {
        self.view(|input, _| DeletedObject { deleted: input.path_param.clone() })
    }

    /// Responds with the whole list in a single page.
    pub(super) fn list<T: Serialize + JsonSchema + 'static>(
        self,
        name: &'static str,
        items: fn(R::Reply) -> Vec<T>,
    ) -> Route {
        self.respond::<T>(move |input, reply| page_response(input, items(reply), NO_NEXT_PAGE))
            .with_paged_response(name)
    }

    /// Responds with the page that the parameters `limit` and `cursor` ask for.
    pub(super) fn pages(self, name: &'static str) -> Route
    where
        R: PagedRpc<Item: Serialize + JsonSchema>,
    {
        self.step(|input, request| {
            let Page { limit, cursor } = input.query()?;
            Ok(request.set_page(limit, cursor)?)
        })
        .respond::<R::Item>(|input, reply| {
            let (items, cursor) = R::split_page(reply);
            page_response(input, items, &cursor)
        })
        .query::<Page>()
        .with_paged_response(name)
    }
}

/// Creates the gRPC request of a plain route, and fills in its fields.
fn build_request<R>(
    start: &Start<R>,
    steps: &[Step<R>],
    input: &ParsedRequest,
) -> Result<R, HttpError> {
    let mut request = start(input)?;
    for step in steps {
        step(input, &mut request)?;
    }
    Ok(request)
}
