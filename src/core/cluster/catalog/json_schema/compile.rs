//! Compiles a schema document into a [`Graph`].
//!
//! Generators mix dialects, so every known keyword is enforced in every dialect, and the form of its
//! argument decides its meaning. `$schema` affects only `id`, `nullable`, the siblings of `$ref`, and
//! whether `contains` counts for `unevaluatedItems`.

use std::cmp::Ordering::{Greater, Less};
use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::dialects::{Dialect, Dialects};
use super::graph::{
    Graph, Keyword, Members, ResourceId, Rule, Subschema, SubschemaId, comparison_cost,
};
use super::patterns::{Pattern, Patterns};
use super::references::{self, References};
use super::{analysis, instance};

const TYPE_NAMES: [&str; 7] = ["null", "boolean", "integer", "number", "string", "array", "object"];
/// The keywords that become rules, in the order of evaluation.
const RULE_KEYWORDS: &str = "type const enum minimum maximum exclusiveMinimum exclusiveMaximum \
    multipleOf minLength maxLength minItems maxItems minProperties maxProperties required \
    dependentRequired pattern uniqueItems propertyNames properties patternProperties \
    additionalProperties prefixItems items contains $ref $dynamicRef $recursiveRef allOf anyOf oneOf \
    not if dependentSchemas dependencies unevaluatedProperties unevaluatedItems";
/// The other keywords of JSON Schema, OpenAPI and the common generators.
const OTHER_KEYWORDS: &str = "$schema $id id $anchor $dynamicAnchor $recursiveAnchor $vocabulary \
    $comment $defs definitions then else additionalItems minContains maxContains nullable title \
    description default examples deprecated readOnly writeOnly format contentEncoding \
    contentMediaType contentSchema discriminator example externalDocs xml";

// The compatibility warnings.
const EMBEDDED_DRAFT_IGNORED: &str = "reads the references of an embedded document in the root's \
    draft, because they are invalid in its own; use one draft";
const UNUSED_AND_INVALID: &str = "has an invalid subschema that is never applied; fix or remove it";
const NULLABLE_IGNORED: &str = "ignores nullable, which the draft in $schema does not have; to allow \
    null, add \"null\" to type";
const NULLABLE_OVERRIDES: &str = "allows null because of nullable, although enum or const does not; \
    list null there, or remove nullable";
const AMBIGUOUS_PATTERN: &str = "reads a pattern as ECMAScript, which has no nested classes, set \
    operations, \\< or spaces in {1,2}, unlike release 0.4; rewrite it, or escape those characters";

type Object = Map<String, Value>;

/// Which dialect decides how the references of an embedded document are read.
#[derive(Clone, Copy, PartialEq)]
enum Embedding {
    /// Its own, as the specification requires.
    Own,
    /// The root's for identifiers, and its own for the siblings of `$ref`.
    RootIds,
    /// The root's, as in release 0.5.
    Root,
}

struct Compiler<'d> {
    graph: Graph,
    dialects: &'d Dialects,
    embedding: Embedding,
    /// The first error of each invalid subschema.
    errors: BTreeMap<SubschemaId, String>,
    /// The id of each subschema, by its address in the document.
    ids: BTreeMap<*const Value, SubschemaId>,
    references: References<'d>,
    patterns: Patterns,
    /// The JSON pointer of the current keyword, for errors.
    pointer: String,
    /// The pointers of the first few unknown keywords.
    unknown_keywords: Vec<String>,
}

/// Compiles a document. Returns a message for its author if it is invalid.
pub(super) fn compile(document: &Value) -> Result<Graph, String> {
    let dialects = Dialects::find(document);
    let compile = |embedding| compile_with(document, &dialects, embedding);
    compile(Embedding::Own).or_else(|error| {
        // Release 0.5 may have stored a schema whose embedded documents have the root's draft.
        let Some(Ok(graph)) = dialects.has_embedded().then(|| compile(Embedding::Root)) else {
            return Err(error);
        };
        let mut graph = compile(Embedding::RootIds).unwrap_or(graph);
        graph.compatibility_warnings.insert(EMBEDDED_DRAFT_IGNORED, error);
        Ok(graph)
    })
}

fn compile_with(
    document: &Value,
    dialects: &Dialects,
    embedding: Embedding,
) -> Result<Graph, String> {
    let mut compiler = Compiler {
        graph: Graph::default(),
        dialects,
        embedding,
        errors: BTreeMap::new(),
        ids: BTreeMap::new(),
        references: References::new(document),
        patterns: Patterns::default(),
        pointer: String::new(),
        unknown_keywords: Vec::new(),
    };
    compiler.add(document, 0);
    while let Some(reference) = compiler.references.resolve_next(compiler.graph.targets.len()) {
        let references::Resolved { json, resource, pointer, dynamic_anchor } = reference
            // An invalid subschema may be why the target was not found.
            .map_err(|error| compiler.errors.pop_first().map_or(error, |(_, cause)| cause))?;
        // A keyword that holds the targets of references is not a mistake.
        compiler.unknown_keywords.retain(|keyword| !pointer.starts_with(&format!("{keyword}/")));
        compiler.pointer = pointer;
        let id = compiler.add(json, resource);
        compiler.graph.targets.push(super::graph::Target { id, dynamic_anchor });
    }

    let Compiler { mut graph, unknown_keywords, errors, .. } = compiler;
    let reachable = analysis::reachable(&graph);
    for (id, error) in errors {
        if reachable.contains(&id) {
            return Err(error);
        }
        // Release 0.4 did not compile unused subschemas.
        graph.compatibility_warnings.entry(UNUSED_AND_INVALID).or_insert(error);
    }
    analysis::check_expansion(&graph)?;
    graph.tags = analysis::find_tags(&graph);
    graph.warnings = analysis::warnings(&graph, document, &unknown_keywords);
    Ok(graph)
}

fn is_listed(keywords: &str, name: &str) -> bool {
    keywords.split(' ').any(|keyword| keyword == name)
}

impl<'d> Compiler<'d> {
    fn invalid(&self, expected: &str) -> String {
        format!("the schema is invalid at \"{}\": expected {expected}", self.pointer)
    }

    /// Runs `work` with `segment` appended to the pointer.
    fn within<T>(&mut self, segment: &str, work: impl FnOnce(&mut Self) -> T) -> T {
        let length = self.pointer.len();
        self.pointer.extend(["/", &segment.replace('~', "~0").replace('/', "~1")]);
        let result = work(self);
        self.pointer.truncate(length);
        result
    }

    fn warn(&mut self, warning: &'static str) {
        let location = || format!("first at {:?}", self.pointer);
        self.graph.compatibility_warnings.entry(warning).or_insert_with(location);
    }

    fn check_dialect(url: &Value) -> Result<(), String> {
        Dialect::from_url(url).map(drop).ok_or_else(|| {
            format!("$schema is {url}; remove it, or name draft 4, 6, 7, 2019-09 or 2020-12")
        })
    }

    /// Adds a subschema with its descendants, unless it was added before. Errors are only
    /// recorded, because they do not matter if the subschema is never applied.
    fn add(&mut self, json: &'d Value, resource: ResourceId) -> SubschemaId {
        let id = *self.ids.entry(std::ptr::from_ref(json)).or_insert(self.graph.subschemas.len());
        if id < self.graph.subschemas.len() {
            return id;
        }
        self.graph.subschemas.push(Subschema { resource, ..Subschema::default() });
        match json {
            Value::Bool(true) => {}
            Value::Bool(false) => self.graph.subschemas[id]
                .keywords
                .push(Keyword { name: "false", rule: Rule::Never }),
            Value::Object(object) => {
                let resource = self.identify(json, object, id, resource).unwrap_or_else(|error| {
                    self.errors.insert(id, error);
                    resource
                });
                self.graph.subschemas[id] = self.compile_object(object, id, resource);
            }
            _ => {
                self.errors.insert(id, self.invalid("a schema, which is an object or a boolean"));
            }
        }
        id
    }

    /// Returns the keyword that holds a subschema's URL, or `None` if its dialect ignores that.
    fn id_keyword(&self, object: &Object, id: SubschemaId) -> Option<&'static str> {
        let is_own = self.embedding == Embedding::Own;
        let dialect = if is_own { self.dialects.of(object) } else { self.dialects.root };
        let is_document = id == 0 || is_own && object.contains_key("$schema");
        (is_document || !dialect.is_only_reference(object)).then_some(dialect.id_keyword())
    }

    /// Registers a subschema's `$id` and anchors. Returns the resource that it belongs to.
    fn identify(
        &mut self,
        json: &'d Value,
        object: &Object,
        id: SubschemaId,
        mut resource: ResourceId,
    ) -> Result<ResourceId, String> {
        if let Some(url) = json.get("$schema") {
            Self::check_dialect(url)?;
        }
        if let Some(id_keyword) = self.id_keyword(object, id)
            && let Some(url) = json.get(id_keyword)
        {
            let url = self.within(id_keyword, |this| this.string(url))?;
            resource = self.references.add_id(url, json, resource)?;
        }
        // `$recursiveAnchor` works like a dynamic anchor with an empty name.
        let recursive_anchor = (json["$recursiveAnchor"] == true).then_some("");
        let dynamic_anchor = json["$dynamicAnchor"].as_str().or(recursive_anchor);
        for name in json["$anchor"].as_str().into_iter().chain(dynamic_anchor) {
            self.references.add_anchor(name, json, resource)?;
        }
        if let Some(name) = dynamic_anchor {
            self.graph.dynamic_anchors.entry(name.to_owned()).or_default().insert(resource, id);
        }
        Ok(resource)
    }

    fn compile_object(
        &mut self,
        object: &'d Object,
        id: SubschemaId,
        resource: ResourceId,
    ) -> Subschema {
        let mut keywords = Vec::new();
        for name in RULE_KEYWORDS.split(' ') {
            if let Some(argument) = object.get(name) {
                let rules = self.rules(name, argument, object, resource).unwrap_or_else(|error| {
                    self.errors.entry(id).or_insert(error);
                    Vec::new()
                });
                keywords.extend(rules.into_iter().map(|rule| Keyword { name, rule }));
            }
        }
        let dialect = if self.embedding == Embedding::Root {
            self.dialects.root
        } else {
            self.dialects.of(object)
        };
        if dialect.is_only_reference(object) {
            keywords.retain(|keyword| keyword.name == "$ref");
        }

        for (name, argument) in object {
            match name.as_str() {
                // References may lead into these.
                "$defs" | "definitions" => {
                    if let Err(error) = self.within(name, |this| this.map(argument, resource)) {
                        self.errors.entry(id).or_insert(error);
                    }
                }
                "then" | "else" | "contentSchema" | "additionalItems" => {
                    self.sibling(object, name, resource);
                }
                _ if is_listed(RULE_KEYWORDS, name) || is_listed(OTHER_KEYWORDS, name) => {}
                _ if name.starts_with("x-") => {}
                _ if self.unknown_keywords.len() > analysis::MAX_REPORTED_KEYWORDS => {}
                _ => self.within(name, |this| this.unknown_keywords.push(this.pointer.clone())),
            }
        }
        let is_nullable = self.nullable(object, &keywords);
        let examples = object.get("examples").and_then(Value::as_array).into_iter().flatten();
        let examples = examples.chain(object.get("example")).chain(object.get("default"));
        Subschema {
            keywords,
            resource,
            is_nullable,
            format: object.get("format").and_then(Value::as_str).map(str::to_owned),
            examples: examples.cloned().collect(),
        }
    }

    /// Returns whether `nullable` allows null. It overrides all keywords, because generators put it
    /// beside `allOf`, `$ref` and `enum` too.
    fn nullable(&mut self, object: &Object, keywords: &[Keyword]) -> bool {
        if object.get("nullable") != Some(&Value::Bool(true)) {
            return false;
        }
        if self.dialects.of(object) != Dialect::Undeclared {
            self.warn(NULLABLE_IGNORED);
            return false;
        }
        let mut rules = keywords.iter().map(|keyword| &keyword.rule);
        if rules.any(|rule| matches!(rule, Rule::Enum(values, _) if !values.contains(&Value::Null)))
        {
            self.warn(NULLABLE_OVERRIDES);
        }
        true
    }

    /// Compiles a keyword. Keywords that work together give one rule, under the first of their names.
    fn rules(
        &mut self,
        name: &str,
        argument: &'d Value,
        object: &'d Object,
        resource: ResourceId,
    ) -> Result<Vec<Rule>, String> {
        let has = |name| object.contains_key(name);
        let rule = match name {
            "patternProperties" if has("properties") => return Ok(Vec::new()),
            "additionalProperties" if has("properties") || has("patternProperties") => {
                return Ok(Vec::new());
            }
            "properties" | "patternProperties" | "additionalProperties" => {
                Rule::Members(self.members(object, resource)?)
            }
            "items" if has("prefixItems") => return Ok(Vec::new()),
            "prefixItems" => Rule::Items {
                prefix: self.within(name, |this| this.list(argument, resource))?,
                rest: self.sibling(object, "items", resource),
            },
            "items" if argument.is_array() => Rule::Items {
                prefix: self.within(name, |this| this.list(argument, resource))?,
                rest: self.sibling(object, "additionalItems", resource),
            },
            "items" => {
                Rule::Items { prefix: Vec::new(), rest: self.sibling(object, name, resource) }
            }
            "contains" => {
                let [min, max] = ["minContains", "maxContains"].map(|name| {
                    object.get(name).map(|count| self.within(name, |this| this.count(count)))
                });
                let schema = self.within(name, |this| this.add(argument, resource));
                Rule::Contains {
                    schema,
                    min: min.unwrap_or(Ok(1))?,
                    max: max.unwrap_or(Ok(u64::MAX))?,
                    marks_items: matches!(
                        self.dialects.of(object),
                        Dialect::Draft2020 | Dialect::Undeclared
                    ),
                }
            }
            "if" => Rule::If {
                condition: self.within(name, |this| this.add(argument, resource)),
                then: self.sibling(object, "then", resource).filter(|_| *argument != false),
                otherwise: self.sibling(object, "else", resource).filter(|_| *argument != true),
            },
            "dependentRequired" | "dependentSchemas" | "dependencies" => {
                return self.within(name, |this| this.dependencies(argument, resource));
            }
            "uniqueItems" if *argument == false => return Ok(Vec::new()),
            // In draft 4 and OpenAPI 3.0, these only modify `minimum` and `maximum`.
            "exclusiveMinimum" | "exclusiveMaximum" if argument.is_boolean() => {
                return Ok(Vec::new());
            }
            _ => self.within(name, |this| this.simple_rule(name, argument, object, resource))?,
        };
        Ok(vec![rule])
    }

    fn simple_rule(
        &mut self,
        name: &str,
        argument: &'d Value,
        object: &Object,
        resource: ResourceId,
    ) -> Result<Rule, String> {
        let side = if name.to_lowercase().contains("min") { Greater } else { Less };
        let length = |type_name| Ok(Rule::Length { type_name, limit: self.count(argument)?, side });
        let number = || argument.as_number().cloned().ok_or_else(|| self.invalid("a number"));
        let is_set = |flag| object.get(flag) == Some(&Value::Bool(true));
        Ok(match name {
            "type" => Rule::Type(self.type_names(argument)?),
            "const" => enum_rule(std::slice::from_ref(argument))?,
            "enum" => enum_rule(self.array(argument)?)?,
            "minimum" => {
                Rule::Bound { limit: number()?, side, is_exclusive: is_set("exclusiveMinimum") }
            }
            "maximum" => {
                Rule::Bound { limit: number()?, side, is_exclusive: is_set("exclusiveMaximum") }
            }
            "exclusiveMinimum" | "exclusiveMaximum" => {
                Rule::Bound { limit: number()?, side, is_exclusive: true }
            }
            "multipleOf" if argument.as_f64() > Some(0.0) => {
                let divisor = number()?;
                self.graph.has_multiple_of = true;
                Rule::MultipleOf(divisor)
            }
            "multipleOf" => return Err(self.invalid("a positive number")),
            "minLength" | "maxLength" => return length("string"),
            "minItems" | "maxItems" => return length("array"),
            "minProperties" | "maxProperties" => return length("object"),
            "required" => Rule::Required { trigger: None, names: self.names(argument)? },
            "pattern" => Rule::Pattern(self.pattern(self.string(argument)?)?),
            "uniqueItems" if argument.is_boolean() => Rule::UniqueItems,
            "uniqueItems" => return Err(self.invalid("a boolean")),
            "propertyNames" => Rule::MemberNames(self.add(argument, resource)),
            "$ref" | "$dynamicRef" | "$recursiveRef" => {
                let url = self.string(argument)?;
                Rule::Reference(self.references.add(url, resource, name != "$ref"))
            }
            "allOf" | "anyOf" | "oneOf" if self.array(argument)?.is_empty() => {
                return Err(self.invalid("at least one schema"));
            }
            "allOf" => Rule::AllOf(self.list(argument, resource)?),
            "anyOf" | "oneOf" => Rule::Union {
                branches: self.list(argument, resource)?,
                is_exclusive: name == "oneOf",
            },
            "not" => Rule::Not(self.add(argument, resource)),
            "unevaluatedProperties" => Rule::Unevaluated("object", self.add(argument, resource)),
            "unevaluatedItems" => Rule::Unevaluated("array", self.add(argument, resource)),
            _ => unreachable!("{name} is not a simple rule"),
        })
    }

    fn members(&mut self, object: &'d Object, resource: ResourceId) -> Result<Members, String> {
        let others = self.sibling(object, "additionalProperties", resource);
        let mut members = Members { others, ..Members::default() };
        if let Some(argument) = object.get("properties") {
            members.named = self.within("properties", |this| this.map(argument, resource))?;
        }
        if let Some(argument) = object.get("patternProperties") {
            for (source, id) in
                self.within("patternProperties", |this| this.map(argument, resource))?
            {
                members.matching.push((self.pattern(&source)?, id));
            }
        }
        Ok(members)
    }

    fn dependencies(&mut self, json: &'d Value, resource: ResourceId) -> Result<Vec<Rule>, String> {
        let dependencies = json.as_object().ok_or_else(|| self.invalid("an object"))?;
        let compile = |(name, dependency): (&String, &'d Value)| {
            self.within(name, |this| match dependency {
                Value::Array(_) => Ok(Rule::Required {
                    trigger: Some(name.clone()),
                    names: this.names(dependency)?,
                }),
                _ => Ok(Rule::Dependent(name.clone(), this.add(dependency, resource))),
            })
        };
        dependencies.iter().map(compile).collect()
    }

    fn pattern(&mut self, source: &str) -> Result<std::sync::Arc<Pattern>, String> {
        let pattern = self.patterns.compile(source)?;
        if pattern.is_ambiguous {
            self.warn(AMBIGUOUS_PATTERN);
        }
        Ok(pattern)
    }

    // The types of arguments.

    /// Adds the subschema under `name`, if there is one.
    fn sibling(
        &mut self,
        object: &'d Object,
        name: &str,
        resource: ResourceId,
    ) -> Option<SubschemaId> {
        object.get(name).map(|json| self.within(name, |this| this.add(json, resource)))
    }

    fn list(&mut self, json: &'d Value, resource: ResourceId) -> Result<Vec<SubschemaId>, String> {
        let schemas = self.array(json)?.iter().enumerate();
        schemas
            .map(|(index, json)| {
                Ok(self.within(&index.to_string(), |this| this.add(json, resource)))
            })
            .collect()
    }

    fn map(
        &mut self,
        json: &'d Value,
        resource: ResourceId,
    ) -> Result<BTreeMap<String, SubschemaId>, String> {
        let schemas = json.as_object().ok_or_else(|| self.invalid("an object"))?.iter();
        schemas
            .map(|(name, json)| {
                Ok((name.clone(), self.within(name, |this| this.add(json, resource))))
            })
            .collect()
    }

    fn array(&self, json: &'d Value) -> Result<&'d [Value], String> {
        json.as_array().map(Vec::as_slice).ok_or_else(|| self.invalid("an array"))
    }

    fn string(&self, json: &'d Value) -> Result<&'d str, String> {
        json.as_str().ok_or_else(|| self.invalid("a string"))
    }

    fn names(&self, json: &Value) -> Result<Vec<String>, String> {
        serde_json::from_value(json.clone()).map_err(|_| self.invalid("an array of member names"))
    }

    fn count(&self, json: &Value) -> Result<u64, String> {
        let count = json.as_f64().filter(|count| *count >= 0.0 && count.fract() == 0.0);
        count.map(|count| count as u64).ok_or_else(|| self.invalid("a non-negative integer"))
    }

    fn type_names(&self, json: &Value) -> Result<Vec<&'static str>, String> {
        let names = json.as_array().map_or(std::slice::from_ref(json), Vec::as_slice).iter();
        let names = names.map(|name| TYPE_NAMES.into_iter().find(|known| name == known));
        let names = names.collect::<Option<Vec<_>>>().filter(|names| !names.is_empty());
        names.ok_or_else(|| self.invalid(&format!("one of {}", TYPE_NAMES.join(", "))))
    }
}

fn enum_rule(values: &[Value]) -> Result<Rule, String> {
    let values = values.iter().map(|value| instance::parse(value.to_string().as_bytes()));
    let values: Vec<Value> = values.collect::<Result<_, _>>().map_err(|error| error.to_string())?;
    let cost = values.iter().map(comparison_cost).sum();
    Ok(Rule::Enum(values, cost))
}
