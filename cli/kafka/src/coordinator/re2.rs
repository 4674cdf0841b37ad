//! Translates a pattern from the syntax of RE2/J, which Kafka uses, to that of `regex_lite`.
//!
//! The two differ in which characters are literal, so the result has each literal in hexadecimal.
//! It is equivalent only for the names of topics, which have few characters. `regex_lite` finds the
//! errors in the structure, such as a missing parenthesis.

/// The Unicode classes without a character that the name of a topic can have.
const FOREIGN_CLASSES: &str = "C Cc Cf Co Cs Lm Lo Lt M Mc Me Mn Nl No Pe Pf Pi Ps S Sc Sk Sm So \
    Z Zl Zp Zs Arabic Armenian Avestan Balinese Bamum Batak Bengali Bopomofo Brahmi Braille \
    Buginese Buhid Canadian_Aboriginal Carian Cham Cherokee Coptic Cuneiform Cypriot Cyrillic \
    Deseret Devanagari Egyptian_Hieroglyphs Ethiopic Georgian Glagolitic Gothic Greek Gujarati \
    Gurmukhi Han Hangul Hanunoo Hebrew Hiragana Imperial_Aramaic Inherited Inscriptional_Pahlavi \
    Inscriptional_Parthian Javanese Kaithi Kannada Katakana Kayah_Li Kharoshthi Khmer Lao Lepcha \
    Limbu Linear_B Lisu Lycian Lydian Malayalam Mandaic Meetei_Mayek Mongolian Myanmar \
    New_Tai_Lue Nko Ogham Ol_Chiki Old_Italic Old_Persian Old_South_Arabian Old_Turkic Oriya \
    Osmanya Phags_Pa Phoenician Rejang Runic Samaritan Saurashtra Shavian Sinhala Sundanese \
    Syloti_Nagri Syriac Tagalog Tagbanwa Tai_Le Tai_Tham Tai_Viet Tamil Telugu Thaana Thai \
    Tibetan Tifinagh Ugaritic Unknown Vai Yi";

/// The characters of a topic's name, by their general categories in Unicode.
const CATEGORIES: [Category; 6] = [
    Category { name: "Lu", script: "Latin", members: "A-Z" },
    Category { name: "Ll", script: "Latin", members: "a-z" },
    Category { name: "Nd", script: "Common", members: "0-9" },
    Category { name: "Pc", script: "Common", members: "_" },
    Category { name: "Pd", script: "Common", members: "\\-" },
    Category { name: "Po", script: "Common", members: "." },
];
/// Keeps a class from being empty. No name of a topic has this character.
const NO_MEMBER: &str = "\\x00";

struct Category {
    name: &'static str,
    script: &'static str,
    /// As they stand between the brackets of a class.
    members: &'static str,
}

impl Category {
    fn is_in(&self, class: &str) -> bool {
        ["Any", self.name, &self.name[..1], self.script].contains(&class)
    }
}

/// The error is for users.
pub(super) fn translate(pattern: &str) -> Result<String, String> {
    let mut translator = Translator { rest: pattern, output: String::new() };
    while !translator.rest.is_empty() {
        translator.element()?;
    }
    Ok(translator.output)
}

struct Translator<'a> {
    rest: &'a str,
    output: String,
}

impl<'a> Translator<'a> {
    /// Translates the next element outside of a class.
    fn element(&mut self) -> Result<(), String> {
        if self.skip("\\Q") {
            let quoted = self.take_until("\\E").unwrap_or_else(|| std::mem::take(&mut self.rest));
            quoted.chars().for_each(|character| self.push_literal(character));
        } else if self.skip("[") {
            self.class()?;
        } else if self.skip("(?P<") || self.skip("(?<") {
            self.named_group()?;
        } else if self.skip("(?") {
            self.flags()?;
        } else if let Some(members) = self.named_class()? {
            self.output += &format!("[{members}]");
        } else if let Some(operator) = self.take_repetition().or_else(|| self.take_operator()) {
            self.output += operator;
        } else {
            let character = self.character()?;
            self.push_literal(character);
        }
        Ok(())
    }

    /// Translates what follows the `[` of a class.
    fn class(&mut self) -> Result<(), String> {
        let opening = if self.skip("^") { "[^" } else { "[" };
        self.output += opening;
        // A `]` in the first place is literal.
        self.class_member()?;
        while !self.skip("]") {
            self.class_member()?;
        }
        self.output.push(']');
        Ok(())
    }

    fn class_member(&mut self) -> Result<(), String> {
        if self.rest.starts_with("[:")
            && let Some(name) = self.take_until(":]")
        {
            self.output += &format!("{name}:]");
        } else if let Some(members) = self.named_class()? {
            self.output += &members;
        } else {
            let first = self.character()?;
            self.push_literal(first);
            if !self.rest.starts_with("-]") && self.skip("-") {
                let last = self.character()?;
                self.output.push('-');
                self.push_literal(last);
            }
        }
        Ok(())
    }

    /// Drops the name, because nothing reads what a group has captured.
    fn named_group(&mut self) -> Result<(), String> {
        let name = self.take_until(">").unwrap_or_default();
        let is_word = |character: char| character.is_ascii_alphanumeric() || character == '_';
        if name.is_empty() || !name.chars().all(is_word) {
            return Err("the name of a group needs letters, digits or `_`, and then `>`".to_owned());
        }
        self.output += "(?:";
        Ok(())
    }

    /// Translates what follows `(?`. Of the flags, only `i` changes which names match.
    fn flags(&mut self) -> Result<(), String> {
        let length = self.rest.find(|flag| !"imsU-".contains(flag)).unwrap_or(self.rest.len());
        let flags = self.take(length);
        let (set, cleared) = flags.split_once('-').unwrap_or((flags, ""));
        let case = if cleared.contains('i') {
            "-i"
        } else if set.contains('i') {
            "i"
        } else {
            ""
        };
        let is_valid = !flags.ends_with('-') && !cleared.contains('-');
        if is_valid && self.skip(":") {
            self.output += &format!("(?{case}:");
        } else if is_valid && self.skip(")") {
            if !case.is_empty() {
                self.output += &format!("(?{case})");
            }
        } else {
            return Err("`(?` needs a name, `:`, or flags among i, m, s and U".to_owned());
        }
        Ok(())
    }

    /// Takes a class such as `\d` or `\p{Lu}`, and returns it as it stands between brackets.
    fn named_class(&mut self) -> Result<Option<String>, String> {
        if let Some(class) = self.take_one_of(&["\\d", "\\D", "\\s", "\\S", "\\w", "\\W"]) {
            return Ok(Some(class.to_owned()));
        }
        let Some(sign) = self.take_one_of(&["\\p", "\\P"]) else { return Ok(None) };
        let name = if self.skip("{") {
            self.take_until("}").ok_or("a Unicode class lacks its `}`")?
        } else {
            self.take(self.rest.chars().next().map_or(0, char::len_utf8))
        };
        let is_negated = (sign == "\\P") != name.starts_with('^');
        let name = name.strip_prefix('^').unwrap_or(name);
        let is_foreign = FOREIGN_CLASSES.split(' ').any(|foreign| foreign == name);
        if !is_foreign && !CATEGORIES.iter().any(|category| category.is_in(name)) {
            return Err(format!("the Unicode class \"{name:.64}\" is unknown"));
        }
        let mut members = NO_MEMBER.to_owned();
        for category in CATEGORIES.iter().filter(|category| category.is_in(name) != is_negated) {
            members += category.members;
        }
        Ok(Some(members))
    }

    /// Takes `{2}`, `{2,}` or `{2,5}`. Any other `{` is literal.
    fn take_repetition(&mut self) -> Option<&'a str> {
        let (counts, _) = self.rest.strip_prefix('{')?.split_once('}')?;
        let (least, most) = counts.split_once(',').unwrap_or((counts, ""));
        let is_repetition = is_count(least) && (most.is_empty() || is_count(most));
        is_repetition.then(|| self.take(counts.len() + "{}".len()))
    }

    fn take_operator(&mut self) -> Option<&'static str> {
        self.take_one_of(&["(", ")", "|", "*", "+", "?", ".", "^", "$", "\\A", "\\z", "\\b", "\\B"])
    }

    /// Takes a literal character, which may be escaped.
    fn character(&mut self) -> Result<char, String> {
        let first = self.take_char().ok_or("a class lacks its `]`")?;
        if first != '\\' {
            return Ok(first);
        }
        let octal = self.rest.bytes().take(3).take_while(|byte| (b'0'..=b'7').contains(byte));
        let octal_digits = octal.count();
        // A single digit besides 0 would be a backreference.
        if octal_digits > 1 || self.rest.starts_with('0') {
            return character_of(self.take(octal_digits), 8);
        }
        if self.skip("x{") {
            return character_of(self.take_until("}").unwrap_or_default(), 16);
        }
        if self.skip("x") {
            let digits = self.rest.get(..2).unwrap_or_default();
            return character_of(self.take(digits.len()), 16);
        }
        match self.take_char().ok_or("it ends with a backslash")? {
            'a' => Ok('\x07'),
            'f' => Ok('\x0c'),
            'n' => Ok('\n'),
            'r' => Ok('\r'),
            't' => Ok('\t'),
            'v' => Ok('\x0b'),
            other if other.is_ascii_alphanumeric() => Err(format!("RE2 has no `\\{other}` there")),
            other => Ok(other),
        }
    }

    fn push_literal(&mut self, character: char) {
        self.output += &format!("\\x{{{:x}}}", u32::from(character));
    }

    fn skip(&mut self, prefix: &'static str) -> bool {
        self.take_one_of(&[prefix]).is_some()
    }

    fn take_one_of(&mut self, prefixes: &[&'static str]) -> Option<&'static str> {
        let prefix = *prefixes.iter().find(|prefix| self.rest.starts_with(**prefix))?;
        self.take(prefix.len());
        Some(prefix)
    }

    /// Takes the text before `end`, and skips `end`. Takes nothing if `end` is missing.
    fn take_until(&mut self, end: &str) -> Option<&'a str> {
        let (taken, rest) = self.rest.split_once(end)?;
        self.rest = rest;
        Some(taken)
    }

    fn take_char(&mut self) -> Option<char> {
        let character = self.rest.chars().next()?;
        self.take(character.len_utf8());
        Some(character)
    }

    /// `bytes` must end at a character of the rest.
    fn take(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(bytes);
        self.rest = rest;
        taken
    }
}

/// Whether this is a decimal number without a leading zero.
fn is_count(text: &str) -> bool {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number && (text == "0" || !text.starts_with('0'))
}

fn character_of(digits: &str, radix: u32) -> Result<char, String> {
    let code = u32::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'));
    code.and_then(char::from_u32)
        .ok_or_else(|| format!("the escape with the digits \"{digits:.16}\" is no character"))
}
