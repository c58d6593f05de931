//! Splits a Rust file into code, comments and strings, line by line, and marks the lines that only tests compile.
//!
//! This is a scanner, not a parser. It knows literals, comments, braces and attributes, which is enough for checks of
//! style. Strings are empty in [`ScannedLine::code`], so that a word or a brace in a message does not count as code.

/// One line of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScannedLine {
    /// Code without comments and without the contents of literals.
    pub code: String,
    /// Text of comments on this line, with their `//`, `///` or `//!`.
    pub comment: String,
    /// Contents of string literals on this line.
    pub strings: String,
    /// Whether only tests compile it.
    pub test: bool,
}

/// A parsed file.
pub struct ScannedFile {
    /// Its lines; the first is line 1.
    pub lines: Vec<ScannedLine>,
}

/// What the scanner is inside of.
enum ScannerContext {
    Code,
    LineComment,
    /// The nesting depth.
    BlockComment(u32),
    String,
    /// The number of `#` that close it.
    RawString(usize),
}

impl ScannedFile {
    /// Parses a file.
    pub fn parse(text: &str) -> Self {
        let mut lines = scan(text);
        mark_tests(&mut lines);
        Self { lines }
    }

    /// Lines that are not only for tests, with their numbers from 1.
    pub fn product(&self) -> impl Iterator<Item = (usize, &ScannedLine)> {
        self.lines
            .iter()
            .enumerate()
            .filter(|(_, line)| !line.test)
            .map(|(index, line)| (index + 1, line))
    }
}

fn scan(text: &str) -> Vec<ScannedLine> {
    let mut lines = vec![ScannedLine::default()];
    let mut inside = ScannerContext::Code;
    let chars: Vec<char> = text.chars().collect();
    let mut at = 0;
    while let Some(&c) = chars.get(at) {
        if c == '\n' {
            if matches!(inside, ScannerContext::LineComment) {
                inside = ScannerContext::Code;
            }
            lines.push(ScannedLine::default());
            at += 1;
            continue;
        }
        let line = lines.last_mut().unwrap();
        let next = chars.get(at + 1).copied().unwrap_or('\n');
        match inside {
            ScannerContext::Code => at += step_code(&chars, at, line, &mut inside),
            ScannerContext::LineComment => {
                line.comment.push(c);
                at += 1;
            }
            ScannerContext::BlockComment(depth) => {
                line.comment.push(c);
                at += 1;
                if (c, next) == ('*', '/') {
                    line.comment.push('/');
                    at += 1;
                    inside = if depth == 1 {
                        ScannerContext::Code
                    } else {
                        ScannerContext::BlockComment(depth - 1)
                    };
                } else if (c, next) == ('/', '*') {
                    line.comment.push('*');
                    at += 1;
                    inside = ScannerContext::BlockComment(depth + 1);
                }
            }
            ScannerContext::String => {
                if c == '"' {
                    line.code.push('"');
                    inside = ScannerContext::Code;
                } else {
                    line.strings.push(c);
                }
                // An escaped newline still begins a new line.
                if c == '\\' && next != '\n' {
                    line.strings.push(next);
                    at += 1;
                }
                at += 1;
            }
            ScannerContext::RawString(hashes) => {
                if c == '"' && chars[at + 1..].iter().take_while(|&&c| c == '#').count() >= hashes {
                    line.code.push('"');
                    at += hashes;
                    inside = ScannerContext::Code;
                } else {
                    line.strings.push(c);
                }
                at += 1;
            }
        }
    }
    if lines
        .last()
        .is_some_and(|line| *line == ScannedLine::default())
    {
        lines.pop();
    }
    lines
}

/// Scans one step of code. Returns how many characters it consumed.
fn step_code(
    chars: &[char],
    at: usize,
    line: &mut ScannedLine,
    inside: &mut ScannerContext,
) -> usize {
    let c = chars[at];
    let next = chars.get(at + 1).copied().unwrap_or('\n');
    if (c, next) == ('/', '/') {
        line.comment.push_str("//");
        *inside = ScannerContext::LineComment;
        return 2;
    }
    if (c, next) == ('/', '*') {
        line.comment.push_str("/*");
        *inside = ScannerContext::BlockComment(1);
        return 2;
    }
    let after_word = at > 0 && (chars[at - 1].is_alphanumeric() || chars[at - 1] == '_');
    if c == 'r' && (!after_word || matches!(chars[at - 1], 'b' | 'c')) {
        let hashes = chars[at + 1..].iter().take_while(|&&c| c == '#').count();
        if chars.get(at + 1 + hashes) == Some(&'"') {
            line.code.push_str("r\"");
            *inside = ScannerContext::RawString(hashes);
            return hashes + 2;
        }
    }
    if c == '"' {
        line.code.push('"');
        *inside = ScannerContext::String;
        return 1;
    }
    if c == '\'' {
        // A character literal closes within a few characters; a lifetime does not.
        let literal = match next {
            '\\' => chars[at + 2..]
                .iter()
                .skip(1)
                .take(12)
                .position(|&c| c == '\'')
                .map(|n| n + 4),
            _ => (chars.get(at + 2) == Some(&'\'')).then_some(3),
        };
        if let Some(length) = literal {
            line.code.push_str("''");
            return length;
        }
    }
    line.code.push(c);
    1
}

/// All characters of code with the index of their line; a line ends with a newline.
fn characters(lines: &[ScannedLine]) -> impl Iterator<Item = (usize, char)> {
    lines.iter().enumerate().flat_map(|(index, line)| {
        line.code
            .chars()
            .chain(std::iter::once('\n'))
            .map(move |c| (index, c))
    })
}

/// Marks the items under `#[cfg(test)]`, including the attribute.
fn mark_tests(lines: &mut [ScannedLine]) {
    let code: Vec<(usize, char)> = characters(lines).collect();
    let starts: Vec<usize> = (0..code.len())
        .filter(|&at| {
            starts_with(&code, at, "#[cfg(test)]") || starts_with(&code, at, "#[cfg(all(test")
        })
        .collect();
    for start in starts {
        let last = item_end(&code, start).map_or(lines.len() - 1, |end| code[end].0);
        for line in &mut lines[code[start].0..=last] {
            line.test = true;
        }
    }
    if starts_with(&code, 0, "#![cfg(test)]") {
        lines.iter_mut().for_each(|line| line.test = true);
    }
}

fn starts_with(code: &[(usize, char)], at: usize, word: &str) -> bool {
    word.chars()
        .enumerate()
        .all(|(i, c)| code.get(at + i).is_some_and(|&(_, found)| found == c))
}

/// The index where an item ends whose attribute is at `start`: its closing brace, semicolon or comma.
fn item_end(code: &[(usize, char)], start: usize) -> Option<usize> {
    let mut depth = 0i32;
    for (at, &(_, c)) in code.iter().enumerate().skip(start) {
        match c {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' => depth -= 1,
            '}' => {
                depth -= 1;
                if depth == 0 {
                    return Some(at);
                }
            }
            ';' | ',' if depth == 0 => return Some(at),
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(text: &str) -> ScannedLine {
        ScannedFile::parse(text).lines.remove(0)
    }

    #[test]
    fn line_is_split_into_code_strings_and_comment() {
        let line = one(r#"let url = "http://x"; // not "code" "#);
        assert_eq!(line.code, "let url = \"\"; ");
        assert_eq!(line.strings, "http://x");
        assert_eq!(line.comment, "// not \"code\" ");
    }

    #[test]
    fn quotes_inside_literals_do_not_open_another() {
        assert_eq!(
            one(r#"a("say \"{\"", '"', b'\'', "x")"#).code,
            r#"a("", '', b'', "")"#
        );
        assert_eq!(
            one(r##"a(r#"he said "{" "#, br"\")"##).code,
            r#"a(r"", br"")"#
        );
        assert_eq!(
            one("fn a<'a>(x: &'a str, y: char) { y == 'x' }").code,
            "fn a<'a>(x: &'a str, y: char) { y == '' }"
        );
        assert_eq!(one(r"let x = ['\u{7f}', '\n'];").code, "let x = ['', ''];");
    }

    #[test]
    fn block_comments_nest_and_span_lines() {
        let source = ScannedFile::parse("a /* one /* two\n still */ yes */ b");
        assert_eq!(source.lines[0].code, "a ");
        assert_eq!(source.lines[1].code, " b");
        assert_eq!(source.lines[1].comment, " still */ yes */");
    }

    #[test]
    fn a_string_may_span_lines() {
        let source = ScannedFile::parse("let a = \"one {\n two // no comment\";\nlet b;");
        assert_eq!(source.lines[1].code, "\";");
        assert_eq!(source.lines[1].strings, " two // no comment");
        assert_eq!(source.lines[2].code, "let b;");
    }

    #[test]
    fn test_items_are_not_product_code() {
        let source = ScannedFile::parse(
            "fn a() {}\n#[cfg(test)]\nuse x::y;\nfn b() {}\n#[cfg(test)]\n#[allow(x)]\nmod tests {\n fn c() { \"}\"; }\n}\nfn d() {}",
        );
        let product: Vec<usize> = source.product().map(|(number, _)| number).collect();
        assert_eq!(product, [1, 4, 10]);
    }
}
