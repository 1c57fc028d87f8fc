//! Compiles and renders templates with minijinja. Every value is escaped, so none can end a line, a word or a string of the
//! generated file.
//!
//! A text passes `classic` if it has only the syntax of 0.1.0, and then `rewrite`, which checks its names and puts in calls
//! of `filters`. minijinja runs the result on `backends`, within `budget`, and prints through `escape`.

mod backends;
mod budget;
mod classic;
mod escape;
mod filters;
mod lines;
mod rewrite;
mod scope;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
    thread,
};

use minijinja::{Environment, Error, ErrorKind, Value};

pub(super) use self::{backends::TemplateRow, scope::TemplateFacts};
use self::{
    backends::{SAMPLE, TemplateBackends},
    rewrite::located,
};

/// The beginning of the value of `revision`.
pub(super) const REVISION_MARK: &str = "rev";
const NAME: &str = "template";
/// minijinja's compiler recurses once for each operator of a chain and for each `elif`, up to the bounds in `lines`.
const COMPILER_STACK: usize = 256 << 20;

pub(super) struct Template {
    environment: Environment<'static>,
    is_classic: bool,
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
            compiling.join().map_err(|_| "cannot be compiled; please report this bug")?
        })
    }

    fn compile(text: &str) -> Result<Self, String> {
        let mut environment = filters::environment();
        let classic = classic::translate(text);
        let text = classic.as_deref().unwrap_or_else(|| text.trim_start_matches('\u{feff}'));
        let layout = lines::layout(text)?;
        let layout = if classic.is_some() { BTreeSet::new() } else { layout };
        let (source, facts) = rewrite::rewrite(text, layout, &mut environment)?;
        environment.add_template_owned(NAME, source).map_err(|error| located(&error))?;
        let mut template = Self { environment, is_classic: classic.is_some(), facts };
        if !template.is_classic {
            template.try_out()?;
        }
        Ok(template)
    }

    /// Renders no backend and a sample one. That finds endless work, and the pools and names that the template computes.
    fn try_out(&mut self) -> Result<(), String> {
        for rows in [Vec::new(), vec![TemplateRow::sample()]] {
            let backends = Arc::new(TemplateBackends::new(rows, true));
            // Any other fault may be due to the sample, which has no labels, for example.
            if let Err(RenderFault { text, is_exhausted: true }) = self.run(&backends, [SAMPLE; 3]) {
                return Err(text);
            }
            let [names, pools] = backends.take_unknown();
            self.facts.named.extend(names);
            self.facts.compared_pools.extend(pools);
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
        rows.extend(unlisted.into_iter().map(|name| TemplateRow { name, ..TemplateRow::default() }));
        let backends = Arc::new(TemplateBackends::new(rows, self.facts.reads_pools));
        let contents = self.run(&backends, [node, zone, ""])?;
        if !self.facts.reads_revision {
            return Ok(contents);
        }
        let mut hasher = DefaultHasher::new();
        contents.hash(&mut hasher);
        self.run(&backends, [node, zone, &format!("{REVISION_MARK}{:016x}", hasher.finish())])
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
        let rendered = environment.get_template(NAME).and_then(|template| template.render(context));
        rendered.map_err(|error| explained(&error, backends))
    }
}

fn explained(error: &Error, backends: &TemplateBackends) -> RenderFault {
    let is_exhausted = error.kind() == ErrorKind::OutOfFuel;
    let line = error.line().unwrap_or(1);
    let text = match error.kind() {
        ErrorKind::OutOfFuel => {
            let excess = error.detail().unwrap_or("it takes too many steps or too much memory");
            format!("line {line}: {excess}; see the limits in docs/templates.md")
        }
        ErrorKind::UndefinedError => {
            let label = backends.missed_label().map(|missed| format!(" ({missed})")).unwrap_or_default();
            format!("line {line}: a value is undefined{label}; test it first, or add `| default(…)`")
        }
        _ => located(error),
    };
    RenderFault { text, is_exhausted }
}
