//! Traits that link each request type in the client API to its gRPC method, so that one generic
//! function can send any request. `build.rs` generates the implementations.

use bytes::{Buf as _, BufMut as _, Bytes};
use http::uri::PathAndQuery;
use prost::Message;
use sched_core::Rejection;
use sched_core::api_method::ApiMethod;
use sched_core::text::truncate_for_message;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::StdError;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::limits::{MESSAGE_BYTES_MAX, REPLY_BYTES_MAX};
use crate::{v1, worker};

/// A request message. Its type determines which gRPC method is invoked.
pub trait Rpc: Message + Default + Clone + 'static {
    /// The reply type. For a streaming method, this is the type of each item in the stream.
    type Reply: Message + Default + Clone + 'static;

    /// The method that this request belongs to.
    const METHOD: ApiMethod;

    /// The gRPC path of the method.
    const PATH: &'static str;

    /// Pairs of a field name and that field's comment in the `.proto` file. Nested fields are
    /// included, with names such as `rules.http`.
    const FIELD_COMMENTS: &'static [(&'static str, &'static str)] = &[];

    /// Returns the field that holds the request key, or `None` if this method takes no key.
    fn key_mut(&mut self) -> Option<&mut Option<v1::RequestKey>>;

    /// Sets the request key. Does nothing if a key is already set, or if the method takes no key.
    #[must_use]
    fn with_request_key(mut self, key: impl FnOnce() -> v1::RequestKey) -> Self {
        if let Some(field) = self.key_mut() {
            field.get_or_insert_with(key);
        }
        self
    }
}

/// The request of a method with one reply.
pub trait UnaryRpc: Rpc {}

include!(concat!(env!("OUT_DIR"), "/rpc.rs"));

impl Rpc for worker::PollRequest {
    type Reply = worker::PollReply;
    const METHOD: ApiMethod = ApiMethod::Poll;
    const PATH: &'static str = "/sched.worker.v1.WorkerGateway/Poll";

    fn key_mut(&mut self) -> Option<&mut Option<v1::RequestKey>> {
        None
    }
}

impl UnaryRpc for worker::PollRequest {}

/// The request for a page of a list.
pub trait PagedRpc: UnaryRpc {
    /// An entry of the list.
    type Item;

    /// Selects the page to fetch: up to `limit` entries after `cursor`. A limit of 0 means the
    /// node's default.
    ///
    /// # Errors
    /// Fails if the cursor is not valid for this list.
    fn set_page(&mut self, limit: u32, cursor: String) -> Result<(), Rejection>;

    /// Splits a reply into its entries and the cursor for the next page. The cursor is empty on the
    /// last page.
    fn split_page(reply: Self::Reply) -> (Vec<Self::Item>, String);
}

macro_rules! paged {
    ($($request:ident => $entries:ident: $item:ident,)*) => {$(
        impl PagedRpc for v1::$request {
            type Item = v1::$item;

            fn set_page(&mut self, limit: u32, cursor: String) -> Result<(), Rejection> {
                self.limit = limit;
                self.cursor = cursor;
                Ok(())
            }

            fn split_page(reply: Self::Reply) -> (Vec<v1::$item>, String) {
                (reply.$entries, reply.cursor)
            }
        }
    )*};
}

paged! {
    ListTasksRequest => tasks: Task,
    ListRunsRequest => runs: Run,
    ListQueuesRequest => queues: Queue,
    ShowSpoolRequest => ops: SpoolOp,
    WorkersRequest => workers: Worker,
}

/// For token lists, the cursor is the id of the last token on the previous page.
impl PagedRpc for v1::ListTokensRequest {
    type Item = v1::AccessToken;

    fn set_page(&mut self, limit: u32, cursor: String) -> Result<(), Rejection> {
        // An empty cursor asks for the first page.
        let after = if cursor.is_empty() { Ok(0) } else { cursor.parse() };
        self.after = after.map_err(|_| {
            let message = format!("{:?} is not a number", truncate_for_message(&cursor));
            Rejection::invalid("cursor", message)
        })?;
        self.limit = limit;
        Ok(())
    }

    fn split_page(reply: v1::ListTokensReply) -> (Vec<v1::AccessToken>, String) {
        let cursor = match reply.tokens.last() {
            Some(last) if reply.more => last.id.to_string(),
            _ => String::new(),
        };
        (reply.tokens, cursor)
    }
}

/// A connection over which requests are sent.
pub struct Stub<S>(Grpc<S>);

impl<S> Stub<S>
where
    S: GrpcService<Body>,
    S::ResponseBody: tonic::codegen::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
{
    /// Creates a stub that sends gRPC requests over the connection `service`.
    pub fn new(service: S) -> Self {
        let grpc = Grpc::new(service).max_decoding_message_size(REPLY_BYTES_MAX);
        Self(grpc.max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Sends a request once, and returns its reply.
    ///
    /// # Errors
    /// Fails if the node rejects the request, or the connection fails.
    pub async fn unary<R: UnaryRpc>(
        self,
        request: Request<R>,
    ) -> Result<Response<R::Reply>, Status> {
        let request = request.map(|message| message.encode_to_vec().into());
        let response = self.unary_encoded(R::PATH, request).await?;

        let (metadata, bytes, extensions) = response.into_parts();
        let reply = R::Reply::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::from_parts(metadata, reply, extensions))
    }

    /// Like [`unary`](Self::unary), for encoded messages.
    ///
    /// # Errors
    /// Fails if the node rejects the request, or the connection fails.
    pub async fn unary_encoded(
        mut self,
        path: &'static str,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, Status> {
        self.wait_until_ready().await?;
        self.0.unary(request, PathAndQuery::from_static(path), BytesCodec).await
    }

    /// Sends a request once, and returns its stream of replies.
    ///
    /// # Errors
    /// Fails if the node rejects the request, or the connection fails.
    pub async fn stream<R: Rpc>(
        mut self,
        request: Request<R>,
    ) -> Result<Response<Streaming<R::Reply>>, Status> {
        self.wait_until_ready().await?;
        let path = PathAndQuery::from_static(R::PATH);
        self.0.server_streaming(request, path, ProstCodec::default()).await
    }

    async fn wait_until_ready(&mut self) -> Result<(), Status> {
        self.0.ready().await.map_err(|error| Status::from_error(error.into()))
    }
}

/// A codec that passes already encoded messages through unchanged. With this codec, tonic's generic
/// client code is compiled once, instead of once for each of the seventy methods.
#[derive(Debug)]
pub struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
