//! Completes the manual's recipes for rate limits to configurations that listen on loopback and
//! contact nobody else.

use std::{fmt::Write as _, fs, net::SocketAddr, path::Path, process::Command};

use crate::support::{
    balancers::{Program, pair::Pair, request::Request},
    ports::reserved_port,
};

pub(super) const CADDY: &str = include_str!("../../../../contrib/caddy/limits.caddyfile");
pub(super) const ENVOY_CLUSTER: &str =
    include_str!("../../../../contrib/envoy/limits-cluster.yaml");
pub(super) const ENVOY_FILTER: &str = include_str!("../../../../contrib/envoy/limits-filter.yaml");
pub(super) const HAPROXY: &str = include_str!("../../../../contrib/haproxy/limits.cfg");
pub(super) const TRAEFIK: &str = include_str!("../../../../contrib/traefik/limits.yml");
const NGINX_SNIPPETS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/contrib/nginx/snippets");

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Kind {
    Nginx,
    Traefik,
    Caddy,
    Envoy,
}

impl Pair {
    /// Starts two balancers as documented, without rules. `None` if the program is not installed.
    pub(super) async fn documented(kind: Kind) -> Option<Self> {
        Self::edited(kind, |configuration| configuration).await
    }

    /// Like `documented`, but `edit` gets each complete configuration.
    pub(super) async fn edited(kind: Kind, edit: impl Fn(String) -> String) -> Option<Self> {
        let pair = Self::start(|desk, node, backend| {
            let dir = desk.path(&format!("{node}-balancer"));
            program(kind, &dir, |front| {
                edit(documented(kind, front, backend.address))
            })
        })
        .await?;
        for front in pair.fronts() {
            Request::get("/").until(front, 200).await;
        }
        Some(pair)
    }
}

/// Configures a balancer in `dir` that asks its agent. `configuration` gets the address for clients,
/// and returns a text with the manual's other ports. For nginx that is a shell script.
pub(super) fn program(
    kind: Kind,
    dir: &Path,
    configuration: impl Fn(SocketAddr) -> String,
) -> Option<Program> {
    let (name, file, arguments) = match kind {
        Kind::Nginx => ("nginx", "nginx.conf", "-p . -c nginx.conf -e nginx.log"),
        Kind::Traefik => (
            "traefik",
            "routes.yaml",
            "--global.checkNewVersion=false --global.sendAnonymousUsage=false --log.filePath=traefik.log \
             --providers.file.filename=routes.yaml --entryPoints.web.address=@FRONT \
             --entryPoints.web.forwardedHeaders.trustedIPs=127.0.0.7",
        ),
        Kind::Caddy => ("caddy", "Caddyfile", "run --config Caddyfile"),
        Kind::Envoy => (
            "envoy",
            "envoy.yaml",
            "-c envoy.yaml --disable-hot-restart --concurrency 1 --log-level warn",
        ),
    };
    let mut program = Program::new(name, name, dir)?;
    let fallback = reserved_port().port().to_string();
    program.arguments = arguments.replace("@FRONT", &program.front.to_string());
    if kind == Kind::Traefik {
        let options = excerpt("--ping").trim_end().replace('\n', " ");
        let arguments = format!(" {}", options.replace(":8948", &format!(":{fallback}")));
        program.arguments += &arguments;
    }

    let agent = reserved_port();
    let setting = if kind == Kind::Envoy {
        "limits-envoy"
    } else {
        "limits-http"
    };
    // An agent whose keeper does not answer within the wait allows its own share, beyond the
    // fleet's count.
    program.table = format!(
        "{setting} = '{agent}'\nlimits-wait = '5s'\nlimits-trusted-proxies = ['127.0.0.7']"
    );
    let text = configuration(program.front)
        .replace("127.0.0.1:8947", &agent.to_string())
        .replace(":8948", &format!(":{fallback}"))
        .replace("port_value: 8081", &format!("port_value: {}", agent.port()))
        // A check that times out on a busy machine would let a request pass.
        .replace("500ms", "60s")
        .replace("0.5s", "60s");

    fs::create_dir(dir).unwrap();
    if kind == Kind::Nginx {
        let script = text.replace("/etc/nginx", &dir.display().to_string());
        let status = Command::new("sh").args(["-ec", &script]).status();
        assert!(status.unwrap().success());
    } else {
        fs::write(dir.join(file), text).unwrap();
    }
    Some(program)
}

fn documented(kind: Kind, front: SocketAddr, backend: SocketAddr) -> String {
    match kind {
        Kind::Nginx => nginx(front, backend),
        Kind::Traefik => traefik(backend),
        Kind::Caddy => caddy(front, backend),
        Kind::Envoy => envoy(front, backend),
    }
}

/// The code block of the pages for nginx and Traefik that contains `mark`.
pub(super) fn excerpt(mark: &str) -> &'static str {
    let pages = [
        include_str!("../../../../docs/nginx.md"),
        include_str!("../../../../docs/traefik.md"),
    ];
    let mut blocks = pages
        .iter()
        .flat_map(|page| page.split("```").skip(1).step_by(2));

    let block = blocks.find(|block| block.contains(mark)).expect(mark);
    block.split_once('\n').unwrap().1
}

fn nginx(front: SocketAddr, backend: SocketAddr) -> String {
    let site = excerpt("listen 8080").replace("8080", &front.to_string());
    nginx_script(&format!("upstream web {{ server {backend}; }}\n{site}"))
}

/// A script that writes the recipe's files, and an `nginx.conf` with these lines in its `http`.
pub(super) fn nginx_script(http: &str) -> String {
    let mut recipe = "cd /etc/nginx && mkdir snippets\n".to_owned();
    for snippet in fs::read_dir(NGINX_SNIPPETS).unwrap() {
        let snippet = snippet.unwrap();
        let name = snippet.file_name().into_string().unwrap();
        let text = fs::read_to_string(snippet.path()).unwrap();
        writeln!(recipe, "cat >snippets/{name} <<'END'\n{text}END").unwrap();
    }

    format!(
        "{recipe}cat >nginx.conf <<'END'
daemon off;
pid nginx.pid;
events {{}}
http {{
access_log off;
client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
{http}}}
END
"
    )
}

fn traefik(backend: SocketAddr) -> String {
    let router = "web: { rule: 'PathPrefix(`/`)', service: web, middlewares: [limit] }";
    let service =
        format!("web: {{ loadBalancer: {{ servers: [{{ url: 'http://{backend}' }}] }} }}");

    TRAEFIK
        .replace("  routers:\n", &format!("  routers:\n    {router}\n"))
        .replace("  services:\n", &format!("  services:\n    {service}\n"))
}

fn caddy(front: SocketAddr, backend: SocketAddr) -> String {
    let sites = CADDY
        .replace(":8080", &format!(":{}", front.port()))
        .replace("10.0.0.4:80", &backend.to_string());
    format!(
        "{{\nadmin off\nauto_https off\npersist_config off\ndefault_bind 127.0.0.1\n}}\n{sites}"
    )
}

fn envoy(front: SocketAddr, backend: SocketAddr) -> String {
    let [front, backend] = [front, backend].map(|address| {
        format!(
            "{{ socket_address: {{ address: 127.0.0.1, port_value: {} }} }}",
            address.port()
        )
    });
    let manager = ENVOY_FILTER.replace('\n', "\n          ");
    let cluster = ENVOY_CLUSTER.replace('\n', "\n  ");
    format!(
        "static_resources:
  listeners:
  - address: {front}
    filter_chains:
    - filters:
      - name: http
        typed_config:
          '@type': type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: front
          {manager}
  clusters:
  - name: web
    load_assignment: {{ cluster_name: web, endpoints: [{{ lb_endpoints: [{{ endpoint: {{ address: {backend} }} }}] }}] }}
  {cluster}
"
    )
}
