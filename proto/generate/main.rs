//! Compiles the .proto files. protox is a compiler written in Rust: nobody needs protoc.
//!
//! The result is committed, so that no other build needs the compiler. `make lint` fails if it is stale.

const SOURCES: &str = "proto/proto";
const OUT: &str = "proto/src/generated";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The messages of both are the core's; that they go by gRPC is the agent's business.
    let messages = ["trainer.proto", "peer.proto"];
    let mut files = protox::compile(messages, [SOURCES])?;
    for file in &mut files.file {
        file.service.clear();
    }
    prost_build::Config::new().out_dir(OUT).compile_fds(files)?;

    let files = protox::compile(["control.proto", "deviceplugin.proto"], [SOURCES])?;
    // Whoever connects brings the transport: a unix socket, or what agents have between them.
    with_status_json(tonic_prost_build::configure())
        .out_dir(OUT)
        .build_transport(false)
        .compile_fds(files)?;
    let ask = tonic_prost_build::manual::Method::builder()
        .name("ask")
        .route_name("AskV2")
        .input_type("crate::peer::Request")
        .output_type("crate::peer::Reply")
        .codec_path("tonic_prost::ProstCodec")
        .build();
    let service = tonic_prost_build::manual::Service::builder()
        .name("Peer")
        .package("tierkeep.peer")
        .method(ask)
        .build();
    tonic_prost_build::manual::Builder::new()
        .out_dir(OUT)
        .build_transport(false)
        .compile(&[service]);
    Ok(())
}

/// Makes `StatusReply` serialize as `tierkeep status --json` prints it.
fn with_status_json(mut builder: tonic_prost_build::Builder) -> tonic_prost_build::Builder {
    for message in ["StatusReply", "Rank", "Counters", "Peers", "Share"] {
        builder = builder
            .type_attribute(format!(".tierkeep.control.{message}"), "#[derive(serde::Serialize)]");
    }
    // The field, its key in JSON, and the function of `json.rs` that converts its value.
    for (field, key, function) in [
        ("Share.on_disk", "tier", "tier"),
        ("Rank.destination", "destination", "path"),
        ("Rank.gone_ms", "gone_s", "millis"),
        ("Rank.object_trouble_ms", "object_trouble_s", "millis"),
        ("Counters.captured_ns", "captured_s", "nanos"),
        ("Counters.disk_ns", "disk_s", "nanos"),
        ("Counters.peer_ns", "peer_s", "nanos"),
        ("Counters.object_ns", "object_s", "nanos"),
    ] {
        let attribute =
            format!(r#"#[serde(rename = "{key}", serialize_with = "crate::json::{function}")]"#);
        builder = builder.field_attribute(field, attribute);
    }
    // The JSON has these two below `agent`.
    builder
        .field_attribute("StatusReply.version", "#[serde(skip)]")
        .field_attribute("StatusReply.uptime_ms", "#[serde(skip)]")
}
