//! Reads from a loop's condition which pools it selects. Any form that is not plain counts as unknown.

use std::collections::BTreeSet;

use minijinja::machinery::ast::{BinOp, BinOpKind, Expr};

/// A test of a backend's pool: `b.pool == x`, `b.pool in xs` or `x in b.pools`.
pub(super) struct PoolTest<'a> {
    backend: &'a Expr<'a>,
    field: &'a str,
    pub(super) pools: &'a Expr<'a>,
    /// `pools` is a list, and not one name.
    pub(super) is_list: bool,
}

impl<'a> PoolTest<'a> {
    pub(super) fn of(test: &'a BinOp<'a>) -> Option<Self> {
        let with = |side, wanted, pools, is_list| {
            let (backend, field) = field_of(side).filter(|(_, field)| *field == wanted)?;
            Some(Self { backend, field, pools, is_list })
        };
        let BinOp { op, left, right } = test;
        match op {
            BinOpKind::Eq => with(left, "pool", right, false).or_else(|| with(right, "pool", left, false)),
            BinOpKind::In => with(left, "pool", right, true).or_else(|| with(right, "pools", left, false)),
            _ => None,
        }
    }

    fn is_about(&self, item: &str) -> bool {
        matches!(self.backend, Expr::Var(variable) if variable.id == item)
    }
}

/// The pools of which `item` must have one to pass a condition.
pub(super) fn possible_pools(condition: &Expr<'_>, item: &str) -> Option<BTreeSet<String>> {
    let operation = operation(condition)?;
    if let Some(test) = PoolTest::of(operation).filter(|test| test.is_about(item)) {
        return literal_pools(test.pools, test.is_list);
    }
    match (operation.op, possible_pools(&operation.left, item), possible_pools(&operation.right, item)) {
        (BinOpKind::ScAnd | BinOpKind::ScOr, Some(mut left), Some(right)) => {
            left.extend(right);
            Some(left)
        }
        (BinOpKind::ScAnd, left, right) => left.or(right),
        _ => None,
    }
}

/// The one pool that a condition demands of this field of `item`.
pub(super) fn required_pool<'a>(condition: &'a Expr<'a>, item: &str, field: &str) -> Option<&'a Expr<'a>> {
    let operation = operation(condition)?;
    if let BinOpKind::ScAnd = operation.op {
        return required_pool(&operation.left, item, field)
            .or_else(|| required_pool(&operation.right, item, field));
    }
    let test = PoolTest::of(operation)?;
    (test.is_about(item) && test.field == field && !test.is_list).then_some(test.pools)
}

pub(super) fn literal_pools(pools: &Expr<'_>, is_list: bool) -> Option<BTreeSet<String>> {
    let pools = match pools {
        Expr::List(list) if is_list => &list.items,
        Expr::Tuple(tuple) if is_list => &tuple.items,
        _ if is_list => return None,
        one => std::slice::from_ref(one),
    };
    pools.iter().map(|pool| string(pool).map(Into::into)).collect()
}

pub(super) fn string<'a>(expression: &'a Expr<'_>) -> Option<&'a str> {
    if let Expr::Const(literal) = expression { literal.value.as_str() } else { None }
}

/// Splits `a.b` or `a["b"]`.
pub(super) fn field_of<'a>(expression: &'a Expr<'a>) -> Option<(&'a Expr<'a>, &'a str)> {
    match expression {
        Expr::GetAttr(it) => Some((&it.expr, it.name)),
        Expr::GetItem(it) => Some((&it.expr, string(&it.subscript_expr)?)),
        _ => None,
    }
}

fn operation<'a>(condition: &'a Expr<'a>) -> Option<&'a BinOp<'a>> {
    match condition {
        Expr::BinOp(operation) => Some(operation),
        Expr::Filter(filter) if filter.name == "bool" => operation(filter.expr.as_ref()?),
        _ => None,
    }
}
