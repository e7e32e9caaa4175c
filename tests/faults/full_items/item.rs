//! A client that writes one item, and compares reads with the acknowledged writes.

use std::collections::BTreeSet;

use kinfold_base::clock::SeededRng;

use super::Limits;
use super::encoding::{BuiltIn, Element};
use crate::common::http::with_header;
use crate::common::{Node, Reply, Request, ResponseExt, eventually, item_url};

/// Upper bound on the bytes that an element takes in a request, besides its padding.
const ELEMENT_OVERHEAD_BYTES: usize = 20;
/// Maximum products per replica in an `or-cart`, because each takes a request.
const MAX_CART_PRODUCTS: usize = 256;

/// How an item is filled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    SmallElements,
    LargeElements,
    /// About `max_siblings` writes per replica. Whole values remain siblings.
    ManyWriters,
}

/// An item and the elements that it must contain.
pub struct Item {
    pub path: String,
    module: BuiltIn,
    shape: Shape,
    limits: Limits,
    rng: SeededRng,
    write_count: usize,
    expected: BTreeSet<Element>,
}

impl Item {
    pub fn new((module, table): (BuiltIn, &str), shape: Shape, limits: Limits, seed: u64) -> Self {
        let (path, rng) = (item_url(table, format!("{shape:?}")), SeededRng::from_seed(seed));
        Item { path, module, shape, limits, rng, write_count: 0, expected: BTreeSet::new() }
    }

    /// Returns the elements for one write: as many as fit in `bytes`, but at least one.
    fn new_elements(&mut self, bytes: usize) -> Vec<Element> {
        let min_padding = match (self.shape, self.module) {
            (Shape::LargeElements, _) => self.limits.value_bytes / 10,
            (_, BuiltIn::OrCart) => (self.limits.value_bytes / MAX_CART_PRODUCTS).max(64),
            // A deleted element leaves a tombstone, which must be much smaller than the element.
            (_, BuiltIn::Yjs) => 20,
            _ => 2,
        };
        let padding = min_padding + self.rng.next_u64() as usize % min_padding;
        let count = (bytes / (padding + ELEMENT_OVERHEAD_BYTES)).clamp(1, self.module.max_batch());
        self.write_count += 1;
        (0..count).map(|index| Element { write: self.write_count, index, padding }).collect()
    }

    /// Sends a request, and repeats it while it gets 503, which means that nothing was written.
    fn send(&self, node: &Node, request: Request, quorum: &str) -> Reply {
        let request = request.query("r", quorum).query("timeout_ms", "60000");
        eventually(&format!("{} serves {}", node.name, self.path), || {
            let reply = node.http().try_send(request.clone()).map_err(|error| error.to_string())?;
            if reply.status == 503 { Err(reply.text()) } else { Ok(reply) }
        })
    }

    /// Sends an operation, or a whole value that replaces `read`. Fails if it exceeds a limit.
    fn write(
        &self,
        node: &Node,
        body: Vec<u8>,
        read: Option<&Reply>,
        quorum: &str,
    ) -> Result<(), String> {
        let request = if self.module.is_data_type() {
            Request::post(format!("{}/operations", self.path), body)
        } else if let Some(read) = read {
            with_header(Request::put(&self.path, body), "kinfold-context", &read.context_token())
        } else {
            Request::put(&self.path, body)
        };
        let reply = self.send(node, request.query("w", quorum), quorum);
        if reply.status.is_success() {
            return Ok(());
        }
        let error = format!("{}: {}", self.path, reply.text());
        let names_limit = ["max_value_bytes", "too_large", "too_many_siblings"]
            .iter()
            .any(|limit| error.contains(limit));
        assert!(reply.status.is_client_error() && names_limit, "{error}");
        Err(error)
    }

    /// Fills the item on a node that is isolated from the other replicas.
    pub fn fill(&mut self, node: &Node) {
        let writers = if self.shape == Shape::ManyWriters { self.limits.siblings } else { 1 };
        if self.module.is_data_type() {
            self.fill_with_operations(node, writers);
        } else {
            self.fill_with_values(node, writers);
        }
    }

    /// Adds ever smaller batches, until a single element is rejected.
    fn fill_with_operations(&mut self, node: &Node, writers: usize) {
        let mut batch_bytes = self.limits.value_bytes / writers;
        // A counter never becomes full.
        let max_writes = if self.module == BuiltIn::PnCounter { writers } else { usize::MAX };
        for _ in 0..max_writes {
            let elements = self.new_elements(batch_bytes);
            match self.write(node, self.module.addition(&elements), None, "1") {
                Ok(()) => self.expected.extend(elements),
                Err(_) if elements.len() == 1 => break,
                Err(_) => batch_bytes /= 2,
            }
        }
    }

    /// Writes concurrent values, each with its own additions to a common base.
    fn fill_with_values(&mut self, node: &Node, writers: usize) {
        let own_bytes = self.limits.value_bytes / writers;
        let base_bytes = self.limits.value_bytes - own_bytes;
        let base = if writers > 1 { self.new_elements(base_bytes) } else { Vec::new() };
        for writer in 0..writers {
            let elements = [base.clone(), self.new_elements(own_bytes)].concat();
            let mut value = self.module.addition(&elements);
            value.resize(self.limits.value_bytes, b' ');
            if let Err(error) = self.write(node, value, None, "1") {
                // The siblings have reached the limit on their total size.
                assert!(writer > 0 && error.contains("too_many_siblings"), "{error}");
                break;
            }
            if self.module == BuiltIn::Lww {
                self.expected.clear();
            }
            self.expected.extend(elements);
        }
    }

    /// Reads the item, and asserts that it has exactly the expected elements.
    pub fn verify(&self, node: &Node, quorum: &str) -> Reply {
        let reply = self.send(node, Request::get(&self.path), quorum);
        let label = format!("{} on {}", self.path, node.name);
        assert_eq!(reply.status, 200, "{label}: {:?}", reply.header("kinfold-reconcile-error"));
        let mut found = self.elements_in(&reply);
        found.sort_unstable();
        assert_eq!(found.len(), self.expected.len(), "{label}");
        assert!(found.iter().eq(&self.expected), "{label} has the wrong elements");
        reply
    }

    fn elements_in(&self, reply: &Reply) -> Vec<Element> {
        if self.module != BuiltIn::PnCounter {
            return Element::find_all(&reply.body);
        }
        assert_eq!(reply.json_body(), self.expected.len(), "{}", self.path);
        self.expected.iter().copied().collect()
    }

    /// Removes up to `max_count` elements in one write, which must succeed.
    fn remove(&mut self, node: &Node, max_count: usize) {
        let read = self.verify(node, "all");
        let elements = self.elements_in(&read);
        let mut count = max_count.min(self.module.max_batch());
        while self.module.is_data_type()
            && self.module.removal(&elements, count).len() > self.limits.value_bytes
        {
            count /= 2;
        }
        let body = self.module.removal(&elements, count);
        self.write(node, body, Some(&read), "all").expect("a shrinking write is accepted");
        for element in &elements[..count] {
            self.expected.remove(element);
        }
    }

    /// Adds one element. Fails if that exceeds a limit.
    fn add(&mut self, node: &Node) -> Result<(), String> {
        let read = self.verify(node, "all");
        let mut elements = self.new_elements(0);
        if !self.module.is_data_type() {
            elements.extend(&self.expected);
        }
        self.write(node, self.module.addition(&elements), Some(&read), "all")?;
        self.expected.extend(elements);
        Ok(())
    }

    /// Removes one element, and asserts that an item that is still over the limit cannot grow.
    pub fn shrink_slightly(&mut self, node: &Node) {
        self.remove(node, 1);
        // Merging does not enlarge a register or a counter.
        if !matches!(self.module, BuiltIn::Lww | BuiltIn::PnCounter) {
            let bytes = self.verify(node, "all").body.len();
            assert!(bytes > self.limits.value_bytes, "{} has only {bytes} bytes", self.path);
            assert!(self.add(node).is_err(), "{} grew while over the limit", self.path);
        }
    }

    /// Removes most elements, and asserts that the item can grow again.
    pub fn shrink_below_limit(&mut self, node: &Node) {
        let target = self.expected.len().div_ceil(10);
        while self.expected.len() > target {
            self.remove(node, self.expected.len() - target);
        }
        self.add(node).expect("an item below the limit can grow");
    }
}
