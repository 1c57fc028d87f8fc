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

/// Spans go to the collector that the standard variable names, else to the standard output.
fn spans() -> Result<SdkTracerProvider, Box<dyn Error>> {
    let provider = SdkTracerProvider::builder().with_resource(
        Resource::builder()
            .with_service_name("phalanx-example")
            .build(),
    );
    Ok(
        if std::env::var_os("OTEL_EXPORTER_OTLP_ENDPOINT").is_some() {
            provider
                .with_batch_exporter(
                    opentelemetry_otlp::SpanExporter::builder()
                        .with_http()
                        .build()?,
                )
                .build()
        } else {
            provider
                .with_simple_exporter(opentelemetry_stdout::SpanExporter::default())
                .build()
        },
    )
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let provider = spans()?;
    // Spans are at `debug`; the log stays at `info`.
    let traces = tracing_opentelemetry::layer().with_tracer(provider.tracer("phalanx"));
    tracing_subscriber::registry()
        .with(traces.with_filter(EnvFilter::new("info,phalanx=debug")))
        .with(
            tracing_subscriber::fmt::layer()
                .with_writer(std::io::stderr)
                .with_filter(EnvFilter::new("info")),
        )
        .init();

    let authority = Authority::generate("edge")?;
    let mut fleet: Vec<Cluster> = Vec::new();
    for name in ["lb-1", "lb-2", "lb-3"] {
        let mut config = Config::with_identity(authority.issue(&NodeId::new(name)?)?);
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
    // The caller's span becomes the parent of the request's.
    let (to, limit) = (NodeId::new("lb-3")?, Duration::from_secs(5));
    let asking = fleet[0].request(&to, "greeting", "hello", limit);
    let answer = asking.instrument(tracing::info_span!("greet")).await?;
    eprintln!("lb-3 answers {:?}", String::from_utf8_lossy(&answer));
    tokio::time::sleep(Duration::from_secs(3)).await; // a few probes
    for node in &fleet {
        node.stop().await?;
    }
    provider.shutdown()?;
    Ok(())
}
