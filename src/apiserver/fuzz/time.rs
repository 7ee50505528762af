//! Checks of time against the size of the input. They measure the CPU time of one thread, which does not include the
//! time that it waits on a busy machine.

use std::time::Duration;

use nix::time::ClockId;

/// CPU time that any input may take in a debug build. It covers the tables that the first input initializes.
const BASE_TIME: Duration = Duration::from_secs(2);
const TIME_PER_INPUT_BYTE: Duration = Duration::from_micros(50);

/// Runs the work for an input of this size, and panics if it takes more than linear time.
pub fn assert_within_limit(input_bytes: usize, work: impl FnOnce()) {
    let time = cpu_time(work);
    let limit = BASE_TIME + TIME_PER_INPUT_BYTE.mul_f64(input_bytes as f64);
    assert!(time <= limit, "{input_bytes} bytes took {time:?} of CPU time, more than {limit:?}");
}

fn cpu_time(work: impl FnOnce()) -> Duration {
    let now = || Duration::from(ClockId::CLOCK_THREAD_CPUTIME_ID.now().expect("the thread has a CPU clock"));
    let start = now();
    work();
    now() - start
}

#[cfg(test)]
mod tests {
    use objects::cel::{Environment, ResultType};

    use super::*;
    use crate::fuzz::{FuzzTarget, TARGETS, words};

    /// The larger input has this many times the repetitions of the smaller one.
    const GROWTH: u32 = 16;
    /// It may take this many times as long. Linear work takes 16 times as long, and quadratic work 256 times.
    const MAX_SLOWDOWN: u32 = 64;
    /// Shorter times say nothing about growth.
    const NOISE: Duration = Duration::from_millis(100);

    /// Repeats each part of the template between `«` and `»`, with `§` replaced by the number of the repetition.
    fn expand(template: &str, repetitions: u32) -> Vec<u8> {
        let mut text = String::new();
        for (index, part) in template.split(['«', '»']).enumerate() {
            let count = if index % 2 == 0 { 1 } else { repetitions };
            text.extend((0..count).map(|number| part.replace('§', &number.to_string())));
        }
        text.into_bytes()
    }

    fn assert_linear(name: &str, parse: fn(&[u8]), template: &str, repetitions: u32) {
        let small = expand(template, repetitions / GROWTH);
        let large = expand(template, repetitions);
        // The first call initializes tables.
        parse(&small);

        let short = cpu_time(|| parse(&small));
        let long = cpu_time(|| assert_within_limit(large.len(), || parse(&large)));
        assert!(long <= short * MAX_SLOWDOWN + NOISE, "{name}: {template:?} went from {short:?} to {long:?}");
    }

    fn compile_cel(source: &[u8]) {
        // Rejecting the expression is as good as accepting it.
        let _ = Environment::admission().compile(&String::from_utf8_lossy(source), ResultType::Any);
    }

    #[test]
    fn repeated_words_take_linear_time() {
        for target in TARGETS {
            for word in words::all() {
                assert_linear(target.name, target.check, &format!("«{word}»"), 8000);
            }
        }
    }

    #[test]
    fn deep_and_long_documents_take_linear_time() {
        let map = |metadata: &str| format!(r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{{metadata}}}}}"#);
        let owners = |prefix: &str| map(&format!(r#""ownerReferences":[«{{"uid":"{prefix}§"}},»{{"uid":"z"}}]"#));
        let finalizers = map(r#""name":"m","namespace":"n","finalizers":[«"a.b/c§",»"a.b/z"]"#);

        for (name, template) in [
            ("yaml", "x: «[[»«]]»"),
            ("yaml", "«{\"\":[»«]}»"),
            ("yaml", "«[']', #]\n»"),
            ("yaml", "a: 1\n---\n«[[»"),
            ("yaml", "«%TAG !a§! a\n»---\n"),
            ("yaml", "[«&a§ 0, *a§, »]"),
            ("json", r#"{«"§":0,»«"§":1,»"z":0}"#),
            ("json", &finalizers),
            ("patch", "{«\"§\":0,»\"z\":0}\0{«\"§\":null,»\"z\":1}"),
            ("patch", "{«\"§\":0,»\"z\":0}\0[«{\"op\":\"remove\",\"path\":\"/§\"},»{}]"),
            ("patch", &format!("{}\0{}", owners("a"), owners("b"))),
            ("apply", &format!("{}\0{}", owners("a"), owners("b"))),
            ("query", "/api/v1/pods?«a§=&»"),
            ("selector", "a in («v§,»z)"),
        ] {
            assert_linear(name, FuzzTarget::by_name(name).expect(name).check, template, 4000);
        }
    }

    #[test]
    fn expressions_compile_in_linear_time() {
        for template in ["«true||»true", "[«1,»1]", "«!-»1", "«a »", r"''.matches(r'(?i)«\p{Any}»')"] {
            assert_linear("CEL", compile_cel, template, 2000);
        }
    }
}
