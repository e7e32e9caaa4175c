//! Streams line-delimited responses.
//!
//! Each line is delivered as soon as it is complete. The call fails if no data arrives within the
//! idle timeout. Error responses are buffered and returned as usual. The connection is not reused.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use tokio::time::timeout;

use crate::client::take_in;
use crate::endpoint::Endpoint;
use crate::{Client, ClientError, MAX_REPLY_BYTES, Reply, Request};

impl Client {
    /// Sends a request to the first endpoint that accepts a connection and calls `on_line` for each
    /// line of the response. On success, the returned reply has an empty body.
    pub async fn lines(
        &self,
        request: Request,
        patience: Duration,
        mut on_line: impl FnMut(&[u8]),
    ) -> Result<Reply, ClientError> {
        self.look().await;
        let mut refusal = None;
        let (before, from) = self.inner.endpoints.split_at(self.preferred());
        for endpoint in from.iter().chain(before) {
            let mut sender = match endpoint.connect().await {
                Ok(sender) => sender,
                Err(source) => {
                    refusal = Some(source);
                    continue;
                }
            };
            let mut message = self.build(&request)?;
            endpoint.address(&mut message, request.path())?;
            let late = || ClientError::TimedOut { endpoint: endpoint.url.clone(), after: patience };
            let broken = |source| ClientError::Broken { endpoint: endpoint.url.clone(), source };
            let answer = timeout(patience, sender.send_request(message)).await;
            let answer = answer.map_err(|_| late())?.map_err(broken)?;
            if !answer.status().is_success() {
                return take_in(endpoint, answer).await;
            }
            let (parts, mut body) = answer.into_parts();
            let mut rest = BytesMut::new();
            // Number of buffered bytes already searched for a newline.
            let mut seen = 0;
            while let Some(frame) = timeout(patience, body.frame()).await.map_err(|_| late())? {
                // Ignore trailers.
                let Ok(data) = frame.map_err(broken)?.into_data() else {
                    continue;
                };
                rest.extend_from_slice(&data);
                while let Some(end) = rest[seen..].iter().position(|byte| *byte == b'\n') {
                    let line = rest.split_to(seen + end + 1);
                    on_line(&line[..seen + end]);
                    seen = 0;
                }
                seen = rest.len();
                if rest.len() > MAX_REPLY_BYTES {
                    return Err(too_long(endpoint));
                }
            }
            if !rest.is_empty() {
                on_line(&rest);
            }
            return Ok(Reply { status: parts.status, headers: parts.headers, body: Bytes::new() });
        }
        Err(self.unreachable(refusal))
    }
}

fn too_long(endpoint: &Endpoint) -> ClientError {
    ClientError::BadBody {
        endpoint: endpoint.url.clone(),
        source: "a line of the answer does not end".into(),
    }
}
