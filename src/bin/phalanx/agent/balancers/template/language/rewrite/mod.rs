//! Checks a template's syntax tree, and writes it out again as the text that minijinja runs, with the same line numbers.
//!
//! minijinja has no hooks for literals, operators or loops. So literals become variables with safe strings, and the operators
//! and loops that need it get a call of one of our filters.

mod conditions;
mod expressions;

use std::collections::BTreeSet;

use minijinja::{
    Environment, Error, Value,
    machinery::{
        Span,
        ast::{Expr, ForLoop, IfCond, Macro, Stmt},
        parse,
    },
};

use super::{
    lines,
    scope::{Inferred, TemplateFacts, TemplateScope},
};

/// Rewrites a text without the white space at the offsets in `layout`, and adds its literals to the environment.
pub(super) fn rewrite(
    text: &str,
    layout: BTreeSet<usize>,
    environment: &mut Environment<'static>,
) -> Result<(String, TemplateFacts), String> {
    let tree = parse(text, "", lines::syntax()).map_err(|error| located(&error))?;
    let scope = TemplateScope::new();
    let mut rewriter =
        Rewriter { text, layout, environment, scope, out: String::new(), line: 1, literals: 0 };
    rewriter.statement(&tree)?;
    Ok((rewriter.out, rewriter.scope.finish()?))
}

pub(super) fn located(error: &Error) -> String {
    let detail = error.detail().map(|detail| format!(": {detail}")).unwrap_or_default();
    format!("line {}: {}{detail}", error.line().unwrap_or(1), error.kind())
}

struct Rewriter<'a> {
    text: &'a str,
    layout: BTreeSet<usize>,
    environment: &'a mut Environment<'static>,
    scope: TemplateScope,
    out: String,
    /// The line that `out` has reached.
    line: u16,
    literals: usize,
}

impl Rewriter<'_> {
    fn statement(&mut self, statement: &Stmt<'_>) -> Result<(), String> {
        match statement {
            Stmt::Template(all) => return all.children.iter().try_for_each(|child| self.statement(child)),
            Stmt::EmitRaw(raw) => {
                let is_output = |piece: &&str| !self.layout.contains(&lines::offset(self.text, piece));
                let text: String = raw.raw.split_inclusive('\n').filter(is_output).collect();
                if !text.is_empty() {
                    let name = self.literal(&text.into());
                    self.open(raw.span(), "{{ ").put(&name).put(" }}");
                }
                return Ok(());
            }
            Stmt::EmitExpr(print) => {
                self.open(print.span(), "{{ ").expression(&print.expr)?;
                self.put(" }}");
                return Ok(());
            }
            Stmt::ForLoop(it) => self.open(it.span(), "{% for ").for_loop(it)?,
            Stmt::IfCond(it) => self.open(it.span(), "{% if ").branches(it)?,
            Stmt::Set(it) => self.open(it.span(), "{% set ").assignment(&it.target, &it.expr)?,
            Stmt::SetBlock(it) => {
                self.open(it.span(), "{% set ").target(&it.target)?;
                if let Some(filter) = &it.filter {
                    self.put("|").expression(filter)?;
                }
                self.body(&it.body, "endset")?;
                self.bind(&it.target, Inferred::Unknown);
            }
            Stmt::WithBlock(it) => {
                self.open(it.span(), "{% with ").scope.enter();
                for (index, (target, value)) in it.assignments.iter().enumerate() {
                    self.put(if index > 0 { "," } else { "" }).assignment(target, value)?;
                }
                self.body(&it.body, "endwith")?;
                self.scope.leave();
            }
            Stmt::AutoEscape(it) => {
                self.open(it.span(), "{% autoescape ").expression(&it.enabled)?;
                self.body(&it.body, "endautoescape")?;
            }
            Stmt::FilterBlock(it) => {
                self.open(it.span(), "{% filter ").expression(&it.filter)?;
                self.body(&it.body, "endfilter")?;
            }
            Stmt::Macro(it) => {
                let kind = self.open(it.span(), "{% macro ").put(it.name).parameters(it)?;
                self.body(&it.body, "endmacro")?;
                self.scope.leave();
                self.scope.bind(it.name, kind);
            }
            Stmt::CallBlock(it) => {
                self.open(it.span(), "{% call").parameters(&it.macro_decl)?;
                self.put(" ").call(&it.call)?;
                self.body(&it.macro_decl.body, "endcall")?;
                self.scope.leave();
            }
            Stmt::Block(it) => self.open(it.span(), "{% block ").put(it.name).body(&it.body, "endblock")?,
            Stmt::Do(it) => self.open(it.span(), "{% do ").call(&it.call)?,
            Stmt::Continue(it) => _ = self.open(it.span(), "{% continue"),
            Stmt::Break(it) => _ = self.open(it.span(), "{% break"),
            Stmt::Import(it) => return Err(other_file(it.span())),
            Stmt::FromImport(it) => return Err(other_file(it.span())),
            Stmt::Extends(it) => return Err(other_file(it.span())),
            Stmt::Include(it) => return Err(other_file(it.span())),
        }
        self.put(" %}");
        Ok(())
    }

    /// Closes the open tag, writes statements, and opens the tag `next`.
    fn body(&mut self, statements: &[Stmt<'_>], next: &str) -> Result<(), String> {
        self.put(" %}");
        statements.iter().try_for_each(|statement| self.statement(statement))?;
        self.put("{% ").put(next);
        Ok(())
    }

    fn branches(&mut self, mut branch: &IfCond<'_>) -> Result<(), String> {
        loop {
            self.tested(&branch.expr)?;
            let [Stmt::IfCond(next)] = &branch.false_body[..] else { break };
            self.body(&branch.true_body, "elif ")?;
            branch = next;
        }
        self.body(&branch.true_body, "else")?;
        self.body(&branch.false_body, "endif")
    }

    /// Writes a loop. It sees a backend once for each pool if its body reads `.pool`, and otherwise at most once.
    fn for_loop(&mut self, it: &ForLoop<'_>) -> Result<(), String> {
        self.target(&it.target)?;
        let list = self.put(" in ").expression(&it.iter)?;
        let list_end = self.put("|__timed").out.len();
        let name = if let Expr::Var(variable) = &it.target { variable.id } else { "" };
        let item = match list {
            Inferred::Groups => Inferred::Group,
            _ => Inferred::Tracked(self.scope.track(name, matches!(list, Inferred::Backends(_)))),
        };
        self.scope.enter();
        self.bind(&it.target, item);
        if let Some(condition) = &it.filter_expr {
            self.put(" if ").tested(condition)?;
            self.scope.limit(list, conditions::possible_pools(condition, name));
        }
        let condition_end = self.out.len();
        let selects_by_pool = self.scope.take_pool_read(item);
        self.scope.bind("loop", Inferred::Loop);
        self.put(if it.recursive { " recursive" } else { "" }).body(&it.body, "else")?;
        self.scope.leave();
        let shows_pool = self.scope.take_pool_read(item);
        if selects_by_pool && !shows_pool {
            self.out.insert_str(condition_end, &format!(" and {name}|__once"));
        }
        if selects_by_pool || shows_pool {
            self.out.insert_str(list_end, "|__split(true)");
        }
        let field = if selects_by_pool { "pool" } else { "pools" };
        let pool =
            it.filter_expr.as_ref().and_then(|condition| conditions::required_pool(condition, name, field));
        let narrowing = pool.and_then(|pool| self.narrowing(pool, name)).unwrap_or_default();
        self.out.insert_str(list_end, &narrowing);
        self.body(&it.else_body, "endfor")
    }

    /// The filter that narrows a list to a pool; `None` unless the pool is known before the variable `item` has a value.
    fn narrowing(&mut self, pool: &Expr<'_>, item: &str) -> Option<String> {
        Some(format!("|__in_pool({}|__pool)", self.repeatable(pool, item)?))
    }

    /// The text of an expression that is cheap and cannot fail: a literal, a variable other than `except`, or a field of one.
    fn repeatable(&mut self, expression: &Expr<'_>, except: &str) -> Option<String> {
        match expression {
            Expr::Const(it) => Some(self.literal(&it.value)),
            Expr::Var(it) if it.id != except => Some(it.id.into()),
            Expr::GetAttr(it) => Some(format!("({}|d).{}", self.repeatable(&it.expr, except)?, it.name)),
            _ => None,
        }
    }

    /// Writes a macro's parameters, and enters its scope.
    fn parameters(&mut self, it: &Macro<'_>) -> Result<Inferred, String> {
        self.put("(").scope.enter();
        self.scope.bind("caller", Inferred::Unknown);
        let mut first = None;
        for (index, parameter) in it.args.iter().enumerate() {
            self.target(parameter)?;
            if let Some(default) = (index + it.defaults.len()).checked_sub(it.args.len()) {
                self.put("=").expression(&it.defaults[default])?;
            }
            let number = self.scope.track(if let Expr::Var(name) = parameter { name.id } else { "" }, false);
            self.put(",").bind(parameter, Inferred::Tracked(number));
            first.get_or_insert(number);
        }
        self.put(")");
        Ok(Inferred::Macro(first.unwrap_or_default(), it.args.len()))
    }

    fn assignment(&mut self, target: &Expr<'_>, value: &Expr<'_>) -> Result<(), String> {
        self.target(target)?;
        let kind = self.put("=").expression(value)?;
        self.bind(target, kind);
        self.charge_namespaces(target)
    }

    /// Charges for the namespaces that an assignment has changed. One that holds itself would overflow the stack later.
    fn charge_namespaces(&mut self, target: &Expr<'_>) -> Result<(), String> {
        if let Expr::GetAttr(_) = target {
            self.put(" %}{% set __ = ").expression(target)?;
            self.put("|__charged");
        }
        parts(target).iter().try_for_each(|part| self.charge_namespaces(part))
    }

    fn target(&mut self, target: &Expr<'_>) -> Result<(), String> {
        match target {
            Expr::Var(it) if it.id.starts_with("__") => {
                return Err(format!(
                    "line {}: names that begin with __ are reserved; rename {}",
                    self.line, it.id
                ));
            }
            Expr::Var(it) => self.put(it.id),
            Expr::GetAttr(it) => self.target(&it.expr).map(|()| self.put(".").put(it.name))?,
            _ => {
                self.put("(");
                for part in parts(target) {
                    self.target(part)?;
                    self.put(",");
                }
                self.put(")")
            }
        };
        Ok(())
    }

    fn bind(&mut self, target: &Expr<'_>, kind: Inferred) {
        if let Expr::Var(it) = target {
            self.scope.bind(it.id, kind);
        }
        for (index, part) in parts(target).iter().enumerate() {
            let is_members = (kind, index) == (Inferred::Group, 1);
            self.bind(part, if is_members { Inferred::Backends(None) } else { Inferred::Unknown });
        }
    }

    /// Returns the name of a new variable with a literal's value.
    fn literal(&mut self, value: &Value) -> String {
        self.literals += 1;
        let name = format!("__{}", self.literals);
        let value = value.as_str().map_or_else(|| value.clone(), |text| Value::from_safe_string(text.into()));
        self.environment.add_global(name.clone(), value);
        name
    }

    /// Opens a tag on the line that it has in the template.
    fn open(&mut self, span: Span, tag: &str) -> &mut Self {
        if span.start_line > self.line {
            self.put("{#").advance(span).put("#}");
        }
        self.put(tag)
    }

    fn advance(&mut self, span: Span) -> &mut Self {
        while self.line < span.start_line {
            self.put("\n").line += 1;
        }
        self
    }

    fn put(&mut self, text: &str) -> &mut Self {
        self.out += text;
        self
    }
}

/// The targets that a target unpacks into.
fn parts<'a>(target: &'a Expr<'a>) -> &'a [Expr<'a>] {
    match target {
        Expr::List(list) => &list.items,
        Expr::Tuple(tuple) => &tuple.items,
        _ => &[],
    }
}

fn other_file(span: Span) -> String {
    format!("line {}: a template cannot load another file; use a macro", span.start_line)
}
