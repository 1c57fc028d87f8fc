//! Tables of templates and their expected output.
//!
//! A *row* describes a backend in one of its pools. *Hooks* are the calls of our filters that are
//! inserted into a template before it is compiled.

use phalanx::lb::BackendState;

use super::*;

fn row(name: &str, pool: &str, port: u16) -> TemplateRow {
    TemplateRow {
        name: name.into(),
        pool: pool.into(),
        address: Some(([10, 0, 0, 1], port).into()),
        ..TemplateRow::default()
    }
}

fn drained(row: TemplateRow) -> TemplateRow {
    TemplateRow {
        state: BackendState::Drained,
        is_down: true,
        ..row
    }
}

/// Four backends: one with a zone and a label, a drained one whose name needs escaping, one in
/// another pool, and one without an address.
fn fleet() -> Vec<TemplateRow> {
    let labels = [("path".into(), "/a b".into())].into();
    vec![
        TemplateRow {
            zone: "fra".into(),
            weight: 3,
            labels,
            ..row("w", "web", 80)
        },
        drained(row("x;\n$", "web", 81)),
        row("m", "mail", 25),
        TemplateRow {
            address: None,
            ..drained(row("db", "", 0))
        },
    ]
}

/// Backend a is in the pools web and api, and drained in api. Backend b is only in api.
fn fleet_with_shared_backend() -> [TemplateRow; 3] {
    let in_web = TemplateRow {
        other_pools: vec!["api".into()],
        ..row("a", "web", 1)
    };
    let in_api = TemplateRow {
        other_pools: vec!["web".into()],
        ..row("a", "api", 1)
    };

    [in_web, drained(in_api), row("b", "api", 2)]
}

fn render(text: &str, rows: Vec<TemplateRow>) -> Result<String, String> {
    let template = Template::parse(text)?;
    let node = "lb-1";
    let zone = "fra";
    template
        .render(rows, node, zone)
        .map_err(|error| error.message)
}

#[track_caller]
fn assert_all_render(rows: &[TemplateRow], cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        assert_renders(rows, text, expected);
    }
}

#[track_caller]
fn assert_renders(rows: &[TemplateRow], text: &str, expected: &str) {
    let output = render(text, rows.into());
    assert_eq!(output.as_deref(), Ok(expected), "{text}");
}

/// Templates with only loops, conditions and fields, and their output.
const PLAIN_CASES: &[(&str, &str)] = &[
    (
        "a { {# c #}\r\n  {% for b in backends if b.pool == \"web\" %} {# c #}\r\n {{ b.name }}{% if b.down %} down{% endif %}\r\n\t{% endfor %}\r\n\r\n}\n",
        "a { \r\n w\r\n x%3B%0A%24 down\r\n\r\n}\n",
    ),
    (
        "{% for b in backends if b.down == b.weight %}a{% endfor %}",
        "",
    ),
    ("a\n {% if zone %}b{% endif %}\n {# c #} ", "a\n b\n"),
    (
        "{% for b in backends %}{{ b.down }},{{ b.only }};{% endfor %}",
        ",true;true,;,true;",
    ),
    (
        r#"{% for b in backends if b.port == "80" or b.down == "true" %}{{ b.port }}{% endfor %}"#,
        "8081",
    ),
    (
        r#"{% for b in backends if b.down == "" and b.weight != 3 %}{{ b.host }}{% endfor %}"#,
        "10.0.0.1",
    ),
    (
        r#"{{ backends["w"].port | json }}{{ backends["w"].down | json }}"#,
        r#""80""""#,
    ),
    (
        r#"{{ backends["db"].state }} {{ backends["no"].state }} {{ backends["no"].weight }}"#,
        "drained ready 1",
    ),
    (
        r#"<{{ backends["no"].name }}{{ backends["db"].port }}{{ backends[node].name }}>"#,
        "<no>",
    ),
    (
        "{% for b in backends if b.down %}{{ b.name | json }}{% endfor %}",
        r#""x;\u000a\u0024""#,
    ),
    (r#"{{ "{a}" | json }}"#, r#""\u007ba\u007d""#),
    (r#"{{ {"a": '"{'} | tojson }}"#, r#"{"a": "\"\u007b"}"#),
];

#[test]
fn plain_templates_print_no_line_for_a_tag_and_compare_values_as_text() {
    assert_all_render(&fleet(), PLAIN_CASES);
}

#[test]
fn an_expression_has_jinjas_meaning_with_or_without_a_filter_on_another_line() {
    for (text, expected) in [
        (
            r#"{% for b in backends %}{{ b.zone or "none" }} {% endfor %}"#,
            "fra none none ",
        ),
        (r#"{{ "a b" }}"#, "a b"),
        (r#"{{ "\n" }}"#, "\n"),
        ("{% if 0 %}a{% else %}b{% endif %}", "b"),
        ("a {#- c -#} b", "ab"),
        ("{{ backends[0].name }}", "w"),
    ] {
        assert_renders(&fleet(), text, expected);

        let with_filter = format!("{{% set loud = zone | upper %}}\n{text}");
        assert_renders(&fleet(), &with_filter, expected);
    }
}

#[test]
fn everyday_jinja_renders_as_its_users_expect() {
    assert_all_render(
        &fleet(),
        &[
            (
                "[{% for b in backends %}{{ b.port }}{{ ', ' if not loop.last }}{% endfor %}]",
                "[80, 81, 25]",
            ),
            (
                "a\n{%- for b in backends %}\n {{ b.port }}\n{%- endfor %}\nb\n",
                "a\n 80\n 81\n 25\nb\n",
            ),
            (
                "{% for b in backends if b.pool == 'no' %}a{% else %}b{% endfor %}",
                "b",
            ),
            (
                "{% for p, all in backends | groupby('pool') %}{{ p }}{{ all | length }}{% endfor %}",
                "mail1web2",
            ),
            (
                "{{ backends | rejectattr('down') | sort(attribute='port') | map(attribute='port') | tojson }}",
                "[25, 80]",
            ),
            (
                "{% for b in backends %}{{ b.zone | default('-') }}{{ b.weight * 10 - 11 }} {% endfor %}",
                "fra19 --1 --1 ",
            ),
            (
                "{% for b in backends if b.down == false and b.state in ['ready'] %}{{ b.zone or '?' }}{% endfor %}",
                "fra?",
            ),
            (
                "{# a\n b #}\n{% raw %}\n{{ env \"A\" }}\n{% endraw %}\n",
                "{{ env \"A\" }}\n",
            ),
            (
                "{% set n = namespace(sum=0) %}{% for b in backends %}{% set n.sum = n.sum + b.weight %}{% endfor %}{{ n.sum }}",
                "5",
            ),
            (
                "{% for k, v in {'z': 1, 'a': 2}.items() %}{{ k }}{{ v }}{% endfor %}",
                "z1a2",
            ),
            (
                "{{ backends[-1].name }} {{ 'w' in backends }} {{ no | default(1) }}{{ x if x is defined }}",
                "m true 1",
            ),
            (
                "{% for b in backends if b.labels.path or b.labels['a'] == 'b' %}{{ b.name }}{% endfor %}",
                "w",
            ),
            (
                "{{ backends | selectattr('labels.path', 'eq', '/a b') | join(attribute='name') }}",
                "w",
            ),
        ],
    );
}

#[test]
fn values_are_escaped_and_literals_are_not() {
    for (text, expected) in [
        (
            "{{ v }} {{ v | safe }} {{ v | upper }}",
            "%2Fa%20b /a b %2FA%20B",
        ),
        ("{{ v | replace('/', '/') }}", "/a%20b"),
        ("{{ 'x; ' ~ v + ' y' }}", "x; %2Fa%20b y"),
        (
            "{{ [v, ';'] | join(' ') }} {{ [';', ';'] | join(v) }}",
            "%2Fa%20b ; ;%2Fa%20b;",
        ),
        (
            "{{ [v, v] | map('lower') | join(';\n') | indent(1) }}",
            "%2Fa%20b;\n %2Fa%20b",
        ),
        (
            "{{ '%s: %d;' | format(v, 1) }} {{ v | format }}",
            "%2Fa%20b: 1; %2Fa%20b",
        ),
        (
            "{{ '%s;%d' % (v, 1) }} {{ '%s;' % v }} {{ 'a b,'[:-1] }}",
            "%2Fa%20b;1 %2Fa%20b; a b",
        ),
        (
            "{{ v | replace(' ', ', ') }} {{ 'a ?' | replace('?', v) }}",
            "%2Fa, b a %2Fa%20b",
        ),
        (
            "{{ v.split('a') | last }} {{ v[:1] }} {{ no | default(v) }}",
            "%20b %2F %2Fa%20b",
        ),
        (
            "{% macro m(a, end=';') %}{{ a }} {{ end }}{% endmacro %}{{ m(v) }}",
            "%2Fa%20b ;",
        ),
        (
            "{% set t %}< {{ v }}{% endset %}{{ t }}{% filter upper %} a {{ v }}{% endfilter %}",
            "< %2Fa%20b A %2FA%20B",
        ),
        (
            "{% set u = 'http://h' ~ v %}{{ u }} {{ u | tojson }} {{ u == 'http://h/a b' }}",
            r#"http://h%2Fa%20b "http://h/a b" true"#,
        ),
        (
            "{{ {'a': [backends[1].name, false]} | json }}",
            r#"{"a": ["x;\n\u0024", false]}"#,
        ),
    ] {
        let text = format!("{{% set v = backends['w'].labels.path %}}{text}");
        assert_renders(&fleet(), &text, expected);
    }
}

#[test]
fn a_backend_appears_for_each_pool_only_where_the_template_reads_pools() {
    let rows = fleet_with_shared_backend();

    for (list, expected) in [
        ("backends", "a-b+"),
        ("backends if b.pool == 'web'", "a+"),
        ("backends if b.pool == \"api\"", "a-b+"),
        ("backends if b.pool in ['web', 'api']", "a+b+"),
        ("backends if 'web' in b.pools", "a+"),
        ("backends | rejectattr('down')", "b+"),
        ("backends | rejectattr('down') if b.pool == 'web'", "a+"),
        ("backends | rejectattr('down') if 'api' in b.pools", "b+"),
        (
            "backends | selectattr('pool', 'eq', 'web') if 'api' in b.pools",
            "a+",
        ),
        ("backends | selectattr('pool', 'ne', 'db')", "a-b+"),
    ] {
        let body = "{{ b.name }}{% if b.down %}-{% else %}+{% endif %}{% endfor %}";
        let text = format!("{{% for b in {list} %}}{body}");
        assert_renders(&rows, &text, expected);
    }

    assert_all_render(
        &rows,
        &[
            (
                "{% for g in backends | groupby('pool') %}{{ g.list | join('', 'name') }} {% endfor %}{{ backends | length }}",
                "ab a 2",
            ),
            (
                "{% for b in backends %}{% if b.pool == \"api\" %}{{ b.name }}{% endif %}{% endfor %}",
                "ab",
            ),
            (
                "{% macro m(x) %}{{ x.pool }} {% endmacro %}{% for b in backends %}{{ m(b) }}{% endfor %}",
                "web api api ",
            ),
            (
                "{% macro m(x) %}{{ x.pools | join('+') }} {% endmacro %}{% for b in backends %}{{ m(b) }}{% endfor %}",
                "web+api api ",
            ),
        ],
    );
}

#[test]
fn a_line_elsewhere_does_not_change_what_an_expression_means() {
    let rows = fleet_with_shared_backend();

    for (text, expected) in [
        ("{{ up | join(',', 'name') }} {{ up | length }}", "b 1"),
        (
            "{% for b in up | sort(attribute='name') %}{{ b.name }}{% endfor %}",
            "b",
        ),
        (
            "{% for p, all in up | groupby('pool') %}{{ p }}={{ all | join('', 'name') }} {% endfor %}",
            "api=b web=a ",
        ),
        (
            "{% for b in up | reverse %}{{ b.pool }}/{{ b.name }} {% endfor %}",
            "api/b web/a ",
        ),
    ] {
        let text = format!("{{% set up = backends | rejectattr('down') | list %}}{text}");
        assert_renders(&rows, &text, expected);

        // Reading `.pool` in another tag must only append its own output.
        let with_pool = format!("{text}{{{{ backends['b'].pool }}}}");
        assert_renders(&rows, &with_pool, &format!("{expected}api"));
    }
}

#[test]
fn a_missing_label_is_false_in_any_condition() {
    for condition in [
        "b.labels.path.startswith('/a')",
        "b.labels.path is startingwith '/a'",
        "b.labels.path | lower == '/a b'",
        "b.labels.path | trim | length > 2",
        "b.labels.path < 'z'",
        "b.labels.path.split(' ') | first",
        "b.labels.path[:2] == '/a'",
        "b.labels.path.split(' ')[1] == 'b'",
        "path[0] == '/'",
        "2 * (path | length) + 1 > 8",
        "'/a bc' == b.labels['path'] ~ 'c'",
        "path | default('abcde') | length + 1 < 6",
        "'a' in b.labels.path",
        "path.endswith(('x', 'b'))",
    ] {
        let text = format!(
            "{{% for b in backends %}}{{% set path = b.labels.path %}}{{{{ b.name if {condition} }}}}{{% endfor %}}"
        );
        assert_renders(&fleet(), &text, "w");
    }
}

#[test]
fn the_bool_filter_treats_labels_such_as_false_and_no_as_false() {
    for (label, expected) in [
        ("false", ""),
        ("No", ""),
        ("0", ""),
        ("", ""),
        ("true", "true"),
        ("spare", "true"),
    ] {
        let rows = [TemplateRow {
            labels: [("on".into(), label.into())].into(),
            zone: label.into(),
            ..row("a", "", 1)
        }];

        let text = "{{ backends[0].labels.on | bool }}{{ backends[0].labels.no | bool }}";
        assert_renders(&rows, text, expected);
    }
}

#[test]
fn the_hooks_do_not_change_other_jinja_syntax() {
    assert_all_render(
        &fleet(),
        &[
            (
                "{{ 1 + 2 * 3 == 7 and not 2 ** 2 != 4 }} {{ 1 < 2 < 3 }} {{ 1.5e1 }} {{ 7 % 4 - 1 }}",
                "true true 15.0 2",
            ),
            (
                "{{ 'a' not in ['b'] }} {{ 1 is not in [2] }} {{ {'k': {'}}': 1}}['k']['}}'] }}",
                "true true 1",
            ),
            (
                "{{ 'a' \"b\\\"\" }} {{ 'x%sx' % 1 ~ '%}' }} {{ 'a' if 1 >= 2 else 'b' }}",
                "ab\" x1x%} b",
            ),
            (
                "{% set a, b = 1, 'x' %}{% with c = a == 1 %}{{ b }}{{ c }}{% endwith %}",
                "xtrue",
            ),
            (
                "{% for i in [[1], [[2]]] recursive %}{{ loop(i) if i is sequence else i }}{% endfor %}",
                "12",
            ),
            (
                "{% macro m() %}<{{ caller(1) }}>{% endmacro %}{% call(n) m() %}{{ n }} {% endcall %}",
                "<1 >",
            ),
            (
                "{% if zone %}{% set z = 1 %}{% endif %}{{ z }}{% set l = backends[0].labels %}{{ l.path | safe }}",
                "1/a b",
            ),
            (
                "{ {%- if 1 -%} \n } {#- c -#} {% endif %} {% raw -%} {% if {%- endraw %}",
                "{} {% if",
            ),
            (
                "{{ 'web' ~ backends['w'].labels.path | replace('/', '-') | replace(' b', '') }}",
                "web-a",
            ),
            (
                "{{ backends[0].later is defined }}{{ backends[0].later | default(1) }}",
                "1",
            ),
        ],
    );

    // With all labels in one variable, any field may exist. So this mistake is found only when it
    // runs.
    let misspelt = "{% set l = backends[0].labels %}\n{{ 1 if backends[0].dwn }}";
    let error = render(misspelt, fleet()).unwrap_err();
    assert!(error.starts_with("line 2: invalid operation: the field \"dwn\""));
}

#[test]
fn a_mistake_is_found_with_its_line_before_its_code_runs() {
    for (text, message) in [
        (
            "{{ zon }}",
            "one of node, revision, zone, backends should be; it is undefined",
        ),
        (
            "{% for b in backends %}{{ b.nam }}{% endfor %}",
            "the field \"nam\" is undefined; use one of .address,",
        ),
        (
            "{% for b in backends %}{{ loop.lst }}{% endfor %}",
            "\"lst\"",
        ),
        (
            "{% for b in backends %}{% endfor %}{{ b.name }}",
            "\"b\" where",
        ),
        (
            "{% for p, all in backends | groupby('pool') %}{{ all[0].nam }}{% endfor %}",
            "\"nam\"",
        ),
        (
            "{% set up = backends | list %}{{ up | rejectattr('dwn') }}",
            "\"dwn\"",
        ),
        (
            "{% macro m(x) %}{{ x.nam }}{% endmacro %}{{ m(backends['a']) }}",
            "\"nam\"",
        ),
        ("{% macro m() %}{{ zon }}{% endmacro %}", "\"zon\""),
        ("{{ zone | uper }}", "no filter \"uper\""),
        ("{{ zone is od }}", "no test \"od\""),
        ("{{ zone.up() }}", "no method \"up\""),
        ("{% include 'a' %}", "another file"),
        ("{% set __1 = 1 %}", "reserved"),
        ("{% while 1 %}", "unknown statement while"),
        ("{{ (1 }}", ") is missing"),
        ("{{ 'a }}", "a string has no end"),
    ] {
        let in_dead_branch = format!("{{% if false %}}\n\n{text}\n{{% endif %}}");
        let error = Template::parse(&in_dead_branch).err().unwrap();

        assert!(error.starts_with("line 3: "), "{text}: {error}");
        assert!(error.contains(message), "{text}: {error}");
    }
}

#[test]
fn printing_a_missing_label_names_the_line_and_the_backend() {
    for value in [
        "v",
        "v - 1",
        "v ~ ''",
        "[v] | join",
        "[v] | tojson",
        "v | json",
        "v | upper",
        "v | safe",
    ] {
        let text = format!("{{% set v = backends['m'].labels.path %}}\n\n{{{{ {value} }}}}\n");
        let error = render(&text, fleet()).unwrap_err();

        assert!(error.starts_with("line 3: "), "{error}");
        assert!(error.contains("\"m\" has no label \"path\""), "{error}");
    }
}

/// A template that repeats `step` many times, with a long string in `n.v`.
fn repeating_template(step: &str) -> String {
    format!(
        "{{% set n = namespace(v='x' * 9999) %}}{{% for i in range(99999) %}}{step}{{% endfor %}}"
    )
}

#[test]
fn a_template_that_exceeds_a_limit_is_refused() {
    for (text, message) in [
        (
            repeating_template("{% for j in range(99999) %}{% endfor %}"),
            "it takes",
        ),
        (repeating_template("{% set n.v = n.v ~ n.v %}"), "it takes"),
        (repeating_template("{% set n.v = [n.v, n.v] %}"), "it takes"),
        (repeating_template("{% set n.v = n %}"), "levels"),
        (
            repeating_template("{{ n.v | trim('y' * 99999 ~ 'x') }}"),
            "steps",
        ),
        (repeating_template("{{ n.v }}"), "64 MiB"),
        (
            "{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}".into(),
            "recursion",
        ),
        (format!("{{{{ {}1 }}}}", "not ".repeat(20_000)), "split it"),
    ] {
        let error = render(&text, Vec::new()).unwrap_err();
        assert!(error.contains(message), "{text}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rendering_ends_at_its_timeout() {
    let environment = filters::environment();
    let mut state = environment.empty_state();

    // The first check starts the clock.
    assert!(budget::check_time(&mut state).is_ok());

    let past_timeout = std::time::Duration::from_secs(6);
    tokio::time::advance(past_timeout).await;
    assert!(budget::check_time(&mut state).is_err());
}

#[tokio::test(start_paused = true)]
async fn ten_thousand_backends_in_a_thousand_pools_are_within_the_limits() {
    let backend_count = 10_000;
    let pool_count = 1_000;
    let mut rows = Vec::new();
    for port in 0..backend_count {
        let name = format!("b{port}");
        let pool = format!("p{}", port % pool_count);
        rows.push(row(&name, &pool, port));
    }
    let text = "{% for p in backends | map(attribute='pool') | unique %}\n\
        {% for b in backends if b.pool == p %}\nserver {{ b.address }};\n{% endfor %}\n{% endfor %}";

    let output = render(text, rows).unwrap();

    assert_eq!(output.lines().count(), usize::from(backend_count));
}

fn rows_of_one_pool(count: u16) -> Vec<TemplateRow> {
    let row_with_port = |port| row(&format!("b{port}"), "web", port);
    (1..=count).map(row_with_port).collect()
}

#[tokio::test(start_paused = true)]
async fn a_loop_over_all_backends_fits_inside_another() {
    let text = "{% for a in backends %}\n{% for b in backends %}\n\
        {% if b.zone == a.zone and b.port == a.port and not b.down %}\n{{ b.name }}\n{% endif %}\n\
        {% endfor %}\n{% endfor %}";

    let output = render(text, rows_of_one_pool(450)).unwrap();

    assert_eq!(output.lines().count(), 450);
}

#[tokio::test(start_paused = true)]
async fn many_backends_allow_no_larger_value() {
    let growth = repeating_template("{% set n.v = n.v ~ n.v %}");
    let text = format!("{{% if backends | length > 1 %}}{growth}{{% endif %}}");

    let error = render(&text, rows_of_one_pool(2_000)).unwrap_err();

    assert!(error.contains(": it takes too much memory"), "{error}");
}

#[test]
fn json_after_a_condition_needs_brackets() {
    for condition in ["not b.down", "b.port == 80", "b.only or not b.down"] {
        let print = |expression| {
            let text =
                format!("{{% for b in backends %}}{{{{ {expression} | json }}}}{{% endfor %}}");
            render(&text, vec![row("a", "web", 80)])
        };

        let error = print(condition.to_owned()).unwrap_err();
        assert!(error.contains("in brackets"), "{condition}: {error}");
        assert_eq!(print(format!("({condition})")).unwrap(), "\"true\"");
    }
}

/// The usage of a template that has a single loop over this list.
fn loop_usage(list: &str) -> BackendUsage {
    let text = format!("{{% for b in {list} %}}{{% endfor %}}");
    Template::parse(&text).unwrap().usage
}

/// Concatenates the names in order, so that "ab" means the names "a" and "b".
fn join_names(names: BTreeSet<String>) -> String {
    names.into_iter().collect()
}

#[test]
fn the_pools_of_a_template_are_unknown_unless_it_explicitly_selects_them() {
    for (list, selected_pools) in [
        (
            "backends if (b.pool == \"a\" or \"b\" == b.pool) and not b.down",
            "ab",
        ),
        ("backends | sort if b.pool in ['a', 'b']", "ab"),
        ("backends | selectattr('pool', 'eq', 'a')", "a"),
        ("backends if 'a' in b.pools", "a"),
    ] {
        let usage = loop_usage(list);
        let pools = usage.pools().map(join_names);

        assert_eq!(pools.as_deref(), Some(selected_pools), "{list}");
        assert_eq!(join_names(usage.compared_pools), selected_pools, "{list}");
    }

    for (list, compared_pools) in [
        ("backends if b.pool == 'a' or b.down", "a"),
        ("backends if not b.pool == 'a'", "a"),
        ("backends if b.pool in 'ab'", "ab"),
        ("backends if b.pool == 'a' ~ 'b'", "ab"),
        ("backends if b.pool == zone", ""),
        ("backends if b.pool == 'a' and backends['x'].down", "a"),
        ("backends | rejectattr('pool', 'eq', 'a')", ""),
        ("backends | groupby('pool')", ""),
    ] {
        let usage = loop_usage(list);

        assert_eq!(usage.pools(), None, "{list}");
        assert_eq!(join_names(usage.compared_pools), compared_pools, "{list}");
    }

    let text = "{% set all = backends %}{{ all | selectattr('pool', 'eq', 'a') }}{{ all }}";
    assert_eq!(Template::parse(text).unwrap().usage.pools(), None);

    let text = "{{ backends[ 'a' ].down }}{% for n in ['b', node] %}{{ backends[n].down }}{% endfor %}{# backends[\"c\"] #}";
    let usage = Template::parse(text).unwrap().usage;
    assert_eq!(join_names(usage.named_backends), "ab");
}
