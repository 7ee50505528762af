//! Checks literals: scalars, lists, maps, and the initializers of MutatingAdmissionPolicies.

use ::cel::IdedExpr;
use ::cel::common::ast::{EntryExpr, Expr, IdedEntryExpr, ListExpr, LiteralValue, StructExpr};

use super::cost::sum;
use super::{CheckResult, CheckedNode, ExpressionChecker, TypeError, call, text, undefined_field};
use crate::cel::library::{forms, node};
use crate::cel::types::{CelType, ValueDeclaration};

/// The estimated costs of creating a list, a map and an object, in cost units.
pub(super) const LIST_COST: u64 = 10;
pub(super) const MAP_COST: u64 = 30;
const OBJECT_COST: u64 = 40;

impl<'a> ExpressionChecker<'a> {
    pub(super) fn scalar(&self, literal: &LiteralValue) -> Box<CheckedNode> {
        let (literal, ty, size) = match literal {
            LiteralValue::String(key) => {
                let text = String::from_utf8_lossy(self.masked.literal(key.as_bytes()));
                (LiteralValue::String(text.to_string().into()), CelType::String, text.chars().count())
            }
            LiteralValue::Bytes(key) => {
                let bytes = self.masked.literal(key.inner());
                (LiteralValue::Bytes(bytes.to_vec().into()), CelType::Bytes, bytes.len())
            }
            LiteralValue::Boolean(_) => (literal.clone(), CelType::Bool, 1),
            LiteralValue::Double(_) => (literal.clone(), CelType::Double, 1),
            LiteralValue::Int(_) => (literal.clone(), CelType::Int, 1),
            LiteralValue::UInt(_) => (literal.clone(), CelType::Uint, 1),
            LiteralValue::Null => (literal.clone(), CelType::Null, 1),
        };
        CheckedNode::computed(node(Expr::Literal(literal)), ty, 0, size as u64)
    }

    /// Checks an item, key or value, and widens the type `common` of its siblings to cover it.
    fn entry(&mut self, parsed: &'a IdedExpr, is_optional: bool, common: &mut CelType) -> CheckResult {
        let mut checked = self.check(parsed)?;
        if is_optional {
            checked.ty = match &checked.ty {
                CelType::Optional(inner) => CelType::clone(inner),
                other if other.is_dynamic() => CelType::Dyn,
                other => return Err(TypeError::mismatch(parsed.id, &CelType::optional(other.clone()), other)),
            };
            checked.expression = call(forms::OPTIONAL_ENTRY, vec![std::mem::take(&mut checked.expression)]);
        }
        let joined = common.join(&checked.ty).or(self.is_in_format.then_some(CelType::Dyn));
        *common = joined.ok_or_else(|| TypeError::mismatch(parsed.id, common, &checked.ty))?;
        Ok(checked)
    }

    pub(super) fn list(&mut self, list: &'a ListExpr) -> CheckResult {
        let mut item_type = CelType::Unresolved;
        let mut items = Vec::new();
        let mut cost = LIST_COST;
        for (index, item) in list.elements.iter().enumerate() {
            let item = self.entry(item, list.optional_indices.binary_search(&index).is_ok(), &mut item_type)?;
            cost = sum([cost, item.cost]);
            items.push(item.expression);
        }
        Ok(CheckedNode::computed(call(forms::LIST, items), CelType::list(item_type), cost, list.elements.len() as u64))
    }

    pub(super) fn map(&mut self, entries: &'a [IdedEntryExpr]) -> CheckResult {
        let mut key_type = CelType::Unresolved;
        let mut value_type = CelType::Unresolved;
        let mut args = vec![text("")];
        let mut cost = MAP_COST;
        for entry in entries {
            let EntryExpr::MapEntry(entry) = &entry.expr else { continue };
            let key = self.entry(&entry.key, false, &mut key_type)?;
            let value = self.entry(&entry.value, entry.optional, &mut value_type)?;
            cost = sum([cost, key.cost, value.cost]);
            args.extend([key.expression, value.expression]);
        }
        let ty = CelType::map(key_type, value_type);
        Ok(CheckedNode::computed(call(forms::MAP, args), ty, cost, entries.len() as u64))
    }

    pub(super) fn initializer(&mut self, id: u64, initializer: &'a StructExpr) -> CheckResult {
        let name = initializer.type_name.trim_start_matches('.');
        let ty = CelType::initializer(name).filter(|_| self.environment.has_patch_types);
        let object = ValueDeclaration::new(ty.ok_or_else(|| TypeError::undeclared(id, name))?);
        let has_any_field = matches!(&object.ty, CelType::Object(object) if object.fields.is_none());
        let mut args = vec![text(name)];
        let mut cost = OBJECT_COST;
        for entry in &initializer.entries {
            let EntryExpr::StructField(field) = &entry.expr else { continue };
            let value = self.entry(&field.value, field.optional, &mut CelType::Dyn)?;
            match object.child(&field.field) {
                Some(declared) if declared.ty.join(&value.ty).is_none() => {
                    let name = &field.field;
                    let expected = &declared.ty;
                    let found = &value.ty;
                    let message =
                        format!("expected type of field '{name}' is '{expected}' but provided type is '{found}'");
                    return Err(TypeError::new(entry.id, message));
                }
                None if !has_any_field => return Err(undefined_field(entry.id, &field.field)),
                _ => {}
            }
            cost = sum([cost, value.cost]);
            args.extend([text(&field.field), value.expression]);
        }
        Ok(CheckedNode::computed(call(forms::MAP, args), object.ty, cost, 0))
    }
}
