//! A gRPC client that never retries, so that each recorded operation is sent at most once.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use http::Uri;
use http::uri::PathAndQuery;
use http_body_util::BodyExt;
use http_body_util::combinators::MapErr;
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_stream::Stream;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// A connection to one member. Clones share it.
#[derive(Clone)]
pub struct Client(Grpc<Connection>);

impl Client {
    pub async fn new(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> io::Result<Client> {
        let shake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
        let (send, driver) = shake.map_err(io::Error::other)?;
        // Connection errors are reported through the requests.
        tokio::spawn(async move { driver.await.ok() });
        let origin = Uri::from_static("http://member/");
        Ok(Client(Grpc::with_origin(Connection(send), origin)))
    }

    pub async fn call<Q, R>(&self, path: &'static str, request: Q) -> Result<R, Status>
    where
        Q: Message + Send + Sync + 'static,
        R: Message + Default + Send + Sync + 'static,
    {
        let mut grpc = self.0.clone();
        grpc.ready().await?;
        let path = PathAndQuery::from_static(path);
        let reply = grpc.unary(Request::new(request), path, ProstCodec::default());
        Ok(reply.await?.into_inner())
    }

    pub async fn stream<Q, R>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<R>, Status>
    where
        Q: Message + Send + Sync + 'static,
        R: Message + Default + Send + Sync + 'static,
    {
        let mut grpc = self.0.clone();
        grpc.ready().await?;
        let path = PathAndQuery::from_static(path);
        let replies = grpc.streaming(Request::new(requests), path, ProstCodec::default());
        Ok(replies.await?.into_inner())
    }
}

#[derive(Clone)]
struct Connection(http2::SendRequest<Body>);

impl tower_service::Service<http::Request<Body>> for Connection {
    type Response = http::Response<MapErr<Incoming, fn(hyper::Error) -> Status>>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let sent = self.0.send_request(request);
        Box::pin(async move {
            let response = sent.await.map_err(lost)?;
            Ok(response.map(|body| body.map_err(lost as fn(_) -> _)))
        })
    }
}

fn lost(error: hyper::Error) -> Status {
    Status::unavailable(error.to_string())
}
