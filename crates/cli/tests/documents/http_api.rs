//! Generates the parts of `docs/reference/http-api.md` from the OpenAPI document and the index of the admin
//! server.

use super::markdown::{Document, escape, read, table};
use crate::command_line::node;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

static SPECIFICATION: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(&read("node/src/http/api/openapi.json")).unwrap());

/// The request line and the description of each operation.
fn operations() -> impl Iterator<Item = (String, &'static Value)> {
    entries(&SPECIFICATION["paths"]).flat_map(|(path, item)| {
        let operations = entries(item).filter(|(_, operation)| operation["operationId"].is_string());
        operations.map(move |(method, operation)| (format!("{} {path}", method.to_uppercase()), operation))
    })
}

pub(super) fn endpoint(id: &str) -> String {
    let (request, operation) = operations().find(|(_, it)| it["operationId"] == id).expect("an operation");
    let mut blocks = vec![format!("`{request}`\n")];
    blocks.extend(operation["description"].as_str().map(|text| escape(text) + "\n"));
    let parameters = items(&operation["parameters"]).map(resolve).map(|parameter| {
        let name = field_name(text(&parameter["name"]), parameter["required"] == true);
        [name, text(&parameter["in"]).to_owned(), kind(&parameter["schema"]), description(parameter)]
    });
    if operation["parameters"].is_array() {
        blocks.push(table(["Parameter", "In", "Type", "Description"], parameters));
    }
    let request_body = &operation["requestBody"];
    blocks
        .extend(request_body["description"].as_str().map(|text| format!("Request body: {}\n", escape(text))));
    for (title, body) in [("Request", request_body), ("Response", &operation["responses"]["200"])] {
        let schema = &body["content"]["application/json"]["schema"];
        if schema["$ref"].is_string() {
            blocks.push(format!("{title} body: {}.\n", kind(schema)));
        } else if schema["properties"].is_object() {
            blocks.push(table([&format!("{title} field"), "Type", "Description"], fields(schema, "")));
        }
    }
    let statuses: Vec<&str> = entries(&operation["responses"]).map(|(status, _)| status.as_str()).collect();
    blocks.push(format!("[Statuses](errors.md#http-statuses): {}.\n", statuses.join(", ")));
    blocks.join("\n")
}

/// A section for each named schema.
pub(super) fn objects() -> String {
    let section = |(name, schema): (&String, &Value)| {
        let mut blocks = vec![format!("### {name}\n")];
        blocks.extend(schema["description"].as_str().map(|text| escape(text) + "\n"));
        if schema["properties"].is_object() {
            blocks.push(table(["Field", "Type", "Description"], fields(schema, "")));
        }
        blocks.join("\n")
    };
    entries(&SPECIFICATION["components"]["schemas"]).map(section).collect::<Vec<_>>().join("\n")
}

/// All statuses except 200.
pub(super) fn statuses() -> String {
    let mut meanings: BTreeMap<&String, BTreeSet<String>> = BTreeMap::new();
    for (status, response) in operations().flat_map(|(_, operation)| entries(&operation["responses"])) {
        meanings.entry(status).or_default().insert(description(resolve(response)));
    }
    let rows = meanings.into_iter().filter(|(status, _)| *status != "200");
    let rows = rows.map(|(status, texts)| [status.clone(), texts.into_iter().collect::<Vec<_>>().join(" ")]);
    table(["Status", "Meaning"], rows)
}

pub(super) fn admin_endpoints() -> String {
    format!("```text\n{}\n```", node().get("/").trim_end())
}

/// Rows for the properties of an object and of the objects in its arrays. Required properties come first.
fn fields(schema: &Value, prefix: &str) -> Vec<[String; 3]> {
    let required: Vec<&str> = items(&schema["required"]).map(text).collect();
    let optional = entries(&schema["properties"]).map(|(name, _)| name.as_str());
    let mut rows = Vec::new();
    for name in required.iter().copied().chain(optional.filter(|name| !required.contains(name))) {
        let path = format!("{prefix}{name}");
        let field = &schema["properties"][name];
        rows.push([field_name(&path, required.contains(&name)), kind(field), description(field)]);
        rows.extend(fields(&field["items"], &format!("{path}[].")));
    }
    rows
}

fn field_name(name: &str, is_required: bool) -> String {
    if is_required { format!("`{name}`") } else { format!("`{name}` (optional)") }
}

/// The type of a schema in words, with its range and default.
fn kind(schema: &Value) -> String {
    let alternatives = |key: &str, describe: fn(&Value) -> String| {
        items(&schema[key]).map(describe).collect::<Vec<_>>().join(" or ")
    };
    let base = if let Some((_, name)) = text(&schema["$ref"]).rsplit_once('/') {
        format!("[{name}](http-api.md#{})", name.to_lowercase())
    } else if let Some(constant) = schema.get("const") {
        format!("`{constant}`")
    } else if schema["enum"].is_array() {
        alternatives("enum", |value| format!("`{}`", text(value)))
    } else if schema["oneOf"].is_array() {
        alternatives("oneOf", kind)
    } else if schema["type"].is_array() {
        alternatives("type", |name| text(name).to_owned())
    } else if schema["type"] == "array" {
        format!("array of {}", kind(&schema["items"]))
    } else if schema["format"] == "date-time" {
        "RFC 3339 time".to_owned()
    } else {
        schema["type"].as_str().unwrap_or("any").to_owned()
    };
    let notes = [("maximum", "at most"), ("maxItems", "at most"), ("default", "default")];
    let notes = notes.iter().filter_map(|(key, words)| Some(format!("{words} {}", schema.get(key)?)));
    [base].into_iter().chain(notes).collect::<Vec<_>>().join(", ")
}

fn resolve(value: &'static Value) -> &'static Value {
    value["$ref"].as_str().map_or(value, |reference| SPECIFICATION.pointer(&reference[1..]).unwrap())
}

fn description(value: &Value) -> String {
    escape(text(&value["description"]))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

#[test]
fn every_operation_is_documented() {
    let documents = Document::all();
    for (request, operation) in operations() {
        let marker = format!("<!-- generated: http-endpoint {} -->", text(&operation["operationId"]));
        assert!(documents.iter().any(|it| it.text.contains(&marker)), "{request}: no document has {marker}");
    }
}
