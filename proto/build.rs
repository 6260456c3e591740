//! Generates the wire types and services from `proto/*.proto`; protox needs no protoc.

use protox::prost_reflect::DescriptorPool;
use protox::prost_reflect::prost_types::FileDescriptorSet;
use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(
        ["scheduler.proto", "access.proto", "maintenance.proto", "worker.proto", "peer.proto"],
        ["proto"],
    )?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("rpc.rs"), rpc_impls(&descriptors))?;
    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    std::fs::write(out.join("wire.txt"), describe_wire(&pool))?;
    tonic_prost_build::configure()
        // Callers build their channels themselves; a generated `connect` would also clash with the worker's call of that name.
        .build_transport(false)
        .bytes(".")
        // Ordered maps, so that equal tasks have equal encodings.
        .btree_map(".sched.v1")
        // Prost derives it only for messages without maps and messages in them.
        .type_attribute(".sched.v1.CommandAction", "#[derive(Eq)]")
        .type_attribute(".sched.v1.HttpAction", "#[derive(Eq)]")
        .type_attribute(".sched.v1.ContainerAction", "#[derive(Eq)]")
        .type_attribute(".sched.v1.Action.kind", "#[derive(Eq)]")
        // They contain secrets: `src/secret.rs` shows the rest.
        .skip_debug([
            ".sched.worker.v1.Run",
            ".sched.v1.SetSecretRequest",
            ".sched.v1.SetChannelRequest",
            ".sched.v1.BackupRequest",
            ".sched.v1.SetProviderRequest",
        ])
        .compile_fds(descriptors)?;
    Ok(())
}

/// Implements the traits of `src/rpc.rs` for the request of each call of the client API.
fn rpc_impls(descriptors: &FileDescriptorSet) -> String {
    let mut code = String::new();
    for file in descriptors.file.iter().filter(|file| file.package() == "sched.v1") {
        let methods =
            file.service.iter().flat_map(|service| service.method.iter().map(move |method| (service.name(), method)));
        for (service, method) in methods {
            let [request, reply] =
                [method.input_type(), method.output_type()].map(|name| name.trim_start_matches(".sched.v1."));
            let call = method.name();
            let messages = file.message_type.iter().filter(|message| message.name() == request);
            let mut fields = messages.flat_map(|message| &message.field);
            let key = fields.find(|field| field.type_name() == ".sched.v1.RequestKey");
            let key = key.map_or("None".to_owned(), |field| format!("Some(&mut self.{})", field.name()));
            code += &format!(
                "impl Rpc for v1::{request} {{
                    type Reply = v1::{reply};
                    const CALL: Call = Call::{call};
                    const PATH: &'static str = \"/sched.v1.{service}/{call}\";
                    fn key_mut(&mut self) -> Option<&mut Option<v1::RequestKey>> {{ {key} }}
                }}\n"
            );
            if !method.client_streaming() && !method.server_streaming() {
                code += &format!("impl UnaryRpc for v1::{request} {{}}\n");
            }
        }
    }
    code
}

/// Lists what programs of another release rely on: a line for each call, field and value of an enumeration.
fn describe_wire(pool: &DescriptorPool) -> String {
    let mut lines = String::new();
    for service in pool.services() {
        for call in service.methods() {
            lines += &format!("{} {} {}\n", call.full_name(), call.input().name(), call.output().name());
        }
    }
    for message in pool.all_messages() {
        for field in message.fields() {
            let list = if field.is_list() { "[]" } else { "" };
            lines += &format!("{} {} {:?}{list}\n", field.full_name(), field.number(), field.kind());
        }
    }
    for enumeration in pool.all_enums() {
        for value in enumeration.values() {
            lines += &format!("{} {}\n", value.full_name(), value.number());
        }
    }
    lines
}
