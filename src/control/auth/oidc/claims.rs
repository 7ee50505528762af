//! Validates the claims of a verified token, and maps them to a user.
//!
//! **Invariant:** a rule or a mapping that cannot be evaluated rejects the token.

use std::collections::BTreeMap;

use objects::cel::{Activation, CelValue, CostBudget, Program};
use serde_json::{Value, json};

use super::config::JwtIssuer;
use crate::auth::authorizer::{AUTHENTICATED_GROUP, CREDENTIAL_ID_KEY, UserIdentity};
use crate::auth::tokens::InvalidTokenError;

/// The prefix of the users and groups that the cluster trusts by name: administrators, nodes and ServiceAccounts.
const RESERVED_PREFIX: &str = "system:";

/// The source of one attribute of the user.
#[derive(Debug)]
pub(super) enum ClaimMapping {
    Unset,
    Claim { name: String, prefix: String },
    Expression(Program),
}

/// An expression that must be true, and the message for a token for which it is not.
#[derive(Debug)]
pub(super) struct ValidationRule {
    pub program: Program,
    pub message: String,
}

/// One compiled entry of `jwt` in an `AuthenticationConfiguration`.
#[derive(Debug)]
pub struct JwtAuthenticator {
    /// The provider whose tokens this authenticator accepts.
    pub issuer: JwtIssuer,
    /// Pairs of a claim and the value that it must have.
    pub(super) required_claims: Vec<(String, String)>,
    pub(super) claim_rules: Vec<ValidationRule>,
    pub(super) username: ClaimMapping,
    pub(super) groups: ClaimMapping,
    pub(super) uid: ClaimMapping,
    pub(super) extra: Vec<(String, Program)>,
    pub(super) user_rules: Vec<ValidationRule>,
}

impl JwtAuthenticator {
    /// Returns the user of a token whose signature, issuer, audience and validity period the caller has verified.
    ///
    /// # Errors
    /// Fails if a rule rejects the claims or the user, if a mapping fails, or if a name is reserved.
    pub fn map_claims(&self, claims: &Value) -> Result<UserIdentity, InvalidTokenError> {
        for (name, required) in &self.required_claims {
            match claims.get(name) {
                None => return Err(invalid(format!("required claim {name} not present in ID token"))),
                Some(value) if value.as_str() == Some(required) => {}
                Some(_) => return Err(invalid(format!("required claim {name} value does not match"))),
            }
        }
        let mut evaluator = ClaimEvaluator {
            claims,
            activation: Activation::new().bind("claims", CelValue::from_json(claims)),
            budget: CostBudget::for_match_conditions(),
        };
        evaluator.check("claim validation expression", &self.claim_rules)?;

        if matches!(&self.username, ClaimMapping::Claim { name, .. } if name == "email")
            && claims.get("email_verified").is_some_and(|verified| verified.as_bool() != Some(true))
        {
            return Err(invalid("email not verified".to_owned()));
        }
        let name = evaluator.text("username", &self.username)?;
        if name.is_empty() {
            return Err(invalid("empty username is not allowed".to_owned()));
        }
        let groups = evaluator.groups(&self.groups)?;
        let uid = evaluator.text("uid", &self.uid)?;
        let mut extra = BTreeMap::new();
        if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
            extra.insert(CREDENTIAL_ID_KEY.to_owned(), vec![format!("JTI={id}")]);
        }
        for (key, program) in &self.extra {
            let values = strings(key, "", &evaluator.evaluate(key, program)?)?;
            if !values.is_empty() {
                extra.insert(key.clone(), values);
            }
        }

        if !self.user_rules.is_empty() {
            let user = json!({"username": name, "uid": uid, "groups": groups, "extra": extra});
            evaluator.activation = Activation::new().bind("user", CelValue::from_json(&user));
            evaluator.check("user info validation rule", &self.user_rules)?;
        }
        check_name("username", &name)?;
        for group in groups.iter().filter(|group| *group != AUTHENTICATED_GROUP) {
            check_name("group", group)?;
        }
        Ok(UserIdentity { uid, extra, ..UserIdentity::authenticated(name, groups) })
    }
}

/// Evaluates the expressions for one token, within one cost budget.
struct ClaimEvaluator<'a> {
    claims: &'a Value,
    activation: Activation<'static>,
    budget: CostBudget,
}

impl ClaimEvaluator<'_> {
    fn check(&mut self, what: &str, rules: &[ValidationRule]) -> Result<(), InvalidTokenError> {
        for ValidationRule { program, message } in rules {
            let reason = match program.evaluate_bool(&self.activation, &mut self.budget) {
                Ok(true) => continue,
                Ok(false) => format!("validation expression '{}' failed: {message}", program.source()),
                Err(error) => format!("expression '{}' resulted in error: {error}", program.source()),
            };
            return Err(invalid(format!("error evaluating {what}: {reason}")));
        }
        Ok(())
    }

    fn evaluate(&mut self, what: &str, program: &Program) -> Result<Value, InvalidTokenError> {
        let value = program.evaluate(&self.activation, &mut self.budget).and_then(|value| value.to_json());
        value.map_err(|error| invalid(format!("error evaluating {what} claim expression: {error}")))
    }

    /// Maps an attribute that is one string. An empty claim gets no prefix.
    fn text(&mut self, what: &str, mapping: &ClaimMapping) -> Result<String, InvalidTokenError> {
        match mapping {
            ClaimMapping::Unset => Ok(String::new()),
            ClaimMapping::Claim { name, prefix } => match self.claims.get(name).map(Value::as_str) {
                Some(Some("")) => Ok(String::new()),
                Some(Some(text)) => Ok(format!("{prefix}{text}")),
                Some(None) => Err(invalid(format!("parse {what} claim {name:?}: must be a string"))),
                None => Err(invalid(format!("parse {what} claim {name:?}: claim not present"))),
            },
            ClaimMapping::Expression(program) => match self.evaluate(what, program)? {
                Value::String(text) => Ok(text),
                _ => Err(invalid(format!("{what} claim expression must return a string"))),
            },
        }
    }

    fn groups(&mut self, mapping: &ClaimMapping) -> Result<Vec<String>, InvalidTokenError> {
        match mapping {
            ClaimMapping::Unset => Ok(Vec::new()),
            ClaimMapping::Claim { name, prefix } => match self.claims.get(name) {
                Some(value) => strings("groups", prefix, value),
                // Without its groups, the user could pass a rule that rejects one of them.
                None if self.claims["_claim_names"].get(name).is_some() => {
                    Err(invalid(format!("the claim {name:?} is a distributed claim, which hactl does not resolve")))
                }
                None => Ok(Vec::new()),
            },
            ClaimMapping::Expression(program) => strings("groups", "", &self.evaluate("groups", program)?),
        }
    }
}

/// Converts `null`, a string or a list of strings to a list, without the empty strings.
fn strings(what: &str, prefix: &str, value: &Value) -> Result<Vec<String>, InvalidTokenError> {
    let items = match value {
        Value::Null => &[],
        Value::Array(items) => items.as_slice(),
        one => std::slice::from_ref(one),
    };
    let mut texts = Vec::new();
    for item in items {
        match item.as_str() {
            Some("") => {}
            Some(text) => texts.push(format!("{prefix}{text}")),
            None => return Err(invalid(format!("the value of {what} must be a string or a list of strings"))),
        }
    }
    Ok(texts)
}

fn check_name(what: &str, name: &str) -> Result<(), InvalidTokenError> {
    if name.starts_with(RESERVED_PREFIX) {
        return Err(invalid(format!("the {what} {name:?} has the prefix {RESERVED_PREFIX:?}, which is reserved")));
    }
    // An aggregated API server gets the name in a header, and would read it without the surrounding white space.
    if name.trim() != name || name.contains(char::is_control) {
        return Err(invalid(format!("the {what} {name:?} has a control character or surrounding white space")));
    }
    Ok(())
}

fn invalid(reason: String) -> InvalidTokenError {
    InvalidTokenError::Permanent(format!("oidc: {reason}"))
}
