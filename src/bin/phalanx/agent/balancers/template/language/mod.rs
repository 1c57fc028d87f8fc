//! Compiles and renders templates with minijinja. Every value is escaped, so none can end a line, a
//! word or a string of the generated file.
//!
//! - `classic` translates a text that has only the syntax of 0.1.0.
//! - `tokens` finds the tags. `loops`, `backend_usage` and `unknown_names` read them, and
//!   `lines` leaves out lines without output.
//! - `hooks` adds the calls of `filters`, `compare` and `pools`.
//! - minijinja runs the result on `backends`, each a `backend_value`, within `budget`.
//!   It prints through `escape` and `percent_encoding`.

mod backend_usage;
mod backend_value;
mod backends;
mod budget;
mod classic;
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

pub(super) use self::{backend_usage::TemplateFacts, backend_value::TemplateRow};
use self::{
    backend_value::SAMPLE, backends::TemplateBackends, budget::BoundedOutput,
    unknown_names::OwnWords,
};

/// The beginning of the value of `revision`.
pub(super) const REVISION_MARK: &str = "rev";
const NAME: &str = "template";
/// minijinja's compiler recurses once for each operator of a chain and for each `elif`, up to the
/// bounds in `tokens`.
const COMPILER_STACK: usize = 256 << 20;

pub(super) struct Template {
    environment: Environment<'static>,
    is_classic: bool,
    /// The fields that it does not expect to exist.
    optional: BTreeSet<String>,
    pub(super) facts: TemplateFacts,
}

/// The reason why a template gave no file.
#[derive(Debug)]
pub(super) struct RenderFault {
    pub(super) text: String,
    /// The template reached a limit, so another attempt is expensive.
    pub(super) is_exhausted: bool,
}

impl Template {
    /// Parses a template. Errors name the line.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        thread::scope(|scope| {
            let compiler = thread::Builder::new().stack_size(COMPILER_STACK);
            let compiling = compiler.spawn_scoped(scope, || Self::compile(text));
            let compiling = compiling.map_err(|error| format!("cannot be compiled ({error})"))?;
            compiling
                .join()
                .map_err(|_| "cannot be compiled; please report this bug")?
        })
    }

    fn compile(text: &str) -> Result<Self, String> {
        let mut environment = filters::environment();
        let classic = classic::translate(text);
        let text = classic
            .as_deref()
            .unwrap_or_else(|| text.trim_start_matches('\u{feff}'));
        let tags = tokens::tags(text)?;
        let loops = loops::loops(&tags)?;
        let gaps = if classic.is_some() {
            lines::gaps(text, &tags)
        } else {
            lines::kept_gaps(text, &tags)
        };
        let source = hooks::source(text, &tags, &gaps, &loops);
        let words = OwnWords::of(&tags);
        words.check_tags(&tags, &environment)?;
        environment
            .add_template_owned(NAME, source)
            .map_err(|error| located(&error))?;
        let undeclared = environment
            .get_template(NAME)
            .map_err(|error| located(&error))?
            .undeclared_variables(false);
        words.check_names(&tags, &undeclared.into_iter().collect())?;
        let optional = words.optional.into_iter().map(Into::into).collect();
        let facts = TemplateFacts::of(&tags, &loops);
        let mut template = Self {
            environment,
            is_classic: classic.is_some(),
            optional,
            facts,
        };
        if !template.is_classic {
            template.try_out()?;
        }
        Ok(template)
    }

    /// Renders no backend and a sample one. That finds endless work, and the pools and names that
    /// the template computes.
    fn try_out(&mut self) -> Result<(), String> {
        for rows in [Vec::new(), vec![TemplateRow::sample()]] {
            let backends = Arc::new(TemplateBackends::new(rows, self.optional.clone()));
            // Any other fault may be due to the sample, which has no labels, for example.
            if let Err(RenderFault {
                text,
                is_exhausted: true,
            }) = self.run(&backends, [SAMPLE; 3])
            {
                return Err(text);
            }
            let lookups = backends.take_asked();
            self.facts.named.extend(lookups.names);
            self.facts.compared_pools.extend(lookups.pools);
        }
        Ok(())
    }

    /// Renders a file. The rows of one backend must be adjacent.
    pub(super) fn render(
        &self,
        mut rows: Vec<TemplateRow>,
        node: &str,
        zone: &str,
    ) -> Result<String, RenderFault> {
        // A backend that the template names has that name, listed or not.
        let mut unlisted = self.facts.named.clone();
        for row in &rows {
            unlisted.remove(&row.name);
        }
        rows.extend(unlisted.into_iter().map(|name| TemplateRow {
            name,
            ..TemplateRow::default()
        }));
        let backends = Arc::new(TemplateBackends::new(rows, self.optional.clone()));
        let contents = self.run(&backends, [node, zone, ""])?;
        if !self.facts.reads_revision {
            return Ok(contents);
        }
        let mut hasher = DefaultHasher::new();
        contents.hash(&mut hasher);
        self.run(
            &backends,
            [
                node,
                zone,
                &format!("{REVISION_MARK}{:016x}", hasher.finish()),
            ],
        )
    }

    fn run(
        &self,
        backends: &Arc<TemplateBackends>,
        [node, zone, revision]: [&str; 3],
    ) -> Result<String, RenderFault> {
        let mut environment = self.environment.clone();
        environment.set_fuel(Some(if self.is_classic {
            budget::CLASSIC_FUEL
        } else {
            budget::fuel(backends.rows())
        }));
        let list = Value::from_dyn_object(Arc::clone(backends));
        let context = minijinja::context! { backends => list, node, zone, revision };
        let mut output = BoundedOutput::default();
        let template = environment.get_template(NAME);
        let rendered = template
            .and_then(|template| template.render_captured_to(context, &mut output).map(drop));
        rendered.map_err(|error| explained(&error, backends))?;
        Ok(percent_encoding::encoded(&String::from_utf8_lossy(
            &output.0,
        )))
    }
}

/// The cause of a failed rendering.
#[derive(Clone, Copy)]
enum RenderCause {
    OutOfFuel,
    OutputTooLong,
    UndefinedValue,
    UndefinedOperand,
    Other,
}

impl RenderCause {
    fn of(error: &Error) -> Self {
        match error.kind() {
            ErrorKind::OutOfFuel => Self::OutOfFuel,
            ErrorKind::WriteFailure => Self::OutputTooLong,
            ErrorKind::UndefinedError => Self::UndefinedValue,
            // minijinja has no kind of its own for arithmetic with an undefined value.
            _ if error
                .detail()
                .is_some_and(|detail| detail.contains("undefined")) =>
            {
                Self::UndefinedOperand
            }
            _ => Self::Other,
        }
    }
}

fn explained(error: &Error, backends: &TemplateBackends) -> RenderFault {
    let kind = RenderCause::of(error);
    let has_reached_limit = matches!(kind, RenderCause::OutOfFuel | RenderCause::OutputTooLong);
    let line = error.line().unwrap_or(1);
    let label = backends
        .table
        .missed_label()
        .map(|missed| format!(" ({missed})"))
        .unwrap_or_default();
    let message = match kind {
        RenderCause::OutOfFuel => {
            let excess = error
                .detail()
                .unwrap_or("it takes too many steps or too much memory");
            format!("line {line}: {excess}; see the limits in docs/template-language.md")
        }
        RenderCause::OutputTooLong => {
            format!(
                "prints more than {} MiB; see the limits in docs/template-language.md",
                budget::OUTPUT_MAX >> 20
            )
        }
        RenderCause::UndefinedValue => {
            format!(
                "line {line}: a value is undefined{label}; test it first, or add `| default(…)`"
            )
        }
        RenderCause::UndefinedOperand => located(error) + &label,
        RenderCause::Other => located(error),
    };
    RenderFault {
        text: message,
        is_exhausted: has_reached_limit,
    }
}

fn located(error: &Error) -> String {
    let detail = error
        .detail()
        .map(|detail| format!(": {detail}"))
        .unwrap_or_default();
    format!(
        "line {}: {}{detail}",
        error.line().unwrap_or(1),
        error.kind()
    )
}
