//! Streams line-delimited responses.
//!
//! Each line is delivered as soon as it is complete. The call fails if no data arrives within the
//! idle timeout. Error responses are buffered and returned as usual. The connection is not reused.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use tokio::time::timeout;

use crate::client::read_response;
use crate::endpoint::Endpoint;
use crate::{Client, ClientError, MAX_REPLY_BYTES, Reply, Request};

impl Client {
    /// Sends a request to the first endpoint that accepts a connection and calls `on_line` for each
    /// line of the response. On success, the returned reply has an empty body.
    pub async fn lines(
        &self,
        request: Request,
        idle_timeout: Duration,
        mut on_line: impl FnMut(&[u8]),
    ) -> Result<Reply, ClientError> {
        self.probe_endpoints().await;
        let mut connect_error = None;
        let (before_preferred, from_preferred) =
            self.inner.endpoints.split_at(self.preferred_endpoint());
        for endpoint in from_preferred.iter().chain(before_preferred) {
            let mut sender = match endpoint.connect().await {
                Ok(sender) => sender,
                Err(source) => {
                    connect_error = Some(source);
                    continue;
                }
            };
            let mut http_request = self.build_http_request(&request)?;
            endpoint.prepare_request(&mut http_request, request.path())?;
            let timed_out =
                || ClientError::TimedOut { endpoint: endpoint.url.clone(), after: idle_timeout };
            let connection_error =
                |source| ClientError::Broken { endpoint: endpoint.url.clone(), source };
            let response = timeout(idle_timeout, sender.send_request(http_request)).await;
            let response = response.map_err(|_| timed_out())?.map_err(connection_error)?;
            if !response.status().is_success() {
                return read_response(endpoint, response).await;
            }
            let (parts, mut body) = response.into_parts();
            let mut buffer = BytesMut::new();
            // Number of buffered bytes already searched for a newline.
            let mut scanned_bytes = 0;
            while let Some(frame) =
                timeout(idle_timeout, body.frame()).await.map_err(|_| timed_out())?
            {
                // Ignore trailers.
                let Ok(data) = frame.map_err(connection_error)?.into_data() else {
                    continue;
                };
                buffer.extend_from_slice(&data);
                while let Some(newline_offset) =
                    buffer[scanned_bytes..].iter().position(|byte| *byte == b'\n')
                {
                    let line = buffer.split_to(scanned_bytes + newline_offset + 1);
                    on_line(&line[..scanned_bytes + newline_offset]);
                    scanned_bytes = 0;
                }
                scanned_bytes = buffer.len();
                if buffer.len() > MAX_REPLY_BYTES {
                    return Err(line_too_long(endpoint));
                }
            }
            if !buffer.is_empty() {
                on_line(&buffer);
            }
            return Ok(Reply { status: parts.status, headers: parts.headers, body: Bytes::new() });
        }
        Err(self.unreachable_error(connect_error))
    }
}

fn line_too_long(endpoint: &Endpoint) -> ClientError {
    ClientError::BadBody {
        endpoint: endpoint.url.clone(),
        source: "the response has an unterminated line".into(),
    }
}
