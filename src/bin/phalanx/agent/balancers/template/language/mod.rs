//! Compiles and renders templates with minijinja. Every value is escaped, so none can end a line, a
//! word or a string of the generated file.
//!
//! - `tokens` finds the tags. `loops`, `backend_usage` and `unknown_names` read them, and
//!   `lines` leaves out lines without output.
//! - `hooks` adds the calls of `filters`, `compare` and `pools`.
//! - minijinja runs the result on `backends`, each a `backend_value`, within `budget`.
//!   It prints through `escape` and `percent_encoding`.
//!
//! A *row* describes a backend in one of its pools. *Fuel* is minijinja's allowance of work for one
//! rendering. A *mark* is a character that replaces a byte of a value until `percent_encoding`
//! encodes it.

mod backend_usage;
mod backend_value;
mod backends;
mod budget;
mod compare;
mod escape;
mod filters;
mod hooks;
mod lines;
mod loops;
mod percent_encoding;
mod pools;
#[cfg(test)]
mod tests;
mod tokens;
mod unknown_names;

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
    thread,
};

use minijinja::{Environment, Error, ErrorKind, Value};

pub(super) use self::{backend_usage::BackendUsage, backend_value::TemplateRow};
use self::{
    backend_value::PLACEHOLDER_NAME,
    backends::TemplateBackends,
    budget::BoundedOutput,
    tokens::{Tag, TagComparison, TagToken},
    unknown_names::DeclaredNames,
};

/// The prefix of the value of `revision`.
pub(super) const REVISION_PREFIX: &str = "rev";
const TEMPLATE_NAME: &str = "template";
/// The stack size of the compiler's thread. minijinja's compiler recurses once for each operator of
/// a chain and for each `elif`, up to the bounds in `tokens`.
const COMPILER_STACK_SIZE: usize = 256 * budget::MIB;

pub(super) struct Template {
    environment: Environment<'static>,
    /// The fields that the template treats as optional, with `is defined` or `default`.
    optional_fields: BTreeSet<String>,
    pub(super) usage: BackendUsage,
}

/// The variables that a template has besides `backends`.
#[derive(Clone, Copy)]
struct RenderContext<'a> {
    node: &'a str,
    zone: &'a str,
    revision: &'a str,
}

/// The reason why a template produced no file.
#[derive(Debug)]
pub(super) struct RenderError {
    pub(super) message: String,
    /// Whether the template reached a limit. If so, another attempt is expensive.
    pub(super) has_reached_limit: bool,
}

impl Template {
    /// Parses a template. Errors name the line. The compiler runs on a thread of its own only to
    /// get a larger stack.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        thread::scope(|scope| {
            let compiler = thread::Builder::new()
                .stack_size(COMPILER_STACK_SIZE)
                .spawn_scoped(scope, || Self::compile(text))
                .map_err(|error| format!("cannot be compiled ({error})"))?;

            match compiler.join() {
                Ok(result) => result,
                Err(_) => Err("cannot be compiled; please report this bug".into()),
            }
        })
    }

    fn compile(text: &str) -> Result<Self, String> {
        let tags = tokens::find_tags(text)?;
        tags.iter().try_for_each(check_json_operand)?;

        let loops = loops::find_loops(&tags)?;
        let gaps = lines::retained_gaps(text, &tags);
        let source = hooks::rewrite(text, &tags, &gaps, &loops);

        let mut environment = filters::environment();
        let declared = DeclaredNames::from_tags(&tags);
        declared.check_tags(&tags, &environment)?;

        environment
            .add_template_owned(TEMPLATE_NAME, source)
            .map_err(|error| describe_with_line(&error))?;

        // Only minijinja knows the scopes of variables, so their names are checked after the
        // compilation.
        let compiled = environment
            .get_template(TEMPLATE_NAME)
            .map_err(|error| describe_with_line(&error))?;
        let includes_attributes = false;
        let undeclared = compiled
            .undeclared_variables(includes_attributes)
            .into_iter()
            .collect();
        declared.check_names(&tags, &undeclared)?;

        let optional_fields = declared.optional_names.into_iter().map(Into::into);
        let mut template = Self {
            environment,
            optional_fields: optional_fields.collect(),
            usage: BackendUsage::from_tags(&tags, &loops),
        };
        template.perform_dry_runs()?;

        Ok(template)
    }

    /// Renders the template without backends, and with one placeholder backend. These dry runs find
    /// templates that exceed a limit, and add the pools and names that the template computes to
    /// `usage`. Their output is discarded.
    fn perform_dry_runs(&mut self) -> Result<(), String> {
        let context = RenderContext {
            node: PLACEHOLDER_NAME,
            zone: PLACEHOLDER_NAME,
            revision: PLACEHOLDER_NAME,
        };

        for rows in [Vec::new(), vec![TemplateRow::placeholder()]] {
            let backends = Arc::new(TemplateBackends::new(rows, self.optional_fields.clone()));

            // Any error other than a limit may be due to the placeholder, which has no labels, for
            // example.
            let result = self.run(&backends, context);
            if let Err(error) = result
                && error.has_reached_limit
            {
                return Err(error.message);
            }

            let lookups = backends.take_lookups();
            self.usage.named_backends.extend(lookups.names);
            self.usage.compared_pools.extend(lookups.pools);
        }

        Ok(())
    }

    /// Renders a file. The rows of one backend must be adjacent.
    pub(super) fn render(
        &self,
        mut rows: Vec<TemplateRow>,
        node: &str,
        zone: &str,
    ) -> Result<String, RenderError> {
        // A backend that the template names gets a row with that name, even if it is not listed.
        let mut unlisted = self.usage.named_backends.clone();
        for row in &rows {
            unlisted.remove(&row.name);
        }
        for name in unlisted {
            rows.push(TemplateRow {
                name,
                ..TemplateRow::default()
            });
        }

        let backends = Arc::new(TemplateBackends::new(rows, self.optional_fields.clone()));
        let context = RenderContext {
            node,
            zone,
            revision: "",
        };
        let contents = self.run(&backends, context)?;
        if !self.usage.reads_revision {
            return Ok(contents);
        }

        // The revision is the hash of the contents that were rendered without it.
        let mut hasher = DefaultHasher::new();
        contents.hash(&mut hasher);
        let revision = format!("{REVISION_PREFIX}{:016x}", hasher.finish());

        let with_revision = RenderContext {
            revision: &revision,
            ..context
        };
        self.run(&backends, with_revision)
    }

    /// Renders the template once, with fresh fuel, and percent-encodes the marks of the output.
    fn run(
        &self,
        backends: &Arc<TemplateBackends>,
        context: RenderContext<'_>,
    ) -> Result<String, RenderError> {
        let fuel = budget::fuel(backends.row_count());
        let mut environment = self.environment.clone();
        environment.set_fuel(Some(fuel));

        let list = Value::from_dyn_object(Arc::clone(backends));
        let variables = minijinja::context! {
            backends => list,
            node => context.node,
            zone => context.zone,
            revision => context.revision
        };

        let explain = |error: Error| explain_error(&error, backends);
        let template = environment.get_template(TEMPLATE_NAME).map_err(explain)?;
        let mut output = BoundedOutput::default();
        template
            .render_captured_to(variables, &mut output)
            .map_err(explain)?;

        let marked = String::from_utf8_lossy(&output.bytes);
        Ok(percent_encoding::encode_marks(&marked))
    }
}

/// Refuses `{{ not b.down | json }}` and `{{ b.port == 80 | json }}`. A filter takes only the last
/// operand, so either would leave a JSON value empty.
fn check_json_operand(tag: &Tag<'_>) -> Result<(), String> {
    let prints_json =
        tag.keyword().is_none() && tag.tokens.last() == Some(&TagToken::Filter("json"));
    if !prints_json {
        return Ok(());
    }

    let is_condition = match tokens::clauses(&tag.tokens).as_slice() {
        [.., (_, Some(TagToken::Word("not"))), _] => true,
        [.., (last, _)] => TagComparison::parse(last).is_some(),
        [] => false,
    };
    if is_condition {
        let line = tag.line;
        return Err(format!(
            "line {line}: `json` takes only the last operand; put the condition in brackets, as in `(not b.down) | json`"
        ));
    }

    Ok(())
}

/// The cause of a failed rendering.
#[derive(Clone, Copy)]
enum RenderErrorKind {
    OutOfFuel,
    OutputTooLong,
    UndefinedValue,
    UndefinedOperand,
    Other,
}

impl RenderErrorKind {
    fn from_error(error: &Error) -> Self {
        match error.kind() {
            ErrorKind::OutOfFuel => Self::OutOfFuel,
            ErrorKind::WriteFailure => Self::OutputTooLong,
            ErrorKind::UndefinedError => Self::UndefinedValue,
            // minijinja has no kind of its own for arithmetic with an undefined value.
            _ if mentions_undefined(error) => Self::UndefinedOperand,
            _ => Self::Other,
        }
    }
}

fn mentions_undefined(error: &Error) -> bool {
    error
        .detail()
        .is_some_and(|detail| detail.contains("undefined"))
}

/// Turns minijinja's error into advice for the template's author. For an undefined value, names the
/// last label that was missing.
fn explain_error(error: &Error, backends: &TemplateBackends) -> RenderError {
    let kind = RenderErrorKind::from_error(error);
    let has_reached_limit = matches!(
        kind,
        RenderErrorKind::OutOfFuel | RenderErrorKind::OutputTooLong
    );

    let line = error.line().unwrap_or(1);
    let label_hint = match backends.table.take_missing_label() {
        Some(missing) => format!(" ({missing})"),
        None => String::new(),
    };

    let message = match kind {
        RenderErrorKind::OutOfFuel => {
            let reason = error
                .detail()
                .unwrap_or("it takes too many steps or too much memory");
            format!("line {line}: {reason}; see the limits in docs/template-language.md")
        }
        RenderErrorKind::OutputTooLong => {
            format!(
                "prints more than {} MiB; see the limits in docs/template-language.md",
                budget::OUTPUT_MAX / budget::MIB
            )
        }
        RenderErrorKind::UndefinedValue => {
            format!(
                "line {line}: a value is undefined{label_hint}; test it first, or add `| default(…)`"
            )
        }
        RenderErrorKind::UndefinedOperand => describe_with_line(error) + &label_hint,
        RenderErrorKind::Other => describe_with_line(error),
    };

    RenderError {
        message,
        has_reached_limit,
    }
}

fn describe_with_line(error: &Error) -> String {
    let detail = match error.detail() {
        Some(detail) => format!(": {detail}"),
        None => String::new(),
    };

    let line = error.line().unwrap_or(1);
    format!("line {line}: {}{detail}", error.kind())
}
