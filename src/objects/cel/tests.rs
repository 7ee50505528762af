use serde_json::{Value, json};

use super::*;

fn object() -> CelValue {
    CelValue::from_json(&json!({"spec": {"replicas": 3, "text": "a".repeat(100_000), "none": null, "b": 1, "a": 2}}))
}

/// Evaluates an expression with a small budget, so that an expensive one fails quickly.
fn evaluate(source: &str) -> Result<Value, EvaluationError> {
    let program = Environment::admission().with_patch_types().compile(source, ResultType::Any);
    let program = program.unwrap_or_else(|error| panic!("{source}: {error}"));
    program.evaluate(&Activation::new().bind("object", object()), &mut CostBudget::new(50_000))?.to_json()
}

fn compile_error(source: &str, result: ResultType) -> String {
    Environment::admission().compile(source, result).expect_err(source).to_string()
}

#[test]
fn expressions_have_the_values_of_kubernetes() {
    let lines = include_str!("true_expressions.txt").lines().filter(|line| !line.is_empty() && !line.starts_with("//"));
    let run = |line: &str| -> Result<bool, Box<dyn std::error::Error>> {
        let program = Environment::default().compile(line, ResultType::Bool)?;
        Ok(program.evaluate_bool(&Activation::new(), &mut CostBudget::per_request())?)
    };
    let wrong: Vec<_> = lines.map(|line| (line, run(line))).filter(|(_, result)| !matches!(result, Ok(true))).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn objects_are_read_in_the_order_of_their_keys() {
    assert_eq!(evaluate("object.spec.map(k, k)"), Ok(json!(["a", "b", "none", "replicas", "text"])));
    assert_eq!(evaluate("[object.spec.text].all(t, t.size() == 100000) && oldObject == null"), Ok(json!(true)));
}

#[test]
fn evaluation_errors_have_the_words_of_kubernetes() {
    for (source, expected) in [
        ("object.spec.size", "no such key: size"),
        ("oldObject.spec", "no such key: spec"),
        ("[1][3]", "index out of bounds: 3"),
        ("1 / 0", "division by zero"),
        ("1 % 0", "modulus by zero"),
        ("9223372036854775807 + 1", "integer overflow"),
        ("-(-9223372036854775807 - 1)", "integer overflow"),
        ("[9223372036854775807, 1].sum()", "integer overflow"),
        ("object.spec.replicas + 'a'", "no such overload"),
        ("int('a')", "type conversion error from 'string' to 'int'"),
        ("duration('1s' + 'x')", "type conversion error from 'string' to 'google.protobuf.Duration'"),
        ("optional.none().value()", "optional.none() dereference"),
        ("'a'.substring(9)", "index out of range: 9"),
        ("[0.0 / 0.0, 1.0].sort()", "NaN values cannot be ordered"),
        ("'%.999999999f'.format([1.0])", "precision exceeds maximum allowed precision 100"),
    ] {
        assert_eq!(evaluate(source), Err(EvaluationError::Failed(expected.to_owned())), "{source}");
    }
}

#[test]
fn invalid_expressions_do_not_compile() {
    for (source, expected) in [
        ("'é' == 'a' &&\n  other", "2:3: undeclared reference to 'other' (in container '')\n |   other\n | ..^"),
        ("request.odd", "1:8: undefined field 'odd'"),
        ("request.name.odd()", "1:17: undeclared reference to 'odd'"),
        ("request.name == 1", "1:14: found no matching overload for '_==_' applied to '(string, int)'"),
        ("request.name.size(1)", "found no matching overload for 'size' applied to 'string.(int)'"),
        ("request.dryRun.a", "type 'bool' does not support field selection"),
        ("[1, 'a']", "1:5: expected type 'int' but found 'string'"),
        ("[1].all(x, x)", "expected type 'bool' but found 'int'"),
        ("'a'.matches('(')", "1:13: invalid matches argument"),
        ("duration('1x')", "invalid duration argument"),
        ("params.a", "undeclared reference to 'params'"),
        ("variables.a", "undefined field 'a'"),
        ("Object{}", "undeclared reference to 'Object'"),
        ("1 +", "Syntax error"),
        ("(1", "Syntax error"),
        ("1 2", "Syntax error"),
        ("'a", "Syntax error"),
        ("é", "Syntax error"),
        ("", "Syntax error"),
    ] {
        let error = compile_error(source, ResultType::Any);
        assert!(error.starts_with("compilation failed: ERROR: <input>:") && error.contains(expected), "{error}");
    }
    assert_eq!(compile_error("1", ResultType::Bool), "must evaluate to bool but got int");
    assert_eq!(compile_error("object.enabled", ResultType::Bool), "must evaluate to bool but got dyn");
}

#[test]
fn the_depth_of_expressions_is_bounded() {
    let nested = |open: &str, inner: &str, close: &str, levels| open.repeat(levels) + inner + &close.repeat(levels);
    let work = move || {
        for source in [
            nested("(", "1", ")", 10_000),
            nested("[", "1", "", 10_000),
            nested("", "1", "+1", 10_000),
            nested("", "object", ".a", 10_000),
            nested("", "object", "[0]", 10_000),
            nested("true?1:", "1", "", 10_000),
            nested("", "1", "+,1", 10_000),
            nested("!-", "1", "", 10_000),
            nested("", "1", ",-1", 10_000),
            nested("", "1", ":-1", 10_000),
            nested("", "object", ",.a", 10_000),
            nested("", "object", ",.a", 130),
            nested("", "1", "!!-1", 10_000),
            nested("", "object", "!![0]", 10_000),
            nested("1in ", "1", "", 10_000),
            nested("!--!(", "true", ")", 32),
            nested("1in--(", "1", ")", 32),
            nested("(1+)1&&", "1", "", 10_000),
            nested("(", "1", &format!("{})", "+1".repeat(90)), 30),
        ] {
            compile_error(&source, ResultType::Any);
        }
        for source in [
            nested("[", "1", "]", 32),
            nested("", "1", "+1", 98),
            nested("false?1:", "1", "", 98),
            nested("[1].all(x,", "true", ")", 30),
            nested("", "[1]", ".map(x,x)", 95),
            nested("!!(", "true", ")", 30),
        ] {
            evaluate(&source).expect(&source);
        }
        let deep = nested("", "dyn([1])", ".map(x,dyn([[[[x]]]]))", 50);
        assert_eq!(evaluate(&deep), Err(EvaluationError::Failed("value is nested too deeply".to_owned())));

        let mut environment = Environment::admission();
        let mut variables = vec![("v0".to_owned(), environment.compile_variable("v0", "[1]").expect("valid"))];
        for index in 1..12 {
            let name = format!("v{index}");
            let source = nested("", &format!("variables.v{}", index - 1), ".map(x,x)", 30);
            variables.push((name.clone(), environment.compile_variable(&name, &source).expect("valid")));
        }
        let result =
            variables[11].1.evaluate(&Activation::new().with_variables(&variables), &mut CostBudget::new(50_000));
        assert!(result.expect_err("too deep").to_string().ends_with("variables are nested too deeply"));
    };
    // Half of the stack of a master's threads.
    std::thread::Builder::new().stack_size(1 << 20).spawn(work).expect("a thread").join().expect("no panic");
}

#[test]
fn expensive_expressions_exhaust_the_budget() {
    let doubled = |start: &str, step: &str| format!("[{start}]{}", format!(".map(x, {step})").repeat(40));
    for source in [
        "lists.range(1000).all(a, lists.range(1000).all(b, true)) || true".to_owned(),
        "lists.range(9223372036854775807)".to_owned(),
        "lists.range(2000).distinct()".to_owned(),
        "object.spec.text.replace('a', object.spec.text)".to_owned(),
        "object.spec.text.split('').size()".to_owned(),
        "lists.range(100).map(x, '').join(object.spec.text)".to_owned(),
        "object.spec.text.indexOf(object.spec.text.substring(50000) + 'b')".to_owned(),
        "object.spec.text.matches('(a|b){1000}c')".to_owned(),
        "lists.range(100).all(x, !''.matches('a' + string(x)))".to_owned(),
        r"''.matches(r'(?i)[\Wa][\Db][[:^alpha:]c]')".to_owned(),
        r"''.matches(r'(?x)( ?i)\p{Any}\p{Any}\p{Any}')".to_owned(),
        doubled("'a'", "x + x"),
        doubled("[1]", "x + x"),
        doubled("1", "[x, x]") + ".all(x, x == x)",
        format!("'%s'.format({})", doubled("1", "[x, x]")),
    ] {
        assert_eq!(evaluate(&source), Err(EvaluationError::BudgetExhausted), "{source}");
    }
}

struct ReadOnlyAuthorizer;

impl Authorizer for ReadOnlyAuthorizer {
    fn authorize(&self, check: &AuthorizationCheck) -> AuthorizationDecision {
        let reason = format!("{:?} {} {}/{}", check.service_account, check.group, check.resource, check.name);
        AuthorizationDecision { allowed: check.verb == "get", reason, error: None }
    }
}

#[test]
fn variables_are_lazy_and_an_expression_may_ask_the_authorizer_twice() {
    let mut environment = Environment::admission();
    let variables = [
        ("decision", "authorizer.serviceAccount('a', 'b').group('apps').resource('x').name('y').check('get')"),
        ("broken", "object.absent"),
    ]
    .map(|(name, source)| (name.to_owned(), environment.compile_variable(name, source).expect(source)));
    let resource = AuthorizationCheck { resource: "pods".to_owned(), ..Default::default() };
    let activation = Activation::new().with_variables(&variables).with_authorizer(&ReadOnlyAuthorizer, resource);
    let mut budget = CostBudget::per_request();
    let mut run = |source: &str| {
        let program = environment.compile(source, ResultType::Any).expect(source);
        program.evaluate(&activation, &mut budget).and_then(|value| value.to_json()).map_err(|error| error.to_string())
    };
    assert_eq!(run("variables.decision.reason()"), Ok(json!(r#"Some(("a", "b")) apps x/y"#)));
    assert_eq!(run("lists.range(50).all(x, variables.decision.allowed())"), Ok(json!(true)));
    assert_eq!(
        run("variables.broken"),
        Err(r#"composited variable "broken" fails to evaluate: no such key: absent"#.into())
    );
    assert_eq!(run("['a', 'b'].exists(verb, authorizer.requestResource.check(verb).allowed())"), Ok(json!(false)));
    let third = run("['a', 'b', 'get'].exists(verb, authorizer.path('/').check(verb).allowed())");
    assert_eq!(third, Err(EvaluationError::CostLimitExceeded.to_string()));
    assert!((7_900_000..8_000_000).contains(&budget.remaining()));
    assert!(environment.compile("variables.broken", ResultType::Any).expect("valid").references("object"));
}

#[test]
fn initializers_become_json() {
    let configuration = "Object{spec: Object.spec{replicas: object.spec.replicas + 1, ?a: optional.none(), \
                         ports: [Object.spec.ports{port: 80}], selector: {'a': 'b'}}}";
    let expected = json!({"spec": {"replicas": 4, "ports": [{"port": 80}], "selector": {"a": "b"}}});
    assert_eq!(evaluate(configuration), Ok(expected));
    let patch = "[JSONPatch{op: 'add', path: '/' + jsonpatch.escapeKey('a/b'), value: Object.spec{a: null}}]";
    assert_eq!(evaluate(patch), Ok(json!([{"op": "add", "path": "/a~1b", "value": {"a": null}}])));
    let misplaced = evaluate("Object{metadata: Object.spec{}}").expect_err("a wrong name").to_string();
    assert!(misplaced.starts_with(r#"unexpected type name "Object.spec", expected "Object.metadata""#), "{misplaced}");

    let environment = Environment::admission().with_patch_types();
    assert!(environment.compile("true ? [JSONPatch{op: 'test'}] : []", ResultType::JsonPatch).is_ok());
    for invalid in ["[JSONPatch{odd: 1}]", "[JSONPatch{op: 1}]", "Object{}"] {
        assert!(environment.compile(invalid, ResultType::JsonPatch).is_err(), "{invalid}");
    }
}
