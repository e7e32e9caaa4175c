//! Dispatches requests to their handlers. Item requests first pass the concurrency limiter, which
//! also counts their response bytes until they are sent.

use std::sync::Arc;

use http_body_util::{BodyExt, Full};
use hyper::body::{Body as _, Incoming};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response};

use crate::access::{Caller, Right};
use crate::body::RequestBody;
use crate::endpoint::{About, Endpoint, Handler};
use crate::gate::{Gate, Pass};
use crate::headers::RequestHeaders;
use crate::metrics::Kind;
use crate::path::Segments;
use crate::problem::{Code, Problem};
use crate::room::Room;
use crate::sent::Sent;
use crate::{Api, Body, Call, items, lists, taking};

impl Endpoint {
    /// The peer connection upgrade. This endpoint is not in the OpenAPI document.
    pub const PEER: Self = Endpoint {
        methods: "GET",
        about: About::Life,
        right: Right::None,
        metric: "peer",
        handler: Handler::Peer,
        paths: &[("/internal/v1/peer", "")],
    };
}

impl Api {
    /// Calls the handler of the matched route, or returns 404 if there is none.
    pub(crate) async fn answer(
        &self,
        found: Option<(&'static Endpoint, Segments<'_>)>,
        parts: &Parts,
        said: RequestHeaders,
        body: Incoming,
        caller: &Caller<'_>,
        kind: &mut Kind,
    ) -> Response<Sent> {
        let Some((endpoint, captured)) = found else {
            RequestBody::new(said, body).discard();
            let problem = Problem::new(
                Code::NoSuchPath,
                "no resource has this path; GET /openapi.json lists those there are",
            );
            return problem.to(&parts.method).into_response().map(Sent::from);
        };
        let handler = match endpoint.handler {
            Handler::Peer => {
                let request = Request::from_parts(parts.clone(), body);
                return (self.peer)(request).await.map(Sent::from);
            }
            Handler::Item => {
                let answer = self.answer_item(&captured, parts, said, body, caller, kind);
                return answer.await;
            }
            Handler::Call(handler) => handler,
        };
        let body = RequestBody::new(said, body);
        let mut call = Call { parts, said, body, caller };
        let answer = match endpoint.require(&parts.method) {
            Ok(()) => handler(self, &captured, &mut call).await,
            Err(problem) => Err(problem),
        };
        call.body.discard();
        if let Some(told) = answer.as_ref().ok().and_then(|it| it.extensions().get()) {
            *kind = *told;
        }
        answer.unwrap_or_else(|problem| {
            let problem = problem.to(&parts.method);
            problem.into_response().map(Sent::from)
        })
    }

    /// Returns the limiter for a scan. Background scans have their own, so that they do not take
    /// permits from clients.
    pub(crate) fn gate_of_list(&self, parts: &Parts) -> &Arc<Gate> {
        match lists::is_upkeep(parts.uri.query()) {
            true => &self.upkeep,
            false => &self.gate,
        }
    }

    /// Handles an item request. `path_params` come from [`Endpoint::find`], and `kind` is the
    /// metrics label, which the handler may refine.
    pub(crate) async fn answer_item(
        &self,
        captured: &[&str],
        parts: &Parts,
        said: RequestHeaders,
        body: Incoming,
        caller: &Caller<'_>,
        kind: &mut Kind,
    ) -> Response<Sent> {
        let [table, _, keys @ ..] = captured else {
            unreachable!("an item does not capture {captured:?}: see Endpoint::find")
        };
        let body = RequestBody::new(said, body);
        let mut call = Call { parts, said, body, caller };
        let answer = match self.gate.enter() {
            Ok(mut pass) => self.answer_admitted(table, keys, &mut call, &mut pass, kind).await,
            Err(problem) => Err(problem),
        };
        call.body.discard();
        answer.unwrap_or_else(|problem| {
            let problem = problem.to(&parts.method);
            problem.into_response().map(Sent::from)
        })
    }

    async fn answer_admitted(
        &self,
        table: &str,
        keys: &[&str],
        call: &mut Call<'_>,
        pass: &mut Pass<'_>,
        kind: &mut Kind,
    ) -> Result<Response<Sent>, Problem> {
        let table = items::table(&self.service, table)?;
        if let ([partition_key], true) = (keys, table.definition.sort_keys)
            && matches!(call.parts.method, Method::GET | Method::HEAD)
        {
            *kind = Endpoint::LIST.kind(&call.parts.method);
            let key = Some(*partition_key);
            let list = lists::answer(
                &self.service,
                self.gate_of_list(call.parts),
                table,
                key,
                call.parts,
                call.caller,
            );
            // Box the scan's future to keep the future of single-item requests small.
            return Box::pin(list).await;
        }
        let writes = !matches!(call.parts.method, Method::GET | Method::HEAD);
        let written = writes.then(|| table.clone());
        let answer = items::handle(&self.service, &self.metrics, table, keys, call, pass).await?;
        if let Some(table) = written {
            taking::still(&self.service, &table)?;
        }
        let answer = match is_counted(&answer) {
            true => hold(&self.gate, answer, std::mem::take(&mut pass.room)).await,
            false => answer,
        };
        Ok(answer.map(Sent::from))
    }
}

/// Counts a response's bytes against the memory limit until they are sent. A large item's
/// reservation is held equally long.
pub(crate) async fn hold(gate: &Gate, answer: Response<Body>, room: Room) -> Response<Body> {
    let (parts, body) = answer.into_parts();
    let bytes = match body.collect().await {
        Ok(collected) => collected.to_bytes(),
        Err(never) => match never {},
    };
    Response::from_parts(parts, Full::new(gate.hold_in(bytes, room)))
}

/// Returns true if a response is large enough to count against the memory limit.
fn is_counted(answer: &Response<Body>) -> bool {
    answer.body().size_hint().exact().is_none_or(Gate::counts)
}
