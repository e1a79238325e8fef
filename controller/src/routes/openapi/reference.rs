//! Makes the HTTP reference, `docs/reference/http.md`, from the OpenAPI document.

use holdfast_api::schemas::NO_CONTROL_CHARACTERS;
use serde_json::Value;

const HEAD: &str = "# HTTP reference

<!-- Made by `make reference` from controller/src/routes/openapi and the types of controller/api. Change those, not this file. -->

Each controller serves this description as OpenAPI 3.1 at `/ctrl/openapi.json`. [sockets.md](sockets.md) describes the messages
on the WebSockets.";

pub fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

pub fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

pub fn operations(document: &Value) -> impl Iterator<Item = (String, &str, &Value)> {
    entries(&document["paths"]).flat_map(|(path, methods)| {
        entries(methods).map(|(method, operation)| (method.to_uppercase(), path.as_str(), operation))
    })
}

fn line(text: &Value) -> String {
    text.as_str().unwrap_or_default().replace('\n', " ")
}

fn joined(parts: impl Iterator<Item = String>, separator: &str) -> String {
    parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join(separator)
}

fn link(heading: &str) -> String {
    let anchor = heading.to_lowercase().replace(['/', '{', '}', '.'], "").replace(' ', "-");
    format!("[{heading}](#{anchor})")
}

/// Formats a Markdown table, or nothing if there are no rows.
fn table<const N: usize>(head: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let row = |cells: [String; N]| format!("| {} |", cells.map(|cell| cell.replace('|', "\\|")).join(" | "));
    let rows = joined(rows.map(row), "\n");
    if rows.is_empty() { rows } else { format!("| {} |\n|{}\n{rows}", head.join(" | "), " --- |".repeat(N)) }
}

fn name(name: &str, is_required: bool) -> String {
    format!("`{name}`{}", if is_required { " (required)" } else { "" })
}

fn kind(schema: &Value) -> String {
    if let Some((_, name)) = line(&schema["$ref"]).rsplit_once('/') {
        return link(name);
    }
    let base = if let Some(choices) = schema.get("oneOf") {
        joined(items(choices).map(kind), " or ")
    } else if let Some(words) = schema.get("enum") {
        joined(items(words).map(|word| format!("`{}`", line(word))), ", ")
    } else if let Some(element) = schema.get("items") {
        format!("array of {}", kind(element))
    } else if let Some(fields) = schema.get("properties") {
        format!("{{{}}}", joined(entries(fields).map(|(name, of)| format!("`{name}`: {}", kind(of))), ", "))
    } else if schema["additionalProperties"].is_object() {
        format!("map of ({})", kind(&schema["additionalProperties"]))
    } else if let Some(version) = line(&schema["format"]).strip_prefix("ipv") {
        format!("IPv{version} address")
    } else {
        joined(items(&schema["type"]).chain([&schema["type"]]).map(line), " or ")
    };
    let pattern = schema["pattern"].as_str().map(|pattern| match pattern {
        NO_CONTROL_CHARACTERS => "no control characters".to_owned(),
        _ => format!("`{pattern}`"),
    });
    let bounds = [
        schema.get("minLength").or(schema.get("minItems")).map(|_| "not empty".to_owned()),
        schema.get("maxLength").map(|max| format!("at most {max} bytes")),
        schema.get("maxProperties").or(schema.get("maxItems")).map(|max| format!("at most {max} entries")),
        schema.get("maximum").map(|max| format!("{} to {max}", schema["minimum"])),
        pattern,
        schema.get("default").map(|value| format!("by default `{value}`")),
    ];
    joined([base].into_iter().chain(bounds.into_iter().flatten()), "; ")
}

fn content(message: &Value) -> String {
    let shown = entries(&message["content"]).map(|(media_type, of)| match media_type.as_str() {
        "application/json" => kind(&of["schema"]),
        "text/event-stream" => {
            format!("server-sent events of {}", kind(&of["schema"]["properties"]["data"]["contentSchema"]))
        }
        other => format!("`{other}`"),
    });
    joined(shown, " or ")
}

fn operation(method: &str, path: &str, operation: &Value) -> [String; 7] {
    let roles = items(&operation["security"]).map(|one| format!("`{}`", line(&one[super::ACCESS_TOKEN][0])));
    let roles = joined(roles, ", ");
    let parameters = items(&operation["parameters"]).map(|of| {
        [
            name(&line(&of["name"]), of["required"] == true),
            line(&of["in"]),
            kind(&of["schema"]),
            line(&of["description"]),
        ]
    });
    let body = operation.get("requestBody").map(|body| {
        format!("Body: {}{}.", content(body), if body["required"] == true { "" } else { ", or none" })
    });
    let (common, own): (Vec<_>, Vec<_>) =
        entries(&operation["responses"]).partition(|(_, of)| of["$ref"].is_string());
    let common = joined(common.into_iter().map(|(status, _)| status.clone()), ", ");
    let answers = own.into_iter().map(|(status, of)| {
        let headers = entries(&of["headers"])
            .map(|(name, of)| format!("Header `{name}`: {}", line(&of["description"])));
        [status.clone(), content(of), joined([line(&of["description"])].into_iter().chain(headers), " ")]
    });
    [
        format!("### {method} {path}"),
        format!("{}. {}", line(&operation["summary"]), line(&operation["description"])).trim().to_owned(),
        if roles.is_empty() { "No access token required.".to_owned() } else { format!("Roles: {roles}.") },
        table(["parameter", "in", "type", "meaning"], parameters),
        body.unwrap_or_default(),
        table(["status", "body", "meaning"], answers),
        if common.is_empty() { common } else { format!("{}: {common}.", link("Common refusals")) },
    ]
}

/// Returns a table row for each field of an object, including those of the objects that it is made of.
fn fields(document: &Value, schema: &Value) -> Vec<[String; 3]> {
    if let Some(place) = line(&schema["$ref"]).strip_prefix('#') {
        return fields(document, document.pointer(place).unwrap());
    }
    let own = entries(&schema["properties"]).map(|(field, of)| {
        let about =
            joined([of].into_iter().chain(items(&of["oneOf"])).map(|of| line(&of["description"])), " ");
        [name(field, items(&schema["required"]).any(|required| required == field)), kind(of), about]
    });
    own.chain(items(&schema["allOf"]).flat_map(|part| fields(document, part))).collect()
}

pub fn reference(document: &Value) -> String {
    let tagged = |tag: &Value| {
        operations(document).filter(|(.., of)| of["tags"][0] == tag["name"]).collect::<Vec<_>>()
    };
    let contents = items(&document["tags"]).flat_map(tagged);
    let contents =
        contents.map(|(method, path, of)| [link(&format!("{method} {path}")), line(&of["summary"])]);
    let refusals =
        super::COMMON_REFUSALS.into_iter().map(|(status, _, about)| [status.to_string(), about.to_owned()]);
    let mut blocks = vec![
        HEAD.to_owned(),
        document["info"]["description"].as_str().unwrap().to_owned(),
        table(["operation", "what it does"], contents),
        format!("## Common refusals\n\nThe body of each refusal is an {}.", link("ApiError")),
        table(["status", "`code` and meaning"], refusals),
    ];
    for tag in items(&document["tags"]) {
        blocks.push(format!("## {}", line(&tag["name"])));
        blocks.extend(tagged(tag).into_iter().flat_map(|(method, path, of)| operation(&method, path, of)));
    }
    blocks.push("## Types".to_owned());
    for (name, schema) in entries(&document["components"]["schemas"]) {
        let fields = table(["field", "type", "meaning"], fields(document, schema).into_iter());
        let shape = if fields.is_empty() { format!("Values: {}.", kind(schema)) } else { fields };
        blocks.extend([format!("### {name}"), line(&schema["description"]), shape]);
    }
    joined(blocks.into_iter(), "\n\n") + "\n"
}
