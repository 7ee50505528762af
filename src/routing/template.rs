//! Texts with nginx's variables, such as `https://$host/start?rd=$escaped_request_uri`.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

const MAX_BYTES: usize = 2048;
/// Maximum number of variables, which limits how much larger than its request an expansion can be.
const MAX_VARIABLES: usize = 8;

/// A text that is expanded for each request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Template(pub Vec<Part>);

/// A part of a [`Template`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Part {
    /// Printable ASCII without spaces.
    Text(String),
    /// `$1` to `$9`: a group of the rule's pattern.
    Group(usize),
    /// `$scheme`.
    Scheme,
    /// `$host`: the host without the port.
    Host,
    /// `$http_host`: the host as the client wrote it.
    Authority,
    /// `$uri`: the normalized path.
    Path,
    /// `$request_uri`: the path and query as the client wrote them.
    Target,
    /// `$escaped_request_uri`: the same, encoded as the value of a query parameter.
    EscapedTarget,
    /// `$request_method`.
    Method,
}

/// The reason why a text is not a [`Template`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// It exceeds a limit or has a character that a URL cannot have.
    #[error(
        "it must be at most {MAX_BYTES} ASCII characters, without spaces and with at most {MAX_VARIABLES} variables"
    )]
    Malformed,
    /// It has a variable of this name.
    #[error("the variable ${0:.64} is not supported")]
    Variable(String),
}

impl FromStr for Template {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let is_printable = text.bytes().all(|byte| byte.is_ascii_graphic());
        if text.len() > MAX_BYTES || text.matches('$').count() > MAX_VARIABLES || !is_printable {
            return Err(Error::Malformed);
        }

        let mut parts = Vec::new();
        for (index, mut piece) in text.split('$').enumerate() {
            if index > 0 {
                let (name, rest) = split_name(piece);
                parts.push(variable(name)?);
                piece = rest;
            }
            if !piece.is_empty() {
                parts.push(Part::Text(piece.to_owned()));
            }
        }
        Ok(Self(parts))
    }
}

/// Splits the text after a `$` into the variable's name and the rest.
fn split_name(text: &str) -> (&str, &str) {
    if let Some(braced) = text.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
        return braced;
    }
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return text.split_at(1);
    }
    text.split_at(text.find(|next: char| !next.is_ascii_alphanumeric() && next != '_').unwrap_or(text.len()))
}

fn variable(name: &str) -> Result<Part, Error> {
    Ok(match name {
        "scheme" | "pass_access_scheme" => Part::Scheme,
        "host" => Part::Host,
        "http_host" | "best_http_host" => Part::Authority,
        "uri" => Part::Path,
        "request_uri" => Part::Target,
        "escaped_request_uri" => Part::EscapedTarget,
        "request_method" => Part::Method,
        _ => Part::Group(name.parse().map_err(|_| Error::Variable(name.to_owned()))?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_end_as_in_nginx() {
        let text = |text: &str| Part::Text(text.into());
        let expected = vec![Part::Scheme, text("://"), Part::Host, text("x/"), Part::Group(1), text("2")];
        assert_eq!("$scheme://${host}x/$12".parse(), Ok(Template(expected)));
        assert_eq!("/$http_cookie".parse::<Template>(), Err(Error::Variable("http_cookie".into())));
        assert_eq!("/a\r\nb".parse::<Template>(), Err(Error::Malformed));
    }
}
