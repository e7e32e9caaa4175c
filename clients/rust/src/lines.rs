//! Reads answers line by line.
//!
//! Promises: each line is handed over as soon as it is complete; if nothing comes for as long as
//! the caller is willing to wait, that is an error; an answer that is no success is returned whole,
//! like any other. The connection is not used again afterwards.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use tokio::time::timeout;

use crate::client::take_in;
use crate::endpoint::Endpoint;
use crate::{Client, ClientError, MAX_REPLY_BYTES, Reply, Request};

impl Client {
    /// Sends a request and hands over each line of the answer. Endpoints that accept no connection
    /// are skipped. If the lines were handed over, the reply's body is empty.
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
            // How many bytes were already searched for a line end.
            let mut seen = 0;
            while let Some(frame) = timeout(patience, body.frame()).await.map_err(|_| late())? {
                // Trailers have no meaning here.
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
