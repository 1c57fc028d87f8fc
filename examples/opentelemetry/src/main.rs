//! Exports the traces of three nodes to an OpenTelemetry collector, or prints them if there is
//! none. Each handshake, exchange, message, probe and membership change is a span.
//!
//! ```sh
//! OTEL_EXPORTER_OTLP_ENDPOINT=http://localhost:4318 cargo run --manifest-path examples/opentelemetry/Cargo.toml
//! ```

use std::{error::Error, time::Duration};

use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::{Resource, trace::SdkTracerProvider};
use phalanx::{Cluster, Config, NodeId, certs::Authority};
use tracing::Instrument as _;
use tracing_subscriber::{
    EnvFilter, Layer as _, layer::SubscriberExt as _, util::SubscriberInitExt as _,
};

/// Builds a provider that exports spans to the collector that the standard variable names, or else
/// to the standard output.
fn tracer_provider() -> Result<SdkTracerProvider, Box<dyn Error>> {
    let resource = Resource::builder()
        .with_service_name("phalanx-example")
        .build();
    let builder = SdkTracerProvider::builder().with_resource(resource);

    if std::env::var_os("OTEL_EXPORTER_OTLP_ENDPOINT").is_some() {
        let exporter = opentelemetry_otlp::SpanExporter::builder()
            .with_http()
            .build()?;
        Ok(builder.with_batch_exporter(exporter).build())
    } else {
        let exporter = opentelemetry_stdout::SpanExporter::default();
        Ok(builder.with_simple_exporter(exporter).build())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let provider = tracer_provider()?;

    // Spans are at `debug`; the log stays at `info`.
    let traces = tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("phalanx"))
        .with_filter(EnvFilter::new("info,phalanx=debug"));
    let log = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_filter(EnvFilter::new("info"));
    tracing_subscriber::registry().with(traces).with(log).init();

    let authority = Authority::generate("edge")?;
    let mut fleet: Vec<Cluster> = Vec::new();
    for name in ["lb-1", "lb-2", "lb-3"] {
        let node_id = NodeId::new(name)?;
        let identity = authority.issue(&node_id)?;
        let mut config = Config::with_identity(identity);
        config.bind_address = [127, 0, 0, 1].into();
        config.bind_port = 0;
        config.seeds = fleet
            .iter()
            .map(|seed| seed.local_node().address.to_string())
            .collect();

        let node = Cluster::new(config)?;
        node.start().await?;
        fleet.push(node);
    }

    let _inbox = fleet[2].on_message("greeting", |_, text| async move { Ok(text) })?;
    let receiver = NodeId::new("lb-3")?;
    let timeout = Duration::from_secs(5);
    let request = fleet[0].request(&receiver, "greeting", "hello", timeout);

    // The caller's span becomes the parent of the request's.
    let answer = request.instrument(tracing::info_span!("greet")).await?;
    eprintln!("lb-3 answers {:?}", String::from_utf8_lossy(&answer));

    tokio::time::sleep(Duration::from_secs(3)).await; // time for a few probes

    for node in &fleet {
        node.stop().await?;
    }
    provider.shutdown()?;
    Ok(())
}
