//! Resolves `$ref` within one document, through its `$id`s and anchors.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;
use serde_json::Value;
use url::Url;

use super::graph::ResourceId;

/// The base URL of a document without `$id`.
const BASE_URL: &str = "kinfold:/json_schema";
/// Maximum length of a nested `$id` in absolute form. Each one holds a copy of its base.
const MAX_URL_BYTES: usize = 2_048;

/// The document, or a subschema that has an `$id`.
struct Resource<'d> {
    url: Url,
    json: &'d Value,
    parent: Option<ResourceId>,
    anchors: BTreeMap<&'d str, &'d Value>,
}

/// The target of a reference.
pub(super) struct Resolved<'d> {
    pub json: &'d Value,
    pub resource: ResourceId,
    /// The target's location in its resource, or empty if it has an anchor.
    pub pointer: String,
    /// See [`Target`](super::graph::Target).
    pub dynamic_anchor: Option<String>,
}

/// The identifiers and references that have been found so far.
pub(super) struct References<'d> {
    resources: Vec<Resource<'d>>,
    /// Each reference's URL, the resource that contains it, and whether it is dynamic.
    references: Vec<(&'d str, ResourceId, bool)>,
}

impl<'d> References<'d> {
    /// Starts with the document as resource 0.
    pub fn new(json: &'d Value) -> Self {
        let url = Url::parse(BASE_URL).expect("the base URL is valid");
        let root = Resource { url, json, parent: None, anchors: BTreeMap::new() };
        References { resources: vec![root], references: Vec::new() }
    }

    /// Splits a URL that appears in a resource into its absolute form and its fragment.
    fn split<'t>(&self, text: &'t str, resource: ResourceId) -> Result<(Url, &'t str), String> {
        let (path, fragment) = text.split_once('#').unwrap_or((text, ""));
        let base = &self.resources[resource].url;
        let url = if path.is_empty() { Ok(base.clone()) } else { base.join(path) };
        let url = url.map_err(|error| format!("{text:?} is not a valid URL: {error}"))?;
        Ok((url, fragment))
    }

    /// Registers a subschema's `$id`. Returns the resource that the subschema belongs to.
    pub fn add_id(
        &mut self,
        id: &'d str,
        json: &'d Value,
        mut resource: ResourceId,
    ) -> Result<ResourceId, String> {
        let (url, fragment) = self.split(id, resource)?;
        if url.as_str().len() > MAX_URL_BYTES && !std::ptr::eq(json, self.resources[0].json) {
            return Err(format!("the URL {id:.100?} is longer than {MAX_URL_BYTES} bytes"));
        }
        if !id.starts_with('#') {
            let (parent, anchors) = (Some(resource), BTreeMap::new());
            self.resources.push(Resource { url, json, parent, anchors });
            resource = self.resources.len() - 1;
        }
        // Before draft 2019-09, this was the way to write an anchor.
        if !fragment.is_empty() {
            self.add_anchor(fragment, json, resource)?;
        }
        Ok(resource)
    }

    /// Registers an anchor. A generator may repeat a subschema along with its anchor.
    pub fn add_anchor(
        &mut self,
        name: &'d str,
        json: &'d Value,
        resource: ResourceId,
    ) -> Result<(), String> {
        if *self.resources[resource].anchors.entry(name).or_insert(json) != json {
            return Err(format!("the anchor {name:?} is defined twice"));
        }
        Ok(())
    }

    /// Registers a reference, and returns its index.
    pub fn add(&mut self, url: &'d str, resource: ResourceId, is_dynamic: bool) -> usize {
        self.references.push((url, resource, is_dynamic));
        self.references.len() - 1
    }

    /// Resolves the reference with this index. Returns `None` if there is none.
    pub fn resolve_next(&self, index: usize) -> Option<Result<Resolved<'d>, String>> {
        let (text, resource, is_dynamic) = *self.references.get(index)?;
        Some(self.resolve(text, resource, is_dynamic))
    }

    fn resolve(
        &self,
        text: &str,
        from: ResourceId,
        is_dynamic: bool,
    ) -> Result<Resolved<'d>, String> {
        let (url, fragment) = self.split(text, from)?;
        let root_id = self.resources[0].json["$id"].as_str().map(|id| id.trim_end_matches('#'));
        let resource = match self.find_resource(&url, from) {
            Ok(resource) => resource,
            // Release 0.4 accepted a copy of the root's `$id`, even if that is a relative path.
            Err(_) if text.split('#').next() == root_id => self
                .resources
                .iter()
                .rposition(|resource| std::ptr::eq(resource.json, self.resources[0].json))
                .unwrap_or(0),
            Err(error) => return Err(format!("{text:?} {error}")),
        };
        let Resource { json: root, anchors, .. } = &self.resources[resource];
        let fragment = percent_decode_str(fragment).decode_utf8_lossy();
        let (json, pointer) = match (root.pointer(&fragment), anchors.get(&*fragment)) {
            (Some(json), _) => (json, fragment.to_string()),
            (None, Some(json)) => (*json, String::new()),
            (None, None) => {
                return Err(format!("the target of the reference {text:?} does not exist"));
            }
        };
        let has_dynamic_anchor = json["$dynamicAnchor"] == *fragment
            || fragment.is_empty() && json["$recursiveAnchor"] == true;
        let dynamic_anchor = (is_dynamic && has_dynamic_anchor).then(|| fragment.into_owned());
        Ok(Resolved { json, resource, pointer, dynamic_anchor })
    }

    /// TypeBox repeats an `$id` wherever its type is used, so an enclosing resource takes precedence.
    fn find_resource(&self, url: &Url, from: ResourceId) -> Result<ResourceId, &'static str> {
        let has_url = |id: &ResourceId| self.resources[*id].url == *url;
        let mut enclosing = std::iter::successors(Some(from), |id| self.resources[*id].parent);
        if let Some(id) = enclosing.find(has_url) {
            return Ok(id);
        }
        let mut matches = (0..self.resources.len()).filter(has_url);
        let id = matches.next().ok_or("refers to another document; copy it into $defs")?;
        if matches.any(|other| self.resources[other].json != self.resources[id].json) {
            return Err("is the $id of several different subschemas; make it unique");
        }
        Ok(id)
    }
}
