//! The manual's templates, which must render with this build as they do with the release.

use std::{ffi::OsStr, fmt::Write as _, fs};

use super::{programs, run, start_with};
use crate::support::{agents::Desk, wait::until};

const FILES: [&str; 4] = [
    include_str!("../../../../contrib/caddy/Caddyfile.tmpl"),
    include_str!("../../../../contrib/caddy/zones.tmpl"),
    include_str!("../../../../contrib/traefik/traefik.yml.tmpl"),
    include_str!("../../../../contrib/traefik/zones.yml.tmpl"),
];

/// Those files, and the templates of nginx's page. A line for one server gets its loop.
fn templates() -> Vec<String> {
    let page = include_str!("../../../../docs/nginx.md");
    let blocks = page.split("```").skip(1).step_by(2);

    let mut templates = FILES.map(String::from).to_vec();
    for block in blocks.filter(|block| block.contains("{%")) {
        if block.contains("{% for") {
            templates.push(block.into());
        } else {
            templates.push(format!(
                "{{% for backend in backends %}}{block}{{% endfor %}}"
            ));
        }
    }
    templates
}

/// Renders each template for a fleet with backends in several states.
async fn render_all(program: &OsStr) -> Vec<String> {
    let desk = Desk::new();
    let mut settings = String::new();
    for (number, template) in templates().into_iter().enumerate() {
        // The last line shows that the file has the last order.
        let template = format!("{template}\nlast: {{{{ backends[\"last\"].port }}}}\n");
        desk.write(&format!("{number}.tmpl"), template);
        let _ = write!(
            settings,
            "[[template]]\nname = 't{number}'\nsource = '{number}.tmpl'\ntarget = '{number}.out'\nbalancer = false\n"
        );
    }

    let _agent = start_with(&desk, program, "lb-1", None, &settings).await;
    for order in [
        "backends add web-1 10.0.0.1:80 --pool web --zone fra",
        "backends add web-2 [fd00::2]:80 --pool web --pool api",
        "backends add web-3 10.0.0.3:8080 --pool web",
        "backends add web-4 10.0.0.4:80 --pool web",
        "backends add web-5 10.0.0.5:80 --pool web",
        "backends add db-1 10.0.1.1:5432 --pool db",
        "weight web-1 50",
        "drain web-3 --why update",
        "disable web-4 --why disk",
        "backends add last 10.0.2.1:4711 --pool other",
    ] {
        run(&desk, program, order, 0);
    }

    let mut files = Vec::new();
    for number in 0..templates().len() {
        let path = desk.path(&format!("{number}.out"));
        let read = || fs::read_to_string(&path).unwrap_or_default();
        until("the file has all orders", || read().contains("last: 4711")).await;
        files.push(read());
    }
    files
}

#[tokio::test]
async fn each_template_of_the_manual_renders_as_it_does_with_the_release() {
    let Some([old, new]) = programs() else { return };

    let released = render_all(&old).await;
    let current = render_all(&new).await;

    let with_backends = current.iter().filter(|file| file.contains("10.0.0.1:80"));
    assert_eq!(with_backends.count(), 6, "two for each balancer");
    assert_eq!(current, released);
}
