//! A proxy on Pingora whose processes share the state of their backends, and a demo of it: see
//! README.md.

mod demo;
mod proxy;
mod tunnels;

type Fallible<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str =
    "use no argument for the demo, or `serve ADDRESS [OPTION…]` for a proxy: see README.md";

fn main() -> Fallible {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();

    match arguments[..] {
        [] => tokio::runtime::Runtime::new()?.block_on(demo::run()),
        ["site", name, address] => demo::serve_backend(name, address),
        ["serve", address, ref options @ ..] => proxy::serve(address, options),
        _ => Err(USAGE.into()),
    }
}
