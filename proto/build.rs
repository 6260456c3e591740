//! Generates the wire types, their JSON form and the services from `proto/*.proto`. It uses the
//! `protox` crate, so `protoc` need not be installed.

use std::path::PathBuf;

use protox::prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor,
    MethodDescriptor,
};

const DERIVE_JSON: &str = "#[derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema)]";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");

    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_source_info(true).include_imports(true);
    compiler.open_files([
        "scheduler.proto",
        "access.proto",
        "maintenance.proto",
        "worker.proto",
        "peer.proto",
    ])?;

    let pool = compiler.descriptor_pool();
    let json_impls: String = pool.all_messages().filter_map(json_impl).collect();
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("rpc.rs"), rpc_impls(&pool))?;
    std::fs::write(out.join("json.rs"), json_impls)?;
    std::fs::write(out.join("wire.txt"), describe_wire(&pool))?;

    tonic_prost_build::configure()
        // Do not generate a `connect` constructor. Callers build their own channels, and the name
        // would clash with the worker's `Connect` method.
        .build_transport(false)
        .bytes(".")
        // Use ordered maps, so that equal tasks have equal encodings.
        .btree_map(".sched.v1")
        // Add `Eq` to these types, because prost does not derive it for messages that contain maps
        // or other messages.
        .type_attribute(".sched.v1.CommandAction", "#[derive(Eq)]")
        .type_attribute(".sched.v1.HttpAction", "#[derive(Eq)]")
        .type_attribute(".sched.v1.ContainerAction", "#[derive(Eq)]")
        .type_attribute(".sched.v1.Action.kind", "#[derive(Eq)]")
        // These two messages also need `Deserialize`, because they appear in JSON requests.
        .type_attribute(".sched.v1.AllowList", format!("{DERIVE_JSON} #[serde(transparent)]"))
        .type_attribute(
            ".sched.v1.SignOnRule",
            format!("{DERIVE_JSON} #[serde(deny_unknown_fields)]"),
        )
        // Do not derive `Debug` for these messages, because they contain secrets. `src/secret.rs`
        // implements `Debug` without the secrets.
        .skip_debug([
            ".sched.worker.v1.Run",
            ".sched.v1.SetSecretRequest",
            ".sched.v1.SetChannelRequest",
            ".sched.v1.BackupRequest",
            ".sched.v1.SetProviderRequest",
        ])
        .compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}

/// Generates code that implements the traits in `src/rpc.rs` for every request type in the client
/// API.
fn rpc_impls(pool: &DescriptorPool) -> String {
    let mut code = String::new();
    for service in pool.services().filter(|service| service.package_name() == "sched.v1") {
        for method in service.methods() {
            code += &rpc_impl(service.name(), &method);
        }
    }
    code
}

/// Generates the trait implementations for the request type of one method.
fn rpc_impl(service: &str, method: &MethodDescriptor) -> String {
    let input = method.input();
    let output = method.output();
    let name = method.name();
    let request = input.name();
    let reply = output.name();

    let comments = request_field_comments(&input);
    let key_field = input.fields().find(|field| has_message_type(field, "RequestKey"));
    let key = match key_field {
        Some(field) => format!("Some(&mut self.{})", field.name()),
        None => "None".to_owned(),
    };

    let mut code = format!(
        "impl Rpc for v1::{request} {{
            type Reply = v1::{reply};
            const METHOD: ApiMethod = ApiMethod::{name};
            const PATH: &'static str = \"/sched.v1.{service}/{name}\";
            const FIELD_COMMENTS: &'static [(&'static str, &'static str)] = &{comments:?};
            fn key_mut(&mut self) -> Option<&mut Option<v1::RequestKey>> {{ {key} }}
        }}\n"
    );
    if !method.is_client_streaming() && !method.is_server_streaming() {
        code += &format!("impl UnaryRpc for v1::{request} {{}}\n");
    }
    code
}

/// Returns the name and comment of each field of a request, and of the fields one level below.
fn request_field_comments(request: &MessageDescriptor) -> Vec<(String, String)> {
    let mut comments = Vec::new();
    for field in request.fields() {
        comments.push((field.name().to_owned(), field_comment(&field)));

        if let Kind::Message(message) = field.kind() {
            for nested in message.fields() {
                let path = format!("{}.{}", field.name(), nested.name());
                comments.push((path, field_comment(&nested)));
            }
        }
    }
    comments
}

/// Generates the code that lists a message's JSON properties, for use in `src/json.rs`. Returns
/// `None` if the message has no JSON form. `proto/json.proto` describes the mapping rules.
fn json_impl(message: MessageDescriptor) -> Option<String> {
    let schema = option(&message.options(), "schema")?;

    // Emit properties in the order in which the `.proto` file declares them, not by field number.
    let mut code = String::new();
    let mut has_added_computed = false;
    for declaration in &message.descriptor_proto().field {
        let field = message.get_field_by_name(declaration.name())?;
        let form = option(&field.options(), "json").unwrap_or_default();
        match form.as_str() {
            "HIDDEN" => {}
            // All computed properties are emitted together, at the position of the first field
            // marked `COMPUTED`.
            "COMPUTED" if has_added_computed => {}
            "COMPUTED" => {
                code += "message.add_computed(out);\n";
                has_added_computed = true;
            }
            _ => code += &json_property(&field, &form),
        }
    }

    let name = message.name();
    let description = comment(&message.parent_file(), message.path());
    Some(format!("object!({name}, {schema:?}, {description:?}, |message, out| {{\n{code}}});\n"))
}

/// Generates the statement that adds a field to its message's JSON properties. `form` is the value
/// of the field's option `(json)`.
fn json_property(field: &FieldDescriptor, form: &str) -> String {
    let options = field.options();
    let name = option(&options, "rename").unwrap_or_else(|| field.name().replace("_unix_ms", ""));
    let description = field_comment(field);

    let place = format!("message.{}", field.name());
    let mut value = json_value(field, &place, form);
    if let Some(flag) = option(&options, "null_if") {
        value = format!("(!message.{flag}).then_some({value})");
    }
    let value_if_set = format!("is_set(&{place}).then_some({value})");

    match form {
        "FLATTEN" => {
            format!("{place}.as_ref().unwrap_or(&Default::default()).add_properties(out);\n")
        }
        "NULL_IF_EMPTY" => format!("out.add({name:?}, {description:?}, {value_if_set});\n"),
        "OMIT_IF_EMPTY" => format!("out.add_if_some({name:?}, {description:?}, {value_if_set});\n"),
        _ => format!("out.add({name:?}, {description:?}, {value});\n"),
    }
}

/// Returns a Rust expression that yields a field's JSON value. `place` is the Rust expression that
/// accesses the field.
fn json_value(field: &FieldDescriptor, place: &str, form: &str) -> String {
    let convert = match field.kind() {
        Kind::Enum(_) => return format!("State({place}())"),
        Kind::Int64 if field.name().ends_with("_unix_ms") => "Instant::from",
        Kind::Uint64 if form == "QUOTED" => "quoted",
        _ if has_message_type(field, "Param") => return format!("params_by_key(&{place})"),
        _ => return format!("&{place}"),
    };

    if field.is_list() {
        format!("{place}.iter().copied().map({convert}).collect::<Vec<_>>()")
    } else if field.supports_presence() {
        format!("{place}.map({convert})")
    } else {
        format!("{convert}({place})")
    }
}

fn has_message_type(field: &FieldDescriptor, name: &str) -> bool {
    field.kind().as_message().is_some_and(|message| message.name() == name)
}

/// Returns the value of a custom option that `proto/json.proto` defines, or `None` if the option is
/// not set. An enum value is returned as its name.
fn option(options: &DynamicMessage, name: &str) -> Option<String> {
    let (extension, value) =
        options.extensions().find(|(extension, _)| extension.name() == name)?;
    match extension.kind() {
        Kind::Enum(values) => Some(values.get_value(value.as_enum_number()?)?.name().to_owned()),
        _ => value.as_str().map(str::to_owned),
    }
}

fn field_comment(field: &FieldDescriptor) -> String {
    comment(&field.parent_file(), field.path())
}

/// Returns the comment above the declaration at `path` in a `.proto` file, joined into one line.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let Some(source) = &file.file_descriptor_proto().source_code_info else {
        return String::new();
    };
    match source.location.iter().find(|location| location.path == path) {
        Some(location) => location.leading_comments().trim().replace('\n', ""),
        None => String::new(),
    }
}

/// Describes the wire format that other releases rely on, with one line per method, field and enum
/// value.
fn describe_wire(pool: &DescriptorPool) -> String {
    let is_our_package = |name: &str| name.starts_with("sched.");
    let mut lines = String::new();

    for service in pool.services() {
        for method in service.methods() {
            let request = method.input();
            let reply = method.output();
            lines += &format!("{} {} {}\n", method.full_name(), request.name(), reply.name());
        }
    }

    for message in pool.all_messages().filter(|message| is_our_package(message.package_name())) {
        for field in message.fields() {
            let name = field.full_name();
            let list = if field.is_list() { "[]" } else { "" };
            lines += &format!("{name} {} {:?}{list}\n", field.number(), field.kind());
        }
    }

    for enumeration in pool.all_enums().filter(|item| is_our_package(item.package_name())) {
        for value in enumeration.values() {
            lines += &format!("{} {}\n", value.full_name(), value.number());
        }
    }

    lines
}
