//! Checks and rewrites expressions. Each is written so that a filter or an operator can follow it.

use minijinja::{
    machinery::ast::{
        BinOp, BinOpKind, Call, CallArg, CompareOpKind, Expr, Filter, GetItem, Slice, Test, UnaryOpKind,
    },
    tests::{is_filter, is_test},
};

use super::{
    super::{backends::FIELDS, filters::METHODS, scope::Inferred},
    Rewriter,
    conditions::{PoolTest, field_of, literal_pools, string},
};

/// minijinja's filters that keep a template's own text apart from values only with our help.
const ON_BOTH_FORMS: [&str; 7] = ["capitalize", "format", "indent", "lower", "title", "trim", "upper"];

impl Rewriter<'_> {
    pub(super) fn expression(&mut self, expression: &Expr<'_>) -> Result<Inferred, String> {
        match expression {
            Expr::Var(it) => {
                self.advance(it.span()).put(it.id);
                return self.scope.variable(it.id, self.line);
            }
            Expr::Const(it) => {
                let name = self.literal(&it.value);
                self.advance(it.span()).put(&name);
            }
            Expr::GetAttr(it) => {
                let of = self.primary(&it.expr)?;
                self.put(".").put(it.name);
                return self.scope.field(of, it.name, self.line);
            }
            Expr::GetItem(it) => return self.item(it),
            Expr::Filter(it) => return self.filter(it),
            Expr::BinOp(it) => return self.operation(it),
            Expr::Test(it) => self.test(it)?,
            Expr::Call(it) => _ = self.call(it).map(|()| self.put("|__charged"))?,
            Expr::List(it) => self.put("[").items(&it.items, "]|__charged")?,
            Expr::Tuple(it) => self.put("(").items(&it.items, ")|__charged")?,
            Expr::Map(it) => {
                self.put("{");
                for (key, value) in it.keys.iter().zip(&it.values) {
                    self.before(key, ":")?.before(value, ",")?;
                }
                self.put("}|__charged");
            }
            Expr::Slice(it) => return self.slice(it),
            Expr::UnaryOp(it) => match it.op {
                UnaryOpKind::Not => _ = self.put("(not ").tested(&it.expr).map(|()| self.put(")"))?,
                UnaryOpKind::Neg => _ = self.put("(-(").before(&it.expr, "))")?,
            },
            Expr::Compare(it) => {
                self.put("(").expression(&it.expr)?;
                for next in &it.ops {
                    self.put(comparison(next.op)).expression(&next.expr)?;
                }
                self.put(")");
            }
            Expr::IfExpr(it) => {
                self.allow_tested(&it.test_expr);
                self.put("(").before(&it.true_expr, " if ")?.tested(&it.test_expr)?;
                match &it.false_expr {
                    Some(other) => self.put(" else ").before(other, ")")?,
                    None => self.put(" else '')"),
                };
            }
        }
        Ok(Inferred::Unknown)
    }

    /// Writes an expression that is tested or compared. A missing label is empty there: one backend without it must not
    /// keep the whole file from following the fleet.
    pub(super) fn tested(&mut self, expression: &Expr<'_>) -> Result<(), String> {
        if self.expression(expression)? == Inferred::Label {
            self.put("|d");
        }
        Ok(())
    }

    /// Writes an expression whose name or last field need not exist.
    fn optional(&mut self, expression: &Expr<'_>) -> Result<Inferred, String> {
        match expression {
            Expr::Var(it) if self.scope.find(it.id).is_none() => self.put(it.id),
            Expr::GetAttr(it) if !FIELDS.contains(&it.name) => {
                self.primary(&it.expr).map(|_| self.put(".").put(it.name))?
            }
            other => return self.expression(other),
        };
        Ok(Inferred::Unknown)
    }

    /// Writes an expression so that a field, an index or arguments can follow it.
    fn primary(&mut self, expression: &Expr<'_>) -> Result<Inferred, String> {
        if matches!(expression, Expr::Var(_) | Expr::GetAttr(_) | Expr::GetItem(_)) {
            return self.expression(expression);
        }
        self.put("(").expression(expression).inspect(|_| _ = self.put(")"))
    }

    fn before(&mut self, expression: &Expr<'_>, text: &str) -> Result<&mut Self, String> {
        self.expression(expression).map(|_| self.put(text))
    }

    fn items(&mut self, items: &[Expr<'_>], end: &str) -> Result<(), String> {
        items.iter().try_for_each(|item| self.before(item, ",").map(drop))?;
        self.put(end);
        Ok(())
    }

    fn item(&mut self, GetItem { expr, subscript_expr: key }: &GetItem<'_>) -> Result<Inferred, String> {
        let is_position = key.as_const().is_some_and(|key| key.is_number());
        let of = match expr {
            Expr::Var(it) if !is_position && self.scope.find(it.id) == Some(Inferred::AllBackends) => {
                self.advance(it.span()).put(it.id).scope.facts.looks_up = true;
                Inferred::Backends(None)
            }
            other => self.primary(other)?,
        };
        self.put("[").before(key, "]")?;
        match (of, string(key)) {
            (Inferred::Backends(_), name) => {
                self.scope.facts.named.extend(name.map(Into::into));
                Ok(Inferred::Backend)
            }
            (Inferred::Labels, _) => Ok(Inferred::Label),
            (_, Some(field)) => self.scope.field(of, field, self.line),
            (_, None) => Ok(Inferred::Unknown),
        }
    }

    fn slice(&mut self, it: &Slice<'_>) -> Result<Inferred, String> {
        let of = self.primary(&it.expr)?;
        for (mark, bound) in [("[", &it.start), (":", &it.stop), (":", &it.step)] {
            self.put(mark);
            bound.as_ref().map(|bound| self.expression(bound)).transpose()?;
        }
        self.put("]|__charged");
        if let Some(whole) = self.repeatable(&it.expr, "") {
            self.put(&format!("|__slice_of({whole})"));
        }
        Ok(if let Inferred::Backends(_) = of { of } else { Inferred::Unknown })
    }

    fn operation(&mut self, it: &BinOp<'_>) -> Result<Inferred, String> {
        let is_format = string(&it.left).is_some();
        let (open, operator, close) = match it.op {
            BinOpKind::ScAnd | BinOpKind::ScOr => {
                return self.put("(").chain(it).inspect(|_| _ = self.put(")"));
            }
            BinOpKind::Eq => ("", "|__eq(", ")"),
            BinOpKind::Ne => ("(not ", "|__eq(", "))"),
            BinOpKind::In => ("", "|__in(", ")"),
            BinOpKind::Add => ("", "|__add(", ")"),
            BinOpKind::Concat => ("", "|__concat(", ")"),
            BinOpKind::Mul => ("(", "*", ")|__charged"),
            BinOpKind::Lt => ("(", "<", ")"),
            BinOpKind::Lte => ("(", "<=", ")"),
            BinOpKind::Gt => ("(", ">", ")"),
            BinOpKind::Gte => ("(", ">=", ")"),
            BinOpKind::Sub => ("(", "-", ")"),
            BinOpKind::Div => ("(", "/", ")"),
            BinOpKind::FloorDiv => ("(", "//", ")"),
            BinOpKind::Rem if is_format && matches!(it.right, Expr::Tuple(_)) => {
                ("", "|__both('format',*", ")")
            }
            BinOpKind::Rem if is_format => ("", "|__both('format',", ")"),
            BinOpKind::Rem => ("(", " % ", ")"),
            BinOpKind::Pow => ("(", "**", ")"),
        };
        for (mark, side) in [(open, &it.left), (operator, &it.right)] {
            match it.op {
                BinOpKind::Eq | BinOpKind::Ne | BinOpKind::In => self.put(mark).tested(side)?,
                _ => _ = self.put(mark).expression(side)?,
            }
            if let Some(test) = PoolTest::of(it).filter(|test| std::ptr::eq(test.pools, side)) {
                match literal_pools(side, test.is_list) {
                    Some(pools) => self.scope.facts.compared_pools.extend(pools),
                    None => _ = self.put("|__pool"),
                }
            }
        }
        self.put(close);
        Ok(Inferred::Unknown)
    }

    /// Writes a chain of `and` or of `or` without inner parentheses, whose depth minijinja limits.
    fn chain(&mut self, it: &BinOp<'_>) -> Result<Inferred, String> {
        match &it.left {
            Expr::BinOp(left) if std::mem::discriminant(&left.op) == std::mem::discriminant(&it.op) => {
                if self.chain(left)? == Inferred::Label {
                    self.put("|d");
                }
            }
            left => self.tested(left)?,
        }
        let last =
            self.put(if let BinOpKind::ScAnd = it.op { " and " } else { " or " }).expression(&it.right)?;
        Ok(if last == Inferred::Label { last } else { Inferred::Unknown })
    }

    fn test(&mut self, it: &Test<'_>) -> Result<(), String> {
        self.allow_if_optional(it);
        if matches!(it.name, "defined" | "undefined") {
            self.put("(").expression(&it.expr)?;
        } else {
            self.put("(").tested(&it.expr)?;
        }
        self.require_test(it.name)?;
        self.put(" is ").put(it.name).put("(").arguments(&it.args, None)?.put("))");
        Ok(())
    }

    /// Allows the names whose existence a condition tests, ahead of the condition itself.
    fn allow_tested(&mut self, condition: &Expr<'_>) {
        match condition {
            Expr::Test(it) => self.allow_if_optional(it),
            Expr::UnaryOp(it) => self.allow_tested(&it.expr),
            Expr::BinOp(it) => {
                self.allow_tested(&it.left);
                self.allow_tested(&it.right);
            }
            _ => {}
        }
    }

    fn allow_if_optional(&mut self, test: &Test<'_>) {
        let name =
            if let Expr::Var(it) = &test.expr { Some(it.id) } else { field_of(&test.expr).map(|it| it.1) };
        if let (Some(name), "defined" | "undefined") = (name, test.name) {
            self.scope.allow(name);
        }
    }

    fn filter(&mut self, it: &Filter<'_>) -> Result<Inferred, String> {
        let input = match &it.expr {
            Some(input) if matches!(it.name, "default" | "d") => self.optional(input)?,
            Some(input) => self.expression(input)?,
            None => {
                self.put("string"); // the filters of a block begin without `|`
                Inferred::Unknown
            }
        };
        let by_pool = self.check_filter(it, input)?;
        let selects = matches!(it.name, "selectattr" | "rejectattr");
        if it.name == "selectattr" {
            self.select_pool(it, input);
        }
        if selects || by_pool {
            self.put(if by_pool { "|__split(true)" } else { "|__split(false)" });
        }
        if ON_BOTH_FORMS.contains(&it.name) {
            self.put("|__both('").put(it.name).put("',");
        } else {
            self.put("|").put(it.name).put("(");
        }
        self.arguments(&it.args, None)?;
        if by_pool && it.name == "groupby" && named(it, "case_sensitive").is_none() {
            self.put("case_sensitive=true"); // `Web` and `web` are two pools
        }
        self.put(if selects { ")|__merge" } else { ")|__charged" });
        Ok(match (input, it.name) {
            (Inferred::Backends(_), "first" | "last" | "min" | "max") => Inferred::Backend,
            (Inferred::Backends(_), "groupby") => Inferred::Groups,
            (
                Inferred::Backends(_) | Inferred::Groups,
                "list" | "reject" | "rejectattr" | "reverse" | "select" | "selectattr" | "sort" | "unique",
            ) => input,
            _ => Inferred::Unknown,
        })
    }

    /// Checks a filter's name and the names in its arguments. Returns whether it goes by the field `pool`.
    fn check_filter(&mut self, it: &Filter<'_>, input: Inferred) -> Result<bool, String> {
        let word = |index| positional(it, index).and_then(string);
        let (path, test) = match it.name {
            "selectattr" | "rejectattr" => (word(0), word(1)),
            "select" | "reject" => (None, word(0)),
            "groupby" | "sum" => (word(0), None),
            "join" => (word(1), None),
            _ => (None, None),
        };
        for name in [it.name].into_iter().chain(word(0).filter(|_| it.name == "map")) {
            if name.starts_with("__") || !is_filter(&self.environment.empty_state(), name) {
                return Err(format!(
                    "line {}: there is no filter {name:?}; see docs/templates.md",
                    self.line
                ));
            }
        }
        test.map(|test| self.require_test(test)).transpose()?;
        let is_optional = matches!(test, Some("defined" | "undefined")) || named(it, "default").is_some();
        let is_checked = matches!(input, Inferred::Backends(_)) && !is_optional;
        let paths = path.or_else(|| string(named(it, "attribute")?));
        let mut by_pool = false;
        for path in paths.iter().flat_map(|paths| paths.split(',')) {
            let field = path.split('.').next().unwrap_or_default().trim();
            self.scope.field(
                if is_checked { Inferred::Backend } else { Inferred::Unknown },
                field,
                self.line,
            )?;
            by_pool |= field == "pool";
        }
        Ok(by_pool)
    }

    /// Takes note of the pools that a `selectattr` names, and narrows its input if that is one pool.
    fn select_pool(&mut self, it: &Filter<'_>, input: Inferred) {
        let [Some(field), Some(test), Some(pools)] = [0, 1, 2].map(|index| positional(it, index)) else {
            return;
        };
        let is_list = match string(field).zip(string(test)) {
            Some(("pool", "==" | "eq" | "equalto") | ("pools", "contains")) => false,
            Some(("pool", "in")) => true,
            _ => return,
        };
        let literal = literal_pools(pools, is_list);
        self.scope.facts.compared_pools.extend(literal.iter().flatten().cloned());
        self.scope.limit(input, literal);
        if !is_list && let Some(narrowing) = self.narrowing(pools, "") {
            self.put(&narrowing);
        }
    }

    fn require_test(&self, name: &str) -> Result<(), String> {
        if is_test(&self.environment.empty_state(), name) {
            return Ok(());
        }
        Err(format!("line {}: there is no test {name:?}; see docs/templates.md", self.line))
    }

    pub(super) fn call(&mut self, it: &Call<'_>) -> Result<(), String> {
        let callee = if let Expr::GetAttr(method) = &it.expr {
            self.primary(&method.expr)?;
            if !METHODS.contains(&method.name) {
                let line = self.line;
                let known = METHODS.join(", ");
                return Err(format!(
                    "line {line}: there is no method {:?}; use a filter, or one of {known}",
                    method.name
                ));
            }
            self.put(".").put(method.name);
            None
        } else {
            let is_builtin = matches!(&it.expr, Expr::Var(name) if matches!(name.id, "dict" | "namespace"));
            Some(self.primary(&it.expr)?).filter(|_| !is_builtin)
        };
        self.put("(").arguments(&it.args, callee)?.put(")");
        Ok(())
    }

    /// Writes arguments, each with a comma after it. `callee` is given if they may go to a macro.
    fn arguments(
        &mut self,
        arguments: &[CallArg<'_>],
        callee: Option<Inferred>,
    ) -> Result<&mut Self, String> {
        for (position, argument) in arguments.iter().enumerate() {
            let (name, kind) = match argument {
                CallArg::Pos(value) => (None, self.expression(value)?),
                CallArg::Kwarg(name, value) => (Some(*name), self.put(name).put("=").expression(value)?),
                CallArg::PosSplat(values) => {
                    (None, self.put("*").expression(values).map(|_| Inferred::Unknown)?)
                }
                CallArg::KwargSplat(values) => {
                    (None, self.put("**").expression(values).map(|_| Inferred::Unknown)?)
                }
            };
            match callee {
                Some(known @ Inferred::Macro(..)) => self.scope.pass(known, name, position, kind)?,
                Some(_) => self.scope.lose(kind, self.line),
                None => {}
            }
            self.put(",");
        }
        Ok(self)
    }
}

fn positional<'a>(filter: &'a Filter<'a>, index: usize) -> Option<&'a Expr<'a>> {
    if let CallArg::Pos(value) = filter.args.get(index)? { Some(value) } else { None }
}

fn named<'a>(filter: &'a Filter<'a>, wanted: &str) -> Option<&'a Expr<'a>> {
    filter.args.iter().find_map(|argument| match argument {
        CallArg::Kwarg(name, value) if *name == wanted => Some(value),
        _ => None,
    })
}

fn comparison(operator: CompareOpKind) -> &'static str {
    match operator {
        CompareOpKind::Eq => "==",
        CompareOpKind::Ne => "!=",
        CompareOpKind::Lt => "<",
        CompareOpKind::Lte => "<=",
        CompareOpKind::Gt => ">",
        CompareOpKind::Gte => ">=",
        CompareOpKind::In => " in ",
        CompareOpKind::NotIn => " not in ",
    }
}
