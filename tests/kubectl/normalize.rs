//! Normalizes kubectl's output by replacing everything that differs between runs with placeholders.
//!
//! Tables are parsed by their headings and formatted again, because column widths depend on the content.

use std::sync::LazyLock;

use regex::Regex;

/// Regular expressions and their replacements, applied in this order.
const REPLACEMENTS: &[(&str, &str)] = &[
    // A terminal's echo of end of input, and colour codes.
    (r"\^[@D]\x08*", ""),
    (r"\x1b\[[0-9;]*m", ""),
    (r"(Client Version: v1\.\d+)\..*", "$1"),
    (r"Kustomize Version: .*", "Kustomize Version: KUSTOMIZE"),
    // The indentation of a value in `kubectl describe` depends on its neighbours.
    (r"^( *[A-Z][\w()/ -]*:)  +", "$1 "),
    (r"(Resource Version:) \d+", "$1 VERSION"),
    (r#"(deployment.kubernetes.io/revision:) "?\d+"?"#, "$1 N"),
    (r"(pod-template-hash[=:] ?)\w+", "${1}HASH"),
    (r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}", "UID"),
    (r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z", "TIME"),
    (r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d \+0000 UTC", "TIME"),
    (r"(Mon|Tue|Wed|Thu|Fri|Sat|Sun), \d\d \w{3} \d{4} \d\d:\d\d:\d\d [+-]\d{4}", "TIME"),
    (r#"resourceVersion(=|: ?"|":")\d+"#, "resourceVersion${1}VERSION"),
    (r"timeoutSeconds=\d+", "timeoutSeconds=N"),
    (r"hash=[0-9A-F]{16}", "hash=HASH"),
    (r"v1\.36\.\d+\+hactl[-.0-9a-z]*", "SERVER"),
    (r"-[bcdfghjklmnpqrstvwxz2456789]{6,10}-[bcdfghjklmnpqrstvwxz2456789]{5}\b", "-HASH-RANDOM"),
    (r"-[bcdfghjklmnpqrstvwxz2456789]{8,10}\b", "-HASH"),
    (r"-[bcdfghjklmnpqrstvwxz2456789]{5}\b", "-RANDOM"),
    (r"\b[0-9a-f]{64}\b", "SHA256"),
    (r"\bnode-\d\b", "NODE"),
    (r"\b(22|80):3\d{4}/", "${1}:PORT/"),
    (r"\b(127|10)\.\d+\.\d+\.\d+(:\d+)?", "ADDRESS"),
];

static COMPILED: LazyLock<Vec<(Regex, &str)>> =
    LazyLock::new(|| REPLACEMENTS.iter().map(|(found, word)| (Regex::new(found).expect("a pattern"), *word)).collect());

/// Table columns whose numbers differ between runs, each with its placeholder.
const COLUMNS: &[(&str, &str)] = &[
    ("AGE", "AGE"),
    ("Age", "AGE"),
    ("LAST SEEN", "AGE"),
    ("CPU(cores)", "N"),
    ("CPU%", "N"),
    ("CPU(%)", "N"),
    ("MEMORY(bytes)", "N"),
    ("MEMORY%", "N"),
    ("MEMORY(%)", "N"),
];

/// Prefix of progress lines, which are dropped because their number depends on timing.
const PROGRESS_PREFIX: &str = "Waiting for ";
/// Part of a warning that is dropped because only hactl gives it, as docs/reference/differences.md says.
const MISSING_CLASS: &str = "the Ingress is not served: IngressClass none does not exist";

/// Matches an entry of kubectl's own log anywhere in the output. An entry with an object spans several lines.
static LOG: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(
        r"[IWE]\d{4} \d\d:\d\d:\d\d\.\d+ +\d+ [\w.]+:\d+\] (server response object: [^\n]*\{\n(?s:.*?)\n\}\]|[^\n]*)\n",
    )
    .expect("a pattern")
});
/// Matches the two formats in which kubectl versions log a request.
static REQUEST: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(
        r#"^(?:"Response" verb="(?P<v>\w+)" url="(?P<u>[^"]+)" status="(?P<s>\d*)|(?P<verb>[A-Z]+) (?P<url>https?://\S+) (?P<status>\d*).* in \d+ milliseconds)"#,
    )
    .expect("a pattern")
});

/// Separates kubectl's log from its output. Returns the remaining output and the logged requests.
pub fn requests(printed: &str) -> (String, Vec<String>) {
    let mut requests = Vec::new();
    for line in LOG.captures_iter(printed) {
        let Some(found) = REQUEST.captures(&line[1]) else { continue };
        let part = |one: &str, other: &str| found.name(one).or(found.name(other)).map_or("", |part| part.as_str());
        let path = readable(part("u", "url").splitn(4, '/').nth(3).unwrap_or(""));
        // Whether kubectl has to watch for an object depends on timing.
        if path.contains("fieldSelector=metadata.name=") && path.contains("watch=true") {
            continue;
        }
        let request = format!("{} /{path} {}", part("v", "verb"), part("s", "status"));
        drop_retried_update(&mut requests, &request);
        // Whether a poll still finds an object that is being deleted depends on timing.
        if requests.last() == Some(&format!("GET /{path} 200")) && request == format!("GET /{path} 404") {
            requests.pop();
        }
        // Collapse repeated requests, because the number of polls depends on timing.
        if requests.last() != Some(&request) {
            requests.push(request);
        }
    }
    (LOG.replace_all(printed, "").into_owned(), requests)
}

/// Removes an update that ended in a conflict, and the read after it, if `next` retries that update. Whether a
/// controller writes between kubectl's read and its update depends on timing.
fn drop_retried_update(requests: &mut Vec<String>, next: &str) {
    let Some((update, _)) = next.rsplit_once(' ').filter(|_| next.starts_with("PUT ")) else { return };
    let conflict = format!("{update} 409");
    if let Some(first_attempt) = requests.iter().position(|request| *request == conflict) {
        requests.truncate(first_attempt);
    }
}

/// Returns a request path without percent escapes and without the discovery timeout.
fn readable(path: &str) -> String {
    let path = path.replace("?timeout=32s", "").replace("&timeout=32s", "");
    let escapes = [("%2F", "/"), ("%2C", ","), ("%3A", ":"), ("%3D", "="), ("%21", "!"), ("%28", "("), ("%29", ")")];
    let path = escapes.iter().fold(path, |path, (escape, text)| path.replace(escape, text));
    // The terms of a field selector come in any order.
    let Some((before, rest)) = path.split_once("fieldSelector=") else { return path };
    let (terms, after) = rest.split_at(rest.find('&').unwrap_or(rest.len()));
    let mut terms: Vec<&str> = terms.split(',').collect();
    terms.sort_unstable();
    format!("{before}fieldSelector={}{after}", terms.join(","))
}

/// Replaces the variable parts of `text` with placeholders. `replacements` holds this run's own values, such as its
/// namespace, with their placeholders.
pub fn replace_variable_parts(text: &str, replacements: &[(String, &str)]) -> String {
    let text = replacements.iter().fold(text.to_owned(), |text, (found, word)| text.replace(found, word));
    COMPILED.iter().fold(text, |text, (found, word)| found.replace_all(&text, *word).into_owned())
}

/// Returns the lines of `text`, with placeholders for variable parts and with tables formatted again.
pub fn lines(text: &str, replacements: &[(String, &str)]) -> Vec<String> {
    let all: Vec<&str> = text
        .lines()
        .map(str::trim_end)
        .filter(|line| !line.starts_with(PROGRESS_PREFIX) && !line.contains(MISSING_CLASS))
        .collect();
    let mut out = Vec::new();
    let mut rest = &all[..];
    while let Some((first, behind)) = rest.split_first() {
        match PrintedTableLayout::from_header(first, behind.first().copied()) {
            Some(table) => {
                let rows = 1 + behind.iter().take_while(|line| table.is_row(line)).count();
                out.extend(table.reformat(&rest[..rows], replacements));
                rest = &rest[rows..];
            }
            None => {
                out.push(replace_variable_parts(first, replacements));
                rest = behind;
            }
        }
    }
    while out.last().is_some_and(String::is_empty) {
        out.pop();
    }
    out
}

/// The headings of a printed table, and the character offsets at which its columns start.
struct PrintedTableLayout {
    columns: Vec<usize>,
    headings: Vec<String>,
}

impl PrintedTableLayout {
    /// Returns the layout if `line` is a table header: in capitals, or underlined by the next line.
    fn from_header(line: &str, below: Option<&str>) -> Option<Self> {
        static CELL: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\S+( \S+)*").expect("a pattern"));
        let first = line.split(' ').next().unwrap_or("");
        let capitals = !first.is_empty() && first.chars().all(|c| c.is_uppercase() || c == '-');
        let underlined = below.is_some_and(|below| below.trim_start().starts_with("--"));
        let cells: Vec<_> = CELL.find_iter(line).collect();
        let named = cells.first().is_some_and(|cell| !cell.as_str().ends_with(':'));
        (cells.len() > 1 && named && (capitals || underlined)).then(|| Self {
            columns: cells.iter().map(|cell| cell.start()).collect(),
            headings: cells.iter().map(|cell| cell.as_str().to_owned()).collect(),
        })
    }

    /// Returns true if `line` is a row of this table, which has a space before each column that it reaches.
    fn is_row(&self, line: &str) -> bool {
        let line: Vec<char> = line.chars().collect();
        let indented = line.iter().take(self.columns[0]).all(|c| *c == ' ');
        !line.is_empty() && indented && self.columns[1..].iter().all(|at| line.get(at - 1).is_none_or(|c| *c == ' '))
    }

    fn cells(&self, line: &str, replacements: &[(String, &str)]) -> Vec<String> {
        let line: Vec<char> = line.chars().collect();
        let ends = self.columns[1..].iter().copied().chain([usize::MAX]);
        let cells = self.columns.iter().zip(ends).zip(&self.headings).map(|((start, end), heading)| {
            let cell: String = line.iter().take(end).skip(*start).collect();
            let cell = cell.trim();
            match COLUMNS.iter().find(|(column, _)| column == heading) {
                Some((_, word)) if cell.starts_with(|c: char| c.is_ascii_digit()) => (*word).to_owned(),
                _ => replace_variable_parts(cell, replacements),
            }
        });
        cells.collect()
    }

    fn reformat(&self, lines: &[&str], replacements: &[(String, &str)]) -> Vec<String> {
        let rows: Vec<Vec<String>> = lines.iter().map(|line| self.cells(line, replacements)).collect();
        let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..self.columns.len()).map(width).collect();
        let line = |row: &Vec<String>| {
            let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
            format!("{}{}", " ".repeat(self.columns[0]), cells.collect::<Vec<_>>().join("   ")).trim_end().to_owned()
        };
        rows.iter().map(line).collect()
    }
}

#[test]
fn requests_are_found_in_the_log_of_every_release() {
    let printed = "one\nI1218 03:45:03.123456    4711 round_trippers.go:553] GET https://127.0.0.1:1/api/v1/pods?limit=500 200 OK in 3 milliseconds\n\
        twoI1218 03:45:03.123456    4711 round_trippers.go:632] \"Response\" verb=\"POST\" url=\"https://127.0.0.1:1/api/v1/pods\" status=\"201 Created\" milliseconds=3\n\
        \nI1218 03:45:03.123456    4711 loader.go:402] Config loaded from file:  /a\n\
        I1218 03:45:03.123456    4711 helpers.go:246] server response object: %s[{\n  \"code\": 404\n}]\n";
    let (text, requests) = requests(printed);
    assert_eq!(text, "one\ntwo\n");
    assert_eq!(requests, ["GET /api/v1/pods?limit=500 200", "POST /api/v1/pods 201"]);
}

#[test]
fn a_conflict_is_recorded_only_if_kubectl_gives_up() {
    let recorded = |attempts: &[u16]| {
        let line =
            |verb, status| format!("I1218 03:45:03.1 1 a.go:1] {verb} https://h/scale {status} in 3 milliseconds\n");
        requests(&attempts.iter().map(|status| line("GET", 200) + &line("PUT", *status)).collect::<String>()).1
    };
    assert_eq!(recorded(&[409, 409, 200]), ["GET /scale 200", "PUT /scale 200"]);
    assert_eq!(recorded(&[409]), ["GET /scale 200", "PUT /scale 409"]);
}

#[test]
fn tables_do_not_depend_on_widths() {
    let replacements = [("own-129".to_owned(), "NS")];
    let expected =
        ["NAME              AGE   NODE", "web-HASH-RANDOM   AGE   <none>", "x                       a b", "", "in: NS"];
    for text in [
        "NAME                   AGE   NODE\nweb-7d8cd5ff9f-2tw27   5s    <none>\nx                            a b\n\nin: own-129\n",
        "NAME                 AGE       NODE\nweb-7d8cd5ff-2tw27   124d      <none>\nx                              a b\n\nin: own-129\n",
    ] {
        assert_eq!(lines(text, &replacements), expected);
    }
}
