//! The description of the API as OpenAPI 3.1, generated from the table of routes and the types of
//! the documents.

use std::sync::LazyLock;

use axum::http::{Method, header};
use axum::response::IntoResponse;
use sched_document::Document;
use sched_proto::limits::SUBMIT_MANY_ITEMS_MAX;
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::key::IDEMPOTENCY_KEY;
use super::route::{BodyKind, HandlerResult, ParsedRequest, ResponseKind, Route, route};
use super::schema::Schema;
use super::table::routes;
use crate::error;

static OPENAPI_JSON: LazyLock<String> = LazyLock::new(|| format!("{:#}\n", build_document()));

pub(super) fn openapi_routes() -> Vec<Route> {
    vec![route!(
        GET "/openapi.json" [] get_openapi_document => Map<String, Value>,
        "Describes this API"
    )]
}

async fn get_openapi_document(_: &ParsedRequest) -> HandlerResult {
    Ok(([(header::CONTENT_TYPE, "application/json")], OPENAPI_JSON.as_str()).into_response())
}

/// Builds the OpenAPI document from the table of routes.
fn build_document() -> Value {
    let settings = SchemaSettings::draft2020_12().for_serialize().with(|settings| {
        settings.definitions_path = "/components/schemas".into();
        settings.meta_schema = None;
    });
    let mut generator = settings.into_generator();
    let error_schema = generator.subschema_for::<error::HttpErrorBody<'_>>().to_value();

    let mut paths = Map::new();
    for route in routes() {
        let path = paths.entry(route.path).or_insert_with(|| json!({}));
        let method = route.method.as_str().to_lowercase();
        path[method] = describe_operation(route, &mut generator, &error_schema);
    }

    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "sched",
            "version": "1",
            "description": "The calls of the gRPC API as JSON. docs/reference/http.md has \
                            examples.",
            "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
        },
        // The URL is relative to this document, so that it stays correct behind any path prefix.
        "servers": [{ "url": "../v1" }],
        "security": [{ "token": [] }],
        "paths": paths,
        "components": {
            "schemas": generator.take_definitions(true),
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
        },
    });

    unwrap_descriptions(&mut document);
    document
}

/// Joins the lines of each paragraph in all descriptions. They come from doc comments, whose line
/// breaks mean nothing.
fn unwrap_descriptions(value: &mut Value) {
    match value {
        Value::Object(members) => {
            if let Some(Value::String(text)) = members.get_mut("description") {
                let paragraphs: Vec<String> =
                    text.split("\n\n").map(|paragraph| paragraph.replace('\n', " ")).collect();
                *text = paragraphs.join("\n\n");
            }

            for member in members.values_mut() {
                unwrap_descriptions(member);
            }
        }
        Value::Array(items) => {
            for item in items {
                unwrap_descriptions(item);
            }
        }
        _ => {}
    }
}

/// Returns the name of an operation: `get_tasks_task` for `GET /tasks/{task}`.
pub(super) fn operation_id(route: &Route) -> String {
    let path = route.path.trim_end_matches(".json").replace(['{', '}'], "");
    format!("{}{}", route.method.as_str().to_lowercase(), path.replace(['/', '-'], "_"))
}

/// Describes a route: its parameters, its responses and its body.
fn describe_operation(
    route: &Route,
    generator: &mut SchemaGenerator,
    error_schema: &Value,
) -> Value {
    let mut operation = json!({
        "operationId": operation_id(route),
        "summary": route.summary,
        "parameters": describe_parameters(route),
        "responses": {
            (success_status(route)): success_response(route, generator, error_schema),
            "default": {
                "description": "Why it failed",
                "content": { (error::PROBLEM_JSON): { "schema": error_schema } },
            },
        },
    });

    if let Some(schema) = body_schema(route, generator) {
        let mut content = json!({ "schema": schema });
        if matches!(route.body, BodyKind::Task) {
            content["example"] = json!({ "action": { "sample": "ok" } });
        }

        let is_optional =
            matches!(route.body, BodyKind::Fields) && route.fields.required.is_empty();
        operation["requestBody"] = json!({
            "required": !is_optional,
            "content": { "application/json": content },
        });
    }
    operation
}

/// Describes the parameters that a route takes in its path, query and headers.
fn describe_parameters(route: &Route) -> Vec<Value> {
    let mut parameters: Vec<Value> = route
        .path
        .split('/')
        .filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'))
        .map(path_parameter)
        .collect();
    for (name, field) in &route.query.fields {
        parameters.push(query_parameter(name, field.clone()));
    }

    if route.is_mutating() {
        let text =
            "Makes it safe to repeat the request for 24 hours: the same key gets the first answer";
        let schema = json!({ "type": "string", "pattern": "^[ -~]{1,200}$" });
        parameters.push(header_parameter(IDEMPOTENCY_KEY, text, &schema));
    }

    if route.has_preconditions {
        let text =
            "The ETag of the state that is to be changed; PUT and PATCH of tasks also take *";
        let schema = json!({ "type": "string", "pattern": "^(\"[1-9][0-9]{0,18}\"|\\*)$" });
        parameters.push(header_parameter("if-match", text, &schema));

        let schema = json!({ "enum": ["*"] });
        parameters.push(header_parameter("if-none-match", "* only creates", &schema));
    }
    parameters
}

fn path_parameter(name: &str) -> Value {
    json!({ "name": name, "in": "path", "required": true, "schema": path_parameter_schema(name) })
}

/// Returns the JSON schema for the path parameter `name`.
fn path_parameter_schema(name: &str) -> Value {
    match name {
        "run" => json!({ "type": "string", "pattern": "^[0-9]{1,19}:[0-9]{1,9}$" }),
        // A node id is a string, because many JSON parsers round 64-bit numbers.
        "node" => json!({ "type": "string", "pattern": "^[0-9]{1,20}$" }),
        "token" => json!({ "type": "integer", "minimum": 0, "maximum": u64::MAX }),
        _ => json!({ "type": "string", "minLength": 1 }),
    }
}

fn query_parameter(name: &str, mut schema: Value) -> Value {
    let help = schema.as_object_mut().and_then(|schema| schema.remove("description"));
    let mut parameter =
        json!({ "name": name, "in": "query", "description": help, "schema": schema });
    if schema["type"] == "boolean" {
        // A flag needs no value: `?failing` means `?failing=true`.
        parameter["allowEmptyValue"] = true.into();
    }
    parameter
}

fn header_parameter(name: &str, text: &str, schema: &Value) -> Value {
    json!({ "name": name, "in": "header", "description": text, "schema": schema })
}

/// Allows `null` for a field, which means the same as omitting the field.
fn make_nullable(mut schema: Value) -> Value {
    if let Some(Value::Array(words)) = schema.get_mut("enum") {
        words.push(Value::Null);
    }
    if let Some(kind) = schema.get_mut("type") {
        *kind = json!([kind, "null"]);
    }
    schema
}

/// Returns the schema of a list that is not empty.
fn list_schema(item: Value, items_max: usize) -> Value {
    json!({ "type": "array", "items": item, "minItems": 1, "maxItems": items_max })
}

/// Returns the schema of a route's body, or `None` if the route takes no body.
fn body_schema(route: &Route, generator: &mut SchemaGenerator) -> Option<Value> {
    let mut task = || generator.subschema_for::<Document>().to_value();

    let schema = match route.body {
        BodyKind::Nothing => return None,
        BodyKind::Task => task(),
        BodyKind::Patch => json!({
            "type": "object",
            "description": "Changed fields of the TaskDocument; null removes a field",
            "additionalProperties": true,
        }),
        BodyKind::Tasks => list_schema(task(), SUBMIT_MANY_ITEMS_MAX),
        BodyKind::TaskSet => json!({ "type": "array", "items": task(), "maxItems": 1000 }),
        BodyKind::Settings => json!({
            "type": "object",
            "additionalProperties": { "anyOf": [
                { "type": ["string", "number", "boolean", "null"] },
                { "type": "array", "items": { "type": "string" } },
            ] },
        }),
        BodyKind::Fields | BodyKind::Unparsed => object_schema(&route.fields),
        BodyKind::UnparsedList { items_max } => {
            list_schema(object_schema(&route.fields), items_max)
        }
    };
    Some(schema)
}

/// Returns the schema of a JSON object that may have only the fields of `body`.
fn object_schema(body: &Schema) -> Value {
    let properties: Map<String, Value> = body
        .fields
        .iter()
        .map(|(name, field)| (name.clone(), make_nullable(field.clone())))
        .collect();
    json!({
        "type": "object",
        "properties": properties,
        "required": body.required,
        "additionalProperties": false,
    })
}

/// Returns the HTTP status of a successful response.
fn success_status(route: &Route) -> &'static str {
    match (&route.method, route.path) {
        (&Method::POST, "/tasks" | "/tasks/{task}/run") | (&Method::PUT, "/tasks/{task}") => "2XX",
        _ => "200",
    }
}

/// Describes the response that a route sends if it succeeds.
fn success_response(route: &Route, generator: &mut SchemaGenerator, error_schema: &Value) -> Value {
    let content_type = match route.output {
        ResponseKind::Text(content_type) => content_type,
        _ => "application/json",
    };
    let schema = match route.output {
        ResponseKind::Text(_) => json!({ "type": "string" }),
        ResponseKind::One(schema) if matches!(route.body, BodyKind::Tasks) => {
            batch_schema(&schema(generator).to_value(), error_schema)
        }
        ResponseKind::One(schema) => schema(generator).to_value(),
        ResponseKind::Page(name, schema) => page_schema(name, &schema(generator).to_value()),
    };

    let mut response =
        json!({ "description": "Done", "content": { (content_type): { "schema": schema } } });
    if let Some(links) = response_links(route) {
        response["links"] = links;
    }
    response
}

/// Returns the schema of the response to a batch, which has a reply or an error for each task.
fn batch_schema(reply_schema: &Value, error_schema: &Value) -> Value {
    let results = json!({
        "type": "array",
        "items": { "anyOf": [reply_schema, error_schema] },
        "description": "One for each task, in order",
    });
    json!({
        "type": "object",
        "properties": { "results": results },
        "required": ["results"],
    })
}

/// Returns the schema of a page that has its items under the key `name`.
fn page_schema(name: &str, item_schema: &Value) -> Value {
    json!({
        "type": "object",
        "properties": {
            (name): {
                "type": "array",
                "items": item_schema,
                "description": "The entries of this page",
            },
            "next_cursor": {
                "type": ["string", "null"],
                "description": "The `cursor` of the next page",
            },
        },
        "required": [name, "next_cursor"],
    })
}

/// For a route that creates a task or run, returns OpenAPI links to the operations that take its
/// id.
fn response_links(route: &Route) -> Option<Value> {
    let (parameter, id_expression) = match (&route.method, route.path) {
        (&Method::POST, "/tasks") | (&Method::PUT, "/tasks/{task}") => {
            ("task", "$response.body#/id")
        }
        (&Method::POST, "/tasks/{task}/run") => ("run", "$response.body#/run"),
        _ => return None,
    };
    let placeholder = format!("{{{parameter}}}");

    let mut links = Map::new();
    for target in routes().iter().filter(|target| target.path.contains(&placeholder)) {
        let operation = operation_id(target);
        let link =
            json!({ "operationId": operation, "parameters": { (parameter): id_expression } });
        links.insert(operation, link);
    }
    Some(Value::Object(links))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    #[test]
    fn each_operation_has_a_name_of_its_own() {
        let names: BTreeSet<String> = routes().iter().map(operation_id).collect();
        assert_eq!(names.len(), routes().len());
        assert!(
            names.contains("get_tasks_task") && names.contains("post_nodes_hand_over"),
            "{names:?}"
        );
    }

    #[test]
    fn references_lead_to_schemas() {
        fn check(value: &Value, all: &Value) {
            if let Some(reference) = value.get("$ref").and_then(Value::as_str) {
                assert!(all.pointer(reference.trim_start_matches('#')).is_some(), "{reference}");
            }
            match value {
                Value::Object(fields) => fields.values().for_each(|value| check(value, all)),
                Value::Array(items) => items.iter().for_each(|value| check(value, all)),
                _ => {}
            }
        }
        let all = build_document();
        check(&all, &all);
        assert!(all.pointer("/components/schemas/TaskDocument/properties/policy").is_some());
    }

    #[test]
    fn every_property_has_a_description() {
        fn find_undescribed(value: &Value, place: &str, found: &mut Vec<String>) {
            for (name, property) in value["properties"].as_object().into_iter().flatten() {
                if property["description"].as_str().is_none_or(str::is_empty) {
                    found.push(format!("{place}: {name}"));
                }
            }
            for (name, inner) in value.as_object().into_iter().flatten() {
                find_undescribed(inner, &format!("{place}/{name}"), found);
            }
            for item in value.as_array().into_iter().flatten() {
                find_undescribed(item, place, found);
            }
        }

        let mut found = Vec::new();
        find_undescribed(&build_document(), "", &mut found);
        assert!(found.is_empty(), "write a comment above each of these fields: {found:#?}");
    }

    /// `UPDATE_GOLDEN=1` rewrites the file; read the diff.
    #[test]
    fn openapi_document_matches_golden_file() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/openapi.json");
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(&path, OPENAPI_JSON.as_str()).unwrap();
        }
        let kept = std::fs::read_to_string(&path).unwrap_or_default();
        let differs = kept.lines().zip(OPENAPI_JSON.lines()).find(|(kept, now)| kept != now);
        assert_eq!(differs, None, "UPDATE_GOLDEN=1 rewrites docs/openapi.json");
        assert_eq!(kept.lines().count(), OPENAPI_JSON.lines().count());
    }
}
